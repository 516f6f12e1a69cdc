//! The commands of docs/guides/credentials.md.

use rand::RngExt;

use super::{Fault, Operator};
use crate::waiting::until;

impl Operator<'_> {
    /// For a change that stopped servers catch up with.
    pub(super) fn rotate(&mut self, line: &str) {
        self.mend_to_quorum();
        let at = self.any_sound();
        let Err(why) = self.try_run(at, line) else { return };
        let has_full_disk = self.known.faults.values().any(|fault| *fault == Fault::FullDisk);
        assert!(has_full_disk && why.contains("has not applied the newest keys"), "isopod {line}:\n{why}");
        self.mend();
        self.run(at, line);
    }

    /// For a change that needs all servers.
    pub(super) fn rotate_with_all(&mut self, line: &str) {
        self.mend();
        let at = self.any_sound();
        self.run(at, line);
    }

    pub(super) fn rotate_service_account_key(&mut self) {
        self.rotate("certificates rotate --service-account-key");
        if self.random.random_bool(0.5) {
            self.rotate("certificates revoke --service-account-key");
        }
    }

    pub(super) fn rotate_ca(&mut self) {
        self.rotate("certificates rotate --ca");
        self.known.ca = self.random.random();
        if self.random.random_bool(0.5) {
            self.mend_worker();
            let (at, line) = (self.any_sound(), "certificates revoke --ca");
            let outcome =
                until("the worker's new certificates", || match self.machine(at).start(line).finish() {
                    Err(why) if why.contains("may still depend on an earlier CA") => Err(why),
                    outcome => Ok(outcome),
                });
            self.cluster.note(format!("{}# isopod {line}", self.machine(at).name));
            outcome.unwrap_or_else(|why| panic!("isopod {line}:\n{why}"));
        }
    }
}
