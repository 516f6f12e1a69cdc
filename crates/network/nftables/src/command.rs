//! The `nft` command: one transaction per call.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long a process waits for a transaction.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Applies `script` as one transaction: all of it or nothing.
pub async fn apply(script: &str) -> io::Result<()> {
    finish(start(&[])?, script).await
}

/// Whether `nft` and the kernel would accept `script`. Changes nothing.
pub async fn check(script: &str) -> io::Result<()> {
    finish(start(&["--check"])?, script).await
}

/// Applies consecutive transactions. Starting `nft` takes as long as a transaction, so the next process is spawned
/// in advance. It exits after an idle timeout.
#[derive(Default)]
pub struct Nft {
    ahead: Option<(oneshot::Sender<String>, JoinHandle<io::Result<()>>)>,
}

impl Nft {
    /// Applies `script` as one transaction: all of it or nothing.
    pub async fn apply(&mut self, script: &str) -> io::Result<()> {
        let ahead = self.ahead.take().and_then(|(process, outcome)| {
            let sent = process.send(script.to_owned());
            sent.is_ok().then_some(outcome)
        });
        let applied = match ahead {
            Some(outcome) => matches!(outcome.await, Ok(Ok(()))),
            None => false,
        };
        // The pre-spawned process may have died; retrying in a new one shows whether the script is at fault.
        let outcome = if applied { Ok(()) } else { apply(script).await };
        let (process, script) = oneshot::channel();
        self.ahead = Some((process, tokio::spawn(apply_next(script))));
        outcome
    }
}

async fn apply_next(mut script: oneshot::Receiver<String>) -> io::Result<()> {
    let process = start(&[])?;
    let in_time = timeout(WAIT_MAX, &mut script).await;
    script.close();
    // A script may have arrived just before that.
    let late = script.try_recv().ok();
    match in_time.ok().and_then(Result::ok).or(late) {
        Some(script) => finish(process, &script).await,
        None => Ok(()),
    }
}

fn start(options: &[&str]) -> io::Result<Child> {
    Command::new("nft")
        .args(options)
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(not_executed)
}

async fn finish(mut process: Child, script: &str) -> io::Result<()> {
    let written = match process.stdin.take() {
        Some(mut stdin) => stdin.write_all(script.as_bytes()).await,
        None => Ok(()),
    };

    // If nft ends early, its complaint says more than the failed write.
    let output = process.wait_with_output().await?;
    match output.status.success() {
        true => written,
        false => Err(failed(&output.stderr)),
    }
}

/// What `nft --json list …` prints.
pub async fn list(what: &[&str]) -> io::Result<Vec<u8>> {
    let output = Command::new("nft")
        .args(["--json", "list"])
        .args(what)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .map_err(not_executed)?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(failed(&output.stderr)),
    }
}

/// Whether a table exists, on a best-effort basis.
pub async fn exists(family: &str, table: &str) -> bool {
    let tables = list(&["tables", family]).await.unwrap_or_default();
    let name = format!("\"name\": \"{table}\"");
    String::from_utf8_lossy(&tables).contains(&name)
}

fn not_executed(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("failed to execute nft: {error}"))
}

fn failed(stderr: &[u8]) -> io::Error {
    let text = String::from_utf8_lossy(stderr);
    if text.contains("Message too long") {
        return io::Error::other(
            "nft: the rules do not fit into a netlink message. In an unprivileged container, raise the sysctls \
             net.core.wmem_default and net.core.wmem_max on its host",
        );
    }

    // One wrong line can repeat for pages.
    let text: String = text.trim().chars().take(2000).collect();
    io::Error::other(format!("nft: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Processes that this thread has started.
    fn children() -> Vec<String> {
        let text = std::fs::read_to_string("/proc/thread-self/children").unwrap();
        text.split_whitespace().map(str::to_owned).collect()
    }

    async fn transactions() {
        let mut nft = Nft::default();
        nft.apply("add table ip first").await.unwrap();
        let waiting = loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            if let Some(pid) = children().pop() {
                break pid;
            }
        };
        nft.apply("add table ip second").await.unwrap();
        assert!(!children().contains(&waiting), "the process that waited was used");

        // Killed while it waits.
        let waiting = loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            if let Some(pid) = children().pop() {
                break pid;
            }
        };
        assert!(std::process::Command::new("kill").args(["-9", &waiting]).status().unwrap().success());
        nft.apply("add table ip third").await.unwrap();

        let error = nft.apply("add chain ip nosuch x").await.unwrap_err();
        assert!(error.to_string().contains("No such file or directory"), "{error}");
        nft.apply("delete table ip first").await.unwrap();
        assert!(!exists("ip", "first").await);
        assert!(exists("ip", "second").await && exists("ip", "third").await);
    }

    #[tokio::test]
    async fn an_unread_script_fails_with_the_complaint_of_nft() {
        let more_than_a_pipe_holds = "#".repeat(2 << 20);
        for (program, kind, message) in [
            ("echo no netlink >&2; exit 3", io::ErrorKind::Other, "nft: no netlink"),
            ("exit 0", io::ErrorKind::BrokenPipe, ""),
        ] {
            let mut command = Command::new("sh");
            let process = command.args(["-c", program]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();

            let error = finish(process.unwrap(), &more_than_a_pipe_holds).await.unwrap_err();
            assert!(error.kind() == kind && error.to_string().contains(message), "{error}");
        }
    }

    #[test]
    fn processes_started_ahead_apply_transactions_once() {
        if !testkit::netns::privileged() {
            return;
        }
        testkit::netns::Namespace::new().run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(transactions());
        });
    }
}
