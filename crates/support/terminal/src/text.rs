//! Tables, sizes and counts as people read them.

use std::fmt::Display;

const COLUMN_GAP: u16 = 3;
/// How many characters a list of names may take.
const NAMES_WIDTH: usize = 80;

/// Makes text fit in one line, so that it cannot pass for another row of a table or a list.
///
/// Other text needs no such call: [`crate::write`] and [`crate::write_note`] escape all that could steer a terminal.
pub fn printable(text: &str) -> String {
    escape(text, &[])
}

/// Escapes control characters and those that reverse the direction of text, except the `kept` ones.
///
/// The escapes are those of JSON, so a JSON document keeps its meaning.
pub(crate) fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !is_unsafe(character) || kept.contains(&character) => escaped.push(character),
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    escaped
}

pub(crate) fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A size in decimal units, such as `1.5 MB`.
pub fn size(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{} KB", bytes.div_ceil(1000)),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
    }
}

/// A number with a noun that has a regular plural, such as `2 volumes`.
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Names on one line, such as `a, b and 23 more`. Use it for every list that grows with the cluster, unless the user
/// is asked to confirm each item.
pub fn names(names: impl IntoIterator<Item = impl Display>) -> String {
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.split_at(names_that_fit(&names)) {
        (all, []) => all.join(", "),
        (shown, others) => format!("{} and {} more", shown.join(", "), others.len()),
    }
}

/// How many of the first names fit on a line. The first one always does.
pub fn names_that_fit(names: &[String]) -> usize {
    let mut width = 0;
    let fitting = names.iter().enumerate().take_while(|(position, name)| {
        width += name.chars().count() + ", ".len();
        *position == 0 || width <= NAMES_WIDTH
    });
    fitting.count()
}

/// Aligns the columns as kubectl does. Each row takes exactly one line, and the last has no line break.
pub fn table(rows: impl IntoIterator<Item = impl IntoIterator<Item = impl Display>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    for row in rows {
        let cells = row.into_iter().map(|cell| printable(&cell.to_string()));
        table.add_row(cells.collect::<Vec<_>>());
    }

    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_by_their_width_on_the_screen() {
        let rows = [["NAME", "AGE"], ["größer", ""], ["日本", "2d"]];
        assert_eq!(table(rows), "NAME     AGE\ngrößer\n日本     2d");
    }

    #[test]
    fn a_cell_cannot_add_a_row_or_command_the_terminal() {
        assert_eq!(table([["a\nb\x1b[2J", "c"]]), r"a\nb\u001b[2J   c");
    }

    #[test]
    fn a_list_of_names_takes_one_line_and_counts_the_rest() {
        assert_eq!(names([""; 0]), "");
        assert_eq!(names(["a", "b"]), "a, b");
        assert_eq!(names(["x".repeat(200), "b".into()]), format!("{} and 1 more", "x".repeat(200)));

        let many = names((1000..6000).map(|number| format!("node-{number}")));
        assert!(many.starts_with("node-1000, ") && many.ends_with("node-1006 and 4993 more"), "{many}");
    }

    #[test]
    fn only_nothing_has_the_size_zero() {
        assert_eq!([0, 1, 1_500_000, 2_000_000_000].map(size), ["0 KB", "1 KB", "1.5 MB", "2.0 GB"]);
    }
}
