//! Generates docs/reference/flags.md from the definition of the command line.

use clap::{Arg, Command};
use erased::Sort;

const HEAD: &str = "# Commands and flags

This page lists all commands, and the settings of [servers](#isopod-up), [agents](#isopod-agent) and standalone components. For the
flags of another command, and for longer explanations, run `isopod COMMAND --help`. [Configuration](../guides/configuration.md) shows
how to set flags in variables and files. [Cluster-wide flags](clusters.md#cluster-wide-flags) are set on one server for all.
The page is generated from the command line's definition.

| command | purpose |
| --- | --- |
";

/// The commands whose flags are settings. A flag that several of them share is described under the first.
const WITH_SETTINGS: &[&str] = &[
    "up",
    "server",
    "agent",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "flannel",
    "cluster-dns",
    "etcd",
];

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

/// Appends a row of the table of commands for each command below `parent`.
fn list_commands(page: &mut String, path: &str, parent: &Command) {
    let mut commands: Vec<&Command> =
        parent.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    commands.order_by_key(|command| command.get_name().to_owned());

    for command in commands {
        let path = format!("{path} {}", command.get_name());
        let about = command.get_about().map(|about| about.to_string()).unwrap_or_default();
        page.push_str(&format!("| `{}` | {} |\n", path.trim_start(), cell(&about)));
        list_commands(page, &path, command);
    }
}

/// Appends a command's flags. `described` holds the rows of each earlier command.
fn describe(page: &mut String, path: &str, command: &Command, described: &mut Vec<(String, Vec<Row>)>) {
    page.push_str(&format!("\n## {path}\n"));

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
}

#[test]
fn the_page_in_the_docs_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/flags.md");
    let mut current = HEAD.to_owned();
    let isopod = super::definition();
    list_commands(&mut current, "", &isopod);

    let mut described = Vec::new();
    describe(&mut current, "isopod", &isopod, &mut described);
    for &name in WITH_SETTINGS {
        let command = isopod.find_subcommand(name).unwrap();
        describe(&mut current, &format!("isopod {name}"), command, &mut described);
    }

    if std::env::var_os("ISOPOD_WRITE_DOCS").is_some() {
        return std::fs::write(path, current).unwrap();
    }
    let page = std::fs::read_to_string(path).unwrap();
    assert!(page == current, "docs/reference/flags.md is outdated: run this test with ISOPOD_WRITE_DOCS=1");
}
