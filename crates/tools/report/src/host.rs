//! Reads files and runs programs on this machine, within limits of size and time.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::config::Source;
use crate::fields;
use crate::part::{Content, Part};
use crate::scrub::Secrets;

/// How much of the end of a file or of a program's output is kept.
const BYTES_MAX: usize = 4 << 20;

const FILES: [(&str, &str); 5] = [
    ("host/os-release.txt", "/etc/os-release"),
    ("host/memory.txt", "/proc/meminfo"),
    ("host/load.txt", "/proc/loadavg"),
    ("host/cgroups.txt", "/proc/self/cgroup"),
    ("network/resolv.conf", "/etc/resolv.conf"),
];

const COMMANDS: [(&str, &str); 9] = [
    ("host/kernel.txt", "uname -a"),
    ("host/cpu.txt", "lscpu"),
    ("host/disks.txt", "df -hlT -x overlay"),
    ("host/containerd.txt", "containerd --version"),
    ("host/runc.txt", "runc --version"),
    ("network/addresses.txt", "ip address"),
    ("network/routes.txt", "ip route show table all"),
    ("network/routing-rules.txt", "ip rule"),
    ("network/nftables.txt", "nft list ruleset"),
];

/// The sources that describe this machine and its network.
pub fn machine_sources() -> Vec<(String, Source)> {
    let files = FILES.map(|(name, path)| (name.to_owned(), Source::File(path.into())));
    let commands = COMMANDS.map(|(name, line)| {
        (name.to_owned(), Source::Command(line.split(' ').map(OsString::from).collect()))
    });
    files.into_iter().chain(commands).collect()
}

pub(crate) async fn read(name: &str, source: &Source, timeout: Duration) -> Part {
    let mut bytes = Vec::new();
    let outcome = match source {
        Source::File(path) => read_file(path, &mut bytes).with_context(|| format!("read {}", path.display())),
        Source::Command(line) | Source::JsonCommand(line) => run(line, timeout, &mut bytes).await,
        Source::Unavailable(reason) => Err(anyhow!("{reason}")),
    };

    let name = name.to_owned();
    if !matches!(source, Source::JsonCommand(_)) {
        let has_content = outcome.is_ok() || !bytes.is_empty();
        return Part {
            name,
            content: has_content.then(|| Content::Text(last_lines(&bytes))),
            error: outcome.err(),
        };
    }

    match serde_json::from_slice(&bytes) {
        Ok(mut value) => {
            fields::keep_allowed(&mut value, &mut Secrets::default());
            Part { name, content: Some(Content::Json(value)), error: None }
        }
        Err(error) => Part { name, content: None, error: outcome.err().or(Some(error.into())) },
    }
}

fn read_file(path: &Path, bytes: &mut Vec<u8>) -> io::Result<()> {
    // One more byte than is kept, by which `last_lines` sees that the start is missing.
    let limit = BYTES_MAX as u64 + 1;
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(limit)))?;
    file.take(limit).read_to_end(bytes).map(drop)
}

/// Cuts only between lines, because half of a secret would not be recognized.
fn last_lines(bytes: &[u8]) -> String {
    if bytes.len() <= BYTES_MAX {
        return String::from_utf8_lossy(bytes).into_owned();
    }

    let text = String::from_utf8_lossy(&bytes[bytes.len() - BYTES_MAX..]);
    format!("[earlier lines are left out]\n{}", text.split_once('\n').unwrap_or_default().1)
}

async fn run(line: &[OsString], timeout: Duration, output: &mut Vec<u8>) -> Result<()> {
    let (program, arguments) = line.split_first().context("the command is empty")?;
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("run {}", program.display()))?;
    let (stdout, stderr) =
        child.stdout.take().zip(child.stderr.take()).context("open the command's output")?;

    let mut errors = Vec::new();
    let finished =
        async { tokio::try_join!(child.wait(), drain(stdout, output), drain(stderr, &mut errors)) };
    let finished = tokio::time::timeout(timeout, finished).await;
    let (status, ..) = finished.map_err(|_| anyhow!("the command did not finish within {timeout:?}"))??;

    ensure!(status.success(), "{} ({status})", last_lines(&errors).trim());
    Ok(())
}

/// Reads a pipe to its end, and drops early bytes that `last_lines` would not keep.
async fn drain(mut pipe: impl AsyncRead + Unpin, bytes: &mut Vec<u8>) -> io::Result<()> {
    while pipe.read_buf(bytes).await? > 0 {
        if bytes.len() > 2 * BYTES_MAX {
            bytes.drain(..BYTES_MAX);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_files_and_outputs_keep_their_last_whole_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "x".repeat(3 * BYTES_MAX) + "\nlast\n").unwrap();

        for source in
            [Source::File(file.path().into()), Source::Command(vec!["cat".into(), file.path().into()])]
        {
            let part = read("log", &source, Duration::from_secs(600)).await;
            let Some(Content::Text(text)) = part.content else { panic!("{:?}", part.error) };
            assert_eq!(text, "[earlier lines are left out]\nlast\n");
        }
    }
}
