//! Finds the commands that a text advises.

const PROGRAMS: [&str; 3] = ["isopod ", "kubectl ", "helm "];
/// Commands with these verbs only show something.
const READING_VERBS: [&str; 9] =
    ["why", "status", "history", "logs", "list", "get", "describe", "ps", "applications"];

/// The advised commands that change something. A command follows a colon or is indented, and ends with its line.
pub fn commands(printed: &str) -> Vec<String> {
    // A plan begins with `Cluster: isopod on this machine`.
    let advised = printed.lines().filter(|line| !line.starts_with("Cluster: ")).filter_map(|line| {
        let indented = line.starts_with(' ').then_some(line);
        let after_colons = line.match_indices(": ").map(|(at, _)| &line[at + 1..]);
        indented.into_iter().chain(after_colons).map(str::trim).find(|rest| is_command(rest))
    });

    advised
        .filter(|line| !line.split(' ').any(|word| READING_VERBS.contains(&word)))
        .map(str::to_owned)
        .collect()
}

fn is_command(text: &str) -> bool {
    PROGRAMS.iter().any(|program| without_sudo(text).starts_with(program))
}

/// Picks the command that a sensible owner runs. The release notes have told the owner whether the new release
/// `has_migrated` the data, so that the older image cannot read it.
pub fn choose(mut commands: Vec<String>, has_migrated: bool) -> Option<String> {
    commands.retain(|line| !(has_migrated && keeps_data(line)));
    // An older backup would cost rows for nothing.
    if commands.iter().any(|line| keeps_data(line)) {
        commands.retain(|line| !line.contains("--data-from"));
    }
    commands.into_iter().next()
}

pub fn keeps_data(line: &str) -> bool {
    line.contains("--keep-data")
}

pub fn without_sudo(line: &str) -> &str {
    line.strip_prefix("sudo ").unwrap_or(line)
}

pub fn says_to_repeat(printed: &str) -> bool {
    printed.to_lowercase().contains("repeat")
}

/// Whether a line says that the application failed before the command too.
pub fn admits_earlier_failure(printed: &str) -> bool {
    printed.lines().any(|line| line.contains("before") && (line.contains("fail") || line.contains("answer")))
}
