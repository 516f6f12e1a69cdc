//! What goes wrong, and what stops servers on purpose.

use std::path::PathBuf;

use rand::RngExt;

use super::{Fault, Operator};
use crate::cluster::WORKER;
use crate::machine::{self, Machine};
use crate::waiting::until_true;

const KEYS: [&str; 5] = ["ca.key", "ca.crt", "sa.key", "etcd-ca.key", "front-proxy-ca.key"];

impl Operator<'_> {
    /// A machine that has no fault yet.
    fn victim(&mut self, may_be_worker: bool) -> usize {
        if self.sound().is_empty() {
            self.mend();
        }
        let mut machines = self.sound();
        machines.extend((may_be_worker && !self.known.faults.contains_key(&WORKER)).then_some(WORKER));
        self.any(&machines)
    }

    fn record(&mut self, at: usize, fault: Fault) {
        self.cluster.note(format!("{}: {fault:?}", self.machine(at).name));
        self.known.faults.insert(at, fault);
    }

    pub(super) fn down(&mut self) {
        let at = self.victim(true);
        self.run(at, "down");
        self.record(at, Fault::Stopped);
    }

    pub(super) fn down_and_up(&mut self) {
        for at in self.sound() {
            self.run(at, "down");
            self.record(at, Fault::Stopped);
        }
        self.mend();
    }

    pub(super) fn kill(&mut self) {
        let at = self.victim(true);
        match at {
            WORKER => self.cluster.kill_agent(),
            _ => self.machine(at).crash(),
        }
        self.record(at, Fault::Stopped);
    }

    pub(super) fn cut_power_of_server(&mut self) {
        let at = self.victim(false);
        self.cut_power(&[at]);
    }

    pub(super) fn cut_power_of_worker(&mut self) {
        self.reach_database();
        self.cut_power(&[WORKER]);
        self.mend_worker();
    }

    /// The worker comes back before the servers.
    pub(super) fn cut_power_of_all(&mut self) {
        self.mend();
        self.mend_worker();
        self.cut_power(&[&self.cluster.members[..], &[WORKER]].concat());
        self.mend_worker();
        self.mend();
    }

    fn cut_power(&mut self, victims: &[usize]) {
        let machines: Vec<&Machine> = victims.iter().map(|at| self.machine(*at)).collect();
        machine::cut_power(&machines);
        victims.iter().for_each(|at| self.record(*at, Fault::Stopped));
    }

    pub(super) fn partition(&mut self) {
        let at = self.victim(true);
        if at == WORKER || self.random.random_bool(0.5) {
            self.machine(at).pull_cable();
        } else {
            self.machine(at).block_peers();
            until_true("the end of readiness", || self.cluster.api.get(at, "/readyz").is_err());
        }
        self.record(at, Fault::CutOff);
    }

    pub(super) fn fill_disk(&mut self) {
        let at = self.victim(false);
        self.machine(at).disk.fill();
        self.record(at, Fault::FullDisk);
        until_true("the end of readiness", || self.cluster.api.get(at, "/readyz").is_err());
    }

    /// Stops one of three sound servers: a store cannot lose a copy of a write while another is out of reach.
    fn crash_one_of_three(&mut self) -> usize {
        self.mend_to_three();
        let at = self.any_sound();
        self.machine(at).crash();
        at
    }

    pub(super) fn damage_store(&mut self) {
        let at = self.crash_one_of_three();
        let entries = std::fs::read_dir(self.machine(at).data("etcd")).expect("list the store's files");
        let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        files.retain(|file| file.metadata().is_ok_and(|file| file.is_file() && file.len() > 0));
        files.sort();
        let file = &files[self.random.random::<u32>() as usize % files.len()];
        let mut bytes = std::fs::read(file).expect("read a file of the store");
        let (length, offset) = (bytes.len(), (bytes.len() as f64 * self.random.random::<f64>()) as usize);
        let (what, outcome) = match self.random.random_range(0..4u8) {
            0 => ("is deleted".to_owned(), std::fs::remove_file(file)),
            1 => (format!("ends at {offset} of {length}"), std::fs::write(file, &bytes[..offset])),
            _ => {
                bytes[offset] ^= 0x10;
                (format!("has a wrong byte at {offset} of {length}"), std::fs::write(file, &bytes))
            }
        };
        outcome.expect("damage the file");
        self.machine(at).disk.sync();
        self.cluster.note(format!("{} {what}", file.display()));
        self.known.damaged.insert(at);
        self.record(at, Fault::Stopped);
    }

    pub(super) fn damage_key(&mut self) {
        let at = self.crash_one_of_three();
        let key = KEYS[self.random.random_range(0..KEYS.len())];
        let file = self.machine(at).data("pki").join(key);
        let bytes = std::fs::read(&file).expect("read a key");
        let outcome = match self.random.random_bool(0.5) {
            true => std::fs::remove_file(&file),
            false => std::fs::write(&file, &bytes[..bytes.len() / 2]),
        };
        outcome.expect("damage the key");
        self.machine(at).disk.sync();
        self.record(at, Fault::LostKey(key));
    }

    /// Undoes what is wrong with a machine's cable or disk, and forgets its fault. Starts nothing.
    pub(super) fn clear(&mut self, at: usize) -> Option<Fault> {
        let fault = self.known.faults.remove(&at)?;
        match fault {
            Fault::CutOff => self.machine(at).reconnect(),
            Fault::FullDisk => self.machine(at).disk.free(),
            Fault::Stopped | Fault::LostKey(_) => return Some(fault),
        }
        self.cluster.note(format!("{}: no longer {fault:?}", self.machine(at).name));
        Some(fault)
    }
}
