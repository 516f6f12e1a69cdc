//! Generates docs/reference/flags.md from the definition of the command line.

use clap::{Arg, Command};

const HEAD: &str = "# Commands and flags

Generated from the command line's definition; `isopod COMMAND --help` has longer explanations. A flag that several commands share is
described under the first of them. [configuration.md](../guides/configuration.md) shows how to set flags in variables and files.
";

/// A flag's name, and its row of the table.
type Row = (String, String);

/// Escapes text for a table cell. Outside code spans, `<` would begin an HTML tag.
fn cell(text: &str) -> String {
    let text = text.replace('\n', " ").replace('|', "\\|");
    let spans = text.split('`').enumerate();
    let spans = spans.map(|(i, span)| if i % 2 == 0 { span.replace('<', "\\<") } else { span.to_owned() });
    spans.collect::<Vec<_>>().join("`")
}

fn row(flag: &Arg) -> Row {
    let takes_values = flag.get_action().takes_values();
    let value = flag.get_value_names().and_then(|names| names.first());
    let value = value.map_or_else(|| flag.get_id().as_str().to_uppercase(), |name| name.to_string());
    let name = flag.get_long().map_or_else(|| value.clone(), |long| format!("--{long}"));
    let mut usage = flag.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    usage.push_str(&name);
    if takes_values && flag.get_long().is_some() {
        let optional = flag.get_num_args().is_some_and(|range| range.min_values() == 0);
        usage.push_str(&if optional { format!("[={value}]") } else { format!(" {value}") });
    }

    let mut help: Vec<String> = flag.get_help().map(|help| help.to_string()).into_iter().collect();
    let choices = flag.get_possible_values();
    let choices: Vec<&str> = choices.iter().filter(|c| !c.is_hide_set()).map(|c| c.get_name()).collect();
    if takes_values && !flag.is_hide_possible_values_set() && !choices.is_empty() {
        help.push(format!("[values: {}]", choices.join(", ")));
    }
    let defaults: Vec<_> = flag.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = defaults.join(",");
    if !flag.is_hide_default_value_set() && !default.is_empty() {
        help.push(format!("[default: `{default}`]"));
    }
    // Only the name: the value is that of whoever runs the test.
    if let Some(variable) = flag.get_env().filter(|_| !flag.is_hide_env_set()) {
        help.push(format!("[env: `{}`]", variable.to_string_lossy()));
    }
    (name, format!("| {} | {} |\n", cell(&format!("`{usage}`")), cell(&help.join(" "))))
}

/// Appends a command and its subcommands. `described` holds the rows of each earlier command.
fn describe(page: &mut String, path: &str, command: &Command, described: &mut Vec<(String, Vec<Row>)>) {
    let level = if path.split(' ').count() > 2 { "###" } else { "##" };
    page.push_str(&format!("\n{level} {path}\n"));
    if let Some(about) = command.get_about() {
        page.push_str(&format!("\n{}.\n", cell(about.to_string().trim_end_matches('.'))));
    }

    let mut rows: Vec<Row> = command.get_arguments().filter(|flag| !flag.is_hide_set()).map(row).collect();
    for (earlier, theirs) in described.iter() {
        let (shared, own): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| theirs.contains(row));
        rows = own;
        if shared.is_empty() {
            continue;
        }
        let names: Vec<String> = shared.iter().map(|(name, _)| format!("`{name}`")).collect();
        let all = shared.len() == theirs.len() && shared.len() > 3;
        let names = if all { "all flags in its table".to_owned() } else { names.join(", ") };
        page.push_str(&format!("\nAs for [{earlier}](#{}): {names}.\n", earlier.replace(' ', "-")));
    }
    if !rows.is_empty() {
        page.push_str("\n| flag or argument | meaning |\n| --- | --- |\n");
        page.extend(rows.iter().map(|(_, line)| line.as_str()));
    }
    described.push((path.to_owned(), rows));

    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        describe(page, &format!("{path} {}", subcommand.get_name()), subcommand, described);
    }
}

#[test]
fn the_page_in_the_docs_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/flags.md");
    let mut current = HEAD.to_owned();
    describe(&mut current, "isopod", &super::definition(), &mut Vec::new());
    if std::env::var_os("ISOPOD_WRITE_DOCS").is_some() {
        return std::fs::write(path, current).unwrap();
    }
    let page = std::fs::read_to_string(path).unwrap();
    assert!(page == current, "docs/reference/flags.md is outdated: run this test with ISOPOD_WRITE_DOCS=1");
}
