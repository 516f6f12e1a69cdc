//! Applying nftables rules through the `nft` command: one transaction per call.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

/// Applies `script` as one transaction.
pub fn apply(script: &str) -> io::Result<()> {
    feed(&["-f", "-"], script)
}

/// Like [`apply`], with JSON commands, in which other programs' table and chain names need no quoting.
pub fn apply_json(commands: &Value) -> io::Result<()> {
    feed(&["-j", "-f", "-"], &commands.to_string())
}

/// Also looks in the system's directories, which the PATH of a plugin's caller may lack.
fn command() -> Command {
    let own = search_path::directories().into_iter().filter(|directory| directory.is_absolute());
    let directories = own.chain(search_path::SYSTEM_DIRECTORIES.map(PathBuf::from));
    Command::new(search_path::find_in("nft", directories).unwrap_or_else(|| "nft".into()))
}

fn feed(arguments: &[&str], script: &str) -> io::Result<()> {
    let mut child = command()
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| io::Error::new(e.kind(), format!("failed to execute nft: {e}")))?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(script.as_bytes()));

    // If nft ends early, its complaint says more than the failed write.
    let output = child.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

/// Lists a table, `None` when it does not exist.
pub fn table(family: &str, name: &str) -> io::Result<Option<Value>> {
    let output = list(&["-j", "list", "table", family, name])?;
    output.map(|text| serde_json::from_slice(&text).map_err(io::Error::from)).transpose()
}

/// A table as text that [`apply`] takes, `None` when it does not exist.
pub fn text(family: &str, name: &str) -> io::Result<Option<String>> {
    let output = list(&["-s", "list", "table", family, name])?;
    Ok(output.map(|text| String::from_utf8_lossy(&text).into_owned()))
}

/// Runs a list command for an existing object and returns its JSON output.
pub fn json(arguments: &[&str]) -> io::Result<Value> {
    let output = list(&[&["-j"][..], arguments].concat())?;
    Ok(serde_json::from_slice(&output.ok_or(io::ErrorKind::NotFound)?)?)
}

fn list(arguments: &[&str]) -> io::Result<Option<Vec<u8>>> {
    let output = command()
        .args(arguments)
        .output()
        .map_err(|e| io::Error::new(e.kind(), format!("failed to execute nft: {e}")))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        if text.contains("No such file or directory") {
            return Ok(None);
        }
        return Err(io::Error::other(format!("nft: {}", text.trim())));
    }
    Ok(Some(output.stdout))
}

/// Removes a table whether it exists or not.
pub fn delete_table(family: &str, name: &str) -> io::Result<()> {
    apply(&format!("add table {family} {name}\ndelete table {family} {name}\n"))
}
