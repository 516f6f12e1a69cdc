//! The command lines that undos, backups and restores advise. Each acts on the cluster that the user has selected.

use std::sync::OnceLock;

static SELECTOR: OnceLock<String> = OnceLock::new();

/// Sets the flags that select this process's cluster, each after a space, such as ` --name blue`.
pub fn select_cluster(flags: String) {
    SELECTOR.get_or_init(|| flags);
}

pub(crate) fn selector() -> &'static str {
    SELECTOR.get().map_or("", String::as_str)
}

/// Such as `isopod down --name blue`.
pub fn isopod(words: &str) -> String {
    format!("isopod {words}{}", selector())
}

/// Plain kubectl would use the current context, whichever cluster that is.
pub fn kubectl(words: &str) -> String {
    match selector() {
        "" => format!("kubectl {words}"),
        flags => format!("isopod kubectl{flags} {words}"),
    }
}

/// What to do if a claim's volume is on another node than the files that it is to get.
pub fn move_claim(namespace: &str, claim: &str, node: &str) -> String {
    let command = isopod(&format!("volume move -n {namespace} {claim} --to {node}"));
    format!("the files are on the node {node}, and the claim's present volume is not. First run: {command}")
}
