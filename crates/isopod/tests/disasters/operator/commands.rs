//! Runs commands, and in an interrupted step kills each halfway first.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::Operator;
use crate::cluster::WORKER;
use crate::waiting::until;

/// Of a command that has not run yet.
const USUAL_DURATION: Duration = Duration::from_millis(700);
/// How often a rejoin may find the store unavailable because the machine is busy.
const BUSY_ATTEMPTS: u32 = 5;

impl Operator<'_> {
    pub(super) fn run(&mut self, at: usize, line: &str) -> String {
        let outcome = self.try_run(at, line);
        outcome.unwrap_or_else(|why| panic!("isopod {line} failed on {}:\n{why}", self.machine(at).name))
    }

    pub(super) fn try_run(&mut self, at: usize, line: &str) -> Result<String, String> {
        let kind = line.split(' ').take(2).collect::<Vec<_>>().join(" ");
        if self.interrupts {
            let usual = self.known.durations.get(&kind).copied().unwrap_or(USUAL_DURATION);
            return self.interrupt(at, line, usual);
        }
        let began = Instant::now();
        let outcome = self.cluster.finish(self.cluster.start(at, line));
        self.known.durations.insert(kind, began.elapsed());
        self.again_if_unavailable(at, line, outcome)
    }

    /// Kills the command, or cuts its machine's power, after a random part of its `usual` duration, and runs it again.
    fn interrupt(&mut self, at: usize, line: &str, usual: Duration) -> Result<String, String> {
        let after = usual.mul_f64(self.random.random::<f64>());
        let cuts_power = self.random.random_bool(0.6) && at != WORKER;
        let (command, began) = (self.cluster.start(at, line), Instant::now());
        while began.elapsed() < after && !command.has_ended() {
            std::thread::sleep(Duration::from_millis(2));
        }
        if command.has_ended() {
            return self.again_if_unavailable(at, line, self.cluster.finish(command));
        }
        self.cluster.note(format!("  {} after {after:.0?}", if cuts_power { "power cut" } else { "killed" }));
        if cuts_power {
            self.machine(at).cut_power();
        }
        command.kill();
        let asks_server = ["token", "certificates", "secrets-encrypt", "snapshot save", "server delete"];
        if cuts_power && asks_server.iter().any(|begin| line.starts_with(begin)) {
            self.cluster.run(at, "up");
        }
        self.again(at, line)
    }

    fn again_if_unavailable(
        &self,
        at: usize,
        line: &str,
        outcome: Result<String, String>,
    ) -> Result<String, String> {
        match outcome {
            Err(why) if is_unavailable(&why) => self.again(at, line),
            outcome => outcome,
        }
    }

    pub(super) fn again(&self, at: usize, line: &str) -> Result<String, String> {
        let mut attempts = 0;
        let again = until("a command that is not too early", || {
            attempts += 1;
            match self.cluster.finish(self.cluster.start(at, line)) {
                // A store that lacks this server's vote stays unavailable, unlike one that is only busy.
                Err(why) if attempts > BUSY_ATTEMPTS && self.has_rejoined(at, line, &why) => Ok(Err(why)),
                // The server that the first one started had not taken its lock yet.
                Err(why) if why.contains("another isopod (process") || is_unavailable(&why) => Err(why),
                outcome => Ok(outcome),
            }
        });
        again.or_else(|why| self.finish_as_told(at, line, why))
    }

    /// Whether a rejoin is refused because the first one made this server a voter, which the others now miss.
    fn has_rejoined(&self, at: usize, line: &str, why: &str) -> bool {
        let marker = std::fs::read_to_string(self.machine(at).data("isopod.json")).unwrap_or_default();
        let lacks_quorum = why.contains("no quorum") || why.contains("the store is unavailable");
        line.starts_with("server rejoin") && lacks_quorum && marker.contains(r#""stage": "member""#)
    }

    /// A command that was killed after it had done its work is refused the second time.
    fn finish_as_told(&self, at: usize, line: &str, why: String) -> Result<String, String> {
        let is = |command: &str, refusal: &str| line.starts_with(command) && why.contains(refusal);
        if is("server delete", "not found") || is("certificates revoke", "no earlier") {
            Ok(why)
        } else if is("snapshot restore", "restore with --force") {
            self.cluster.finish(self.cluster.start(at, &format!("{line} --force")))
        } else if self.has_rejoined(at, line, &why) {
            self.cluster.finish(self.cluster.start(at, "up"))
        } else {
            Err(why)
        }
    }
}

/// Whether a command gave up on the store, as happens on a busy machine. A server that has exited does not count.
fn is_unavailable(why: &str) -> bool {
    why.lines().count() == 1 && why.contains("the store is unavailable")
}
