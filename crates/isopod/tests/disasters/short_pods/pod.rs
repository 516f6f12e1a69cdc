//! A pod with a known exit code and output, and what may be reported about it.

use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

const START_FAILED: i64 = 128;
/// The codes for a container that failed to start, was killed, or has an unknown fate.
const INTERRUPTED: [i64; 3] = [START_FAILED, 137, 255];
const LINES: usize = 200;

pub struct Pod {
    pub name: String,
    pub has_lost_shim: bool,
    /// Whether containerd or Isopod was killed during its life.
    pub has_seen_restart: bool,
    exit_code: i64,
    seconds: u32,
    /// Just before the container exits, it appends a line to the file with its name in this directory.
    finished: PathBuf,
}

impl Pod {
    pub fn draw(name: String, finished: &Path, random: &mut StdRng) -> Pod {
        Pod {
            name,
            has_lost_shim: false,
            has_seen_restart: false,
            exit_code: *[0, 0, 1, 42].choose(random).unwrap(),
            seconds: random.random_range(0..3),
            finished: finished.to_owned(),
        }
    }

    pub fn manifest(&self) -> Value {
        let Pod { name, seconds, exit_code, .. } = self;
        let script =
            format!("echo {name}; sleep {seconds}; seq {LINES}; echo >>/finished/{name}; exit {exit_code}");
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "restartPolicy": "Never",
            "volumes": [{"name": "finished", "hostPath": {"path": self.finished, "type": "DirectoryOrCreate"}}],
            "containers": [{"name": "main", "image": "isopod.local/examples/busybox:1", "command": ["sh", "-c", script],
                "volumeMounts": [{"name": "finished", "mountPath": "/finished"}]}]}})
    }

    /// Asserts that the final status is truthful, and names the kind of result. An error means "ask again".
    pub fn check(&self, status: &Value, log: impl Fn() -> Result<Value, String>) -> Result<String, String> {
        let name = &self.name;
        let terminated = &status["containerStatuses"][0]["state"]["terminated"];
        let reported = terminated["exitCode"].as_i64();
        let runs = std::fs::read(self.finished.join(name)).unwrap_or_default().len();
        assert!(runs <= 1, "{name} ran {runs} times: {status}");
        if status["phase"] == "Succeeded" || reported == Some(0) {
            assert!(self.exit_code == 0 && runs == 1, "{name} is wrongly reported as successful: {status}");
        }

        let is_disturbed = self.has_lost_shim || self.has_seen_restart;
        let result = if reported == Some(self.exit_code) {
            let expected = (1..=LINES).fold(format!("{name}\n"), |text, line| format!("{text}{line}\n"));
            let log = log()?;
            // A killed process takes with it what it had read and not yet written.
            assert!(log == expected || is_disturbed, "{name} has the log {log}");
            if log == expected { "exact".into() } else { "exact code, incomplete log".into() }
        } else {
            // While the shim lives, a restart can only interrupt the container's start. containerd then
            // reports a failed start, or an unknown fate without a start time.
            let has_start_time = terminated["startedAt"].as_str().is_some_and(|at| !at.starts_with("1970"));
            let has_failed_to_start = reported == Some(START_FAILED) || runs == 0 && !has_start_time;
            let is_explained = reported.is_none_or(|code| INTERRUPTED.contains(&code))
                && (self.has_lost_shim || self.has_seen_restart && has_failed_to_start);
            assert!(is_explained, "{name} should exit with {}: {status}", self.exit_code);
            if !self.has_lost_shim {
                println!("{name} suffered from a restart: {}", status["containerStatuses"][0]["state"]);
            }
            let code = reported.map_or("no code".into(), |code| format!("code {code}"));
            format!("{}, failed with {code}", if runs == 1 { "finished" } else { "interrupted" })
        };

        let circumstances = match (self.has_lost_shim, self.has_seen_restart) {
            (true, _) => "shim killed",
            (false, true) => "containerd or Isopod killed",
            (false, false) => "undisturbed",
        };
        Ok(format!("pods, {circumstances}: {result}"))
    }
}
