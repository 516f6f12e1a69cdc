//! The runbooks of docs/guides/recovery.md, and changes of the membership.

use rand::RngExt;

use super::{Fault, Operator, Saved};
use crate::cluster::WORKER;
use crate::waiting::{until, until_true};

const REJOIN: &str = "isopod server rejoin";
const SNAPSHOT: &str = "../snapshot.tar.gz";

impl Operator<'_> {
    /// Makes every member healthy.
    pub(super) fn mend(&mut self) {
        let (mut stopped, mut without_keys) = (Vec::new(), None);
        for at in self.ailing() {
            match self.clear(at) {
                Some(Fault::Stopped) => stopped.push(at),
                Some(Fault::LostKey(_)) if self.has_missed_rotations(at) => without_keys = Some(at),
                Some(Fault::LostKey(key)) => {
                    self.copy_key(at, key);
                    stopped.push(at);
                }
                _ => {}
            }
        }
        let outcomes: Vec<Result<String, String>> = if let [at] = stopped[..] {
            vec![self.try_run(at, "up")]
        } else {
            // Each waits for a quorum.
            let commands: Vec<_> = stopped.iter().map(|at| self.cluster.start(*at, "up")).collect();
            commands.into_iter().map(|command| self.cluster.finish(command)).collect()
        };
        for (at, outcome) in stopped.into_iter().zip(outcomes) {
            if let Err(why) = outcome {
                let is_told = self.known.damaged.contains(&at) && why.contains(REJOIN);
                assert!(is_told, "isopod up failed on {}:\n{why}", self.machine(at).name);
                self.rejoin_known(at);
            }
        }
        if let Some(at) = without_keys {
            self.rejoin_known(at);
        }
        while let Some(at) = until("healthy servers", || self.health_or_rejoin()) {
            self.rejoin_known(at);
        }
    }

    /// A server that has noticed its damage and asks for a rejoin; none if all are healthy.
    fn health_or_rejoin(&self) -> Result<Option<usize>, String> {
        let Err(why) = self.cluster.health() else { return Ok(None) };
        let asks = |at: &usize| match self.machine(*at).runs() {
            true => why.contains(REJOIN),
            false => self.machine(*at).log().lines().last().is_some_and(|line| line.contains(REJOIN)),
        };
        self.known.damaged.iter().copied().find(asks).map(Some).ok_or(why)
    }

    pub(super) fn mend_to_quorum(&mut self) {
        if !self.has_quorum() {
            self.mend();
        }
    }

    pub(super) fn mend_to_three(&mut self) {
        self.mend();
        match self.cluster.members.len() {
            ..3 => self.add(self.spare()),
            3 => return,
            _ => self.take_out(self.cluster.members[0]),
        }
        self.mend();
    }

    pub(super) fn mend_worker(&mut self) {
        if self.clear(WORKER) == Some(Fault::Stopped) {
            self.cluster.start_agent();
        }
    }

    fn has_missed_rotations(&self, at: usize) -> bool {
        let generation = |at: usize| std::fs::read(self.machine(at).data("pki/generation.json")).ok();
        self.cluster.members.iter().any(|other| generation(*other) != generation(at))
    }

    /// "Lost files" of docs/guides/credentials.md.
    fn copy_key(&mut self, at: usize, key: &str) {
        let why = self.cluster.finish(self.cluster.start(at, "up")).expect_err("a start without a key");
        assert!(why.contains(key), "the error does not name {key}:\n{why}");
        let other = self.cluster.members.iter().find(|other| **other != at).expect("another server");
        let [from, to] = [*other, at].map(|at| self.machine(at).data("pki").join(key));
        self.cluster.note(format!("cp {} {}", from.display(), to.display()));
        std::fs::copy(from, to).expect("copy the key");
        self.machine(at).disk.sync();
    }

    /// A machine for a server that is no member.
    fn spare(&self) -> usize {
        (0..WORKER).find(|at| !self.cluster.members.contains(at)).expect("a spare machine")
    }

    /// A member without which the others are sound and have a quorum: the one with a fault, if there is one.
    fn dispensable(&mut self) -> usize {
        if self.cluster.members.len() < 3 || self.ailing().len() > 1 {
            self.mend_to_three();
        }
        let at = self.ailing().first().copied().unwrap_or_else(|| self.any_sound());
        // Tokens are copied from the first member.
        self.cluster.members.sort_by_key(|member| *member == at);
        at
    }

    /// The flag that a server needs if the cluster's token has changed since it last had it.
    fn token_flag(&self, at: usize) -> &'static str {
        self.cluster.copy_token(at);
        let machine = self.machine(at);
        let [own, present] = [machine.data("server-token"), machine.home.join("server-token")];
        if std::fs::read(own).ok() == std::fs::read(present).ok() { "" } else { "--token-file server-token" }
    }

    /// "A server's store is unusable".
    pub(super) fn rejoin_known(&mut self, at: usize) {
        self.cluster.members.sort_by_key(|member| *member == at);
        let line = format!("server rejoin {}", self.token_flag(at));
        self.run(at, &line);
        self.known.damaged.remove(&at);
    }

    /// Makes a member of a new machine, or of one that was a server before.
    fn add(&mut self, at: usize) {
        let command = if self.machine(at).data("isopod.json").exists() { "server rejoin" } else { "up" };
        let server = self.machine(self.cluster.members[0]).url();
        let line = format!("{command} --server {server} {}", self.token_flag(at));
        self.run(at, &line);
        self.cluster.members.push(at);
    }

    /// Takes a machine off the list of members, with its faults.
    fn forget(&mut self, at: usize) {
        self.cluster.members.retain(|member| *member != at);
        self.known.damaged.remove(&at);
        self.clear(at);
    }

    fn take_out(&mut self, at: usize) {
        let others: Vec<usize> = self.sound().into_iter().filter(|other| *other != at).collect();
        let (other, line) = (self.any(&others), format!("server delete {}", self.machine(at).name));
        self.run(other, &line);
        self.forget(at);
        until_true("the exit of a removed server", || !self.machine(at).runs());
    }

    fn lose_for_good(&mut self, at: usize) {
        self.cluster.note(format!("{} is lost, and installed anew", self.machine(at).name));
        self.machine(at).crash();
        self.clear(at);
        self.machine(at).reinstall();
    }

    pub(super) fn join(&mut self) {
        match self.cluster.members.len() {
            WORKER => self.mend_to_three(),
            _ => self.mend(),
        }
        self.add(self.spare());
    }

    pub(super) fn remove(&mut self) {
        let at = self.dispensable();
        self.take_out(at);
    }

    /// "A server is lost".
    pub(super) fn replace(&mut self) {
        let at = self.dispensable();
        self.lose_for_good(at);
        if self.cluster.members.len() == WORKER || self.random.random_bool(0.5) {
            self.forget(at);
            self.add(at);
        } else {
            let spare = self.spare();
            self.take_out(at);
            self.add(spare);
        }
    }

    pub(super) fn rejoin(&mut self) {
        let at = self.dispensable();
        self.clear(at);
        self.rejoin_known(at);
    }

    /// "The quorum is lost". The servers fail one after the other, so that every acknowledged write has reached the last.
    pub(super) fn reset(&mut self) {
        self.mend_to_quorum();
        let last = self.any_sound();
        let mut others = [self.ailing(), self.sound()].concat();
        others.retain(|at| *at != last);
        for &at in &others {
            self.cluster.note(format!("{} is off", self.machine(at).name));
            self.machine(at).crash();
            self.clear(at);
            self.known.faults.insert(at, Fault::Stopped);
            if self.has_quorum() {
                self.cluster.writer.await_write();
            }
        }
        for line in ["down", "server --cluster-reset", "up"] {
            self.run(last, line);
        }
        self.gather(last, &others);
    }

    /// Lets the others join a server that is alone.
    pub(super) fn gather(&mut self, first: usize, others: &[usize]) {
        others.iter().for_each(|at| self.forget(*at));
        self.cluster.members = vec![first];
        others.iter().for_each(|at| self.add(*at));
    }

    /// "Before a disaster".
    pub(super) fn save_snapshot(&mut self) {
        self.mend_to_quorum();
        let (writes, claims) = (self.cluster.writer.owed(), self.known.claims.clone());
        let at = self.any_sound();
        let printed = self.run(at, "snapshot save");
        let path = printed.split_whitespace().find(|word| word.ends_with(".tar.gz")).expect("a file's name");
        std::fs::copy(self.machine(at).file(path), self.cluster.directory.join("snapshot.tar.gz"))
            .expect("copy the snapshot");
        self.known.snapshot =
            Saved { writes, claims, ca: self.known.ca, directory: self.known.database.directory.clone() };
    }

    /// "Restoring a snapshot".
    pub(super) fn restore(&mut self) {
        let first = self.any(&self.cluster.members.clone());
        self.cluster.run(first, &format!("snapshot verify {SNAPSHOT}"));
        let others = self.stop_servers(first);
        let has_newer_ca = self.known.ca != self.known.snapshot.ca;
        self.go_back(first, "--force", "up", &others);

        // The server has kept its CA, unless it had lost the key.
        if has_newer_ca {
            self.known.ca = self.random.random();
        }
    }

    /// Stops all members. Returns them without `first`.
    pub(super) fn stop_servers(&mut self, first: usize) -> Vec<usize> {
        let mut others = self.cluster.members.clone();
        for &at in &others {
            self.run(at, "down");
            self.forget(at);
        }
        others.retain(|at| *at != first);
        others
    }

    /// "All servers are lost".
    pub(super) fn restore_anew(&mut self) {
        let mut others: Vec<usize> = (0..WORKER).collect();
        for &at in &others {
            self.lose_for_good(at);
            self.forget(at);
        }
        let first = others.remove(self.random.random_range(0..WORKER));
        self.go_back(first, "", "up --cluster-init", &others[1..]);
    }

    fn go_back(&mut self, first: usize, flags: &str, up: &str, others: &[usize]) {
        let saved = self.known.snapshot.clone();
        self.cluster.writer.go_back_to(saved.writes);
        self.known.claims = saved.claims;
        self.known.database.directory = saved.directory;
        self.run(first, &format!("snapshot restore {flags} {SNAPSHOT}"));
        self.run(first, up);
        self.gather(first, others);
        self.known.is_worker_rejoining |= std::mem::replace(&mut self.known.ca, saved.ca) != saved.ca;
        if self.known.is_worker_rejoining {
            self.clear(WORKER);
            self.cluster.join_worker();
        }
    }
}
