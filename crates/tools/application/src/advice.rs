//! Builds the command lines that messages advise the user to run. Each acts on the cluster that the user has selected.

use std::sync::OnceLock;

use terminal::{CommandLine, command};

static SELECTOR: OnceLock<CommandLine> = OnceLock::new();

/// Stores the flags with which the user has selected a cluster, such as `--name blue`, so that the commands which
/// messages advise repeat them. Only the first call has an effect.
pub fn select_cluster(flags: CommandLine) {
    SELECTOR.get_or_init(|| flags);
}

/// The flags with which the user has selected a cluster, such as `--name blue`. Empty unless [`select_cluster`] has
/// stored some.
pub fn selector() -> CommandLine {
    SELECTOR.get().cloned().unwrap_or_default()
}

/// Returns an `isopod` command line for a message, with the flags that select this process's cluster, such as
/// `isopod down --name blue`. `arguments` are a literal, or come from [`command!`].
pub fn isopod(arguments: impl Into<CommandLine>) -> String {
    command!("isopod", ..arguments.into(), ..selector()).to_string()
}

/// Returns a kubectl command line for a message. If flags have selected a cluster, it is `isopod kubectl` with these
/// flags, because plain kubectl would use the current context, whichever cluster that is.
pub fn kubectl(arguments: CommandLine) -> String {
    let flags = selector();
    let program = if flags.is_empty() { command!("kubectl") } else { command!("isopod kubectl", ..flags) };
    program.append(&arguments).to_string()
}

/// Returns the `isopod update` command line that saves an application's data, runs `command` and watches the outcome.
pub fn saving_first(namespace: &str, application: &str, command: &str) -> String {
    format!("{} -- {command}", isopod(command!("update -n", namespace, application)))
}

/// Returns the advice to move a claim's volume to `node`, for when the files to restore into the claim are on that node
/// and the volume is not.
pub fn move_claim(namespace: &str, claim: &str, node: &str) -> String {
    let command = isopod(command!("volume move -n", namespace, claim, "--to", node));
    format!("the files are on the node {node}, and the claim's present volume is not. First run: {command}")
}
