//! A client that writes through all servers in turn, and records what they acknowledge. It writes secrets, which are
//! lost with their key too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::{self, Api};
use crate::machine::Machine;
use crate::waiting::{until, until_true};

pub const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);
const WRITES_PER_TURN: u64 = 8;

#[derive(Default)]
struct Record {
    /// The writes that the cluster must have.
    owed: Vec<String>,
    attempts: u64,
    acknowledged: u64,
    revision: u64,
    /// Writes whose revision was not above all earlier ones.
    repeats: Vec<String>,
    /// The last error of each server.
    errors: BTreeMap<usize, String>,
}

pub struct Writer {
    record: Arc<Mutex<Record>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// `pause` between two writes bounds the load.
    pub fn start(servers: &[Machine], pause: Duration) -> Writer {
        let (record, stop) = (Arc::new(Mutex::new(Record::default())), Arc::new(AtomicBool::new(false)));
        let (api, count) = (Api::new(servers, ANSWERED_WITHIN), servers.len());
        let (shared, stopped) = (record.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            let mut at = 0;
            for attempt in (1u64..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let name = format!("write-{attempt}");
                let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
                    "data": {"name": BASE64_STANDARD.encode(&name)}});
                let answer = api.call(at, "POST", SECRETS, Some(&secret));
                let moves_on = answer.is_err() || attempt.is_multiple_of(WRITES_PER_TURN);
                shared.lock().note(at, name, answer);
                at = (at + usize::from(moves_on)) % count;
                std::thread::sleep(pause);
            }
        });
        Writer { record, stop, thread: Some(thread) }
    }

    /// Waits for the acknowledgement of a write that begins after this call.
    pub fn await_write(&self) {
        let before = self.acknowledged();
        until("a write", || {
            let record = self.record.lock();
            if record.acknowledged >= before + 2 { Ok(()) } else { Err(format!("{:#?}", record.errors)) }
        });
    }

    pub fn acknowledged(&self) -> u64 {
        self.record.lock().acknowledged
    }

    pub fn owed(&self) -> Vec<String> {
        self.record.lock().owed.clone()
    }

    /// Gives up all other writes. No server may run.
    pub fn go_back_to(&self, owed: Vec<String>) {
        let before = self.record.lock().attempts;
        until_true("the end of the last write", || self.record.lock().attempts > before);
        self.record.lock().owed = owed;
    }

    pub fn assert_revisions_rose(&self) {
        let repeats = self.record.lock().repeats.clone();
        assert!(repeats.is_empty(), "revisions went back: {repeats:?}");
    }
}

impl Record {
    fn note(&mut self, at: usize, name: String, answer: Result<Value, String>) {
        self.attempts += 1;
        match answer {
            Ok(secret) => {
                let version = secret["metadata"]["resourceVersion"].as_str().unwrap_or_default();
                let revision = version.parse::<u64>().unwrap_or_default();
                if revision <= self.revision {
                    self.repeats.push(format!("{name} at {revision} after {}", self.revision));
                }
                self.revision = self.revision.max(revision);
                self.acknowledged += 1;
                self.owed.push(name);
            }
            Err(why) => drop(self.errors.insert(at, why)),
        }
    }
}

/// The `owed` writes that a list of secrets lacks, or has with other data.
pub fn lost<'a>(owed: &'a [String], list: &Value) -> Vec<&'a String> {
    let data: BTreeMap<&str, Option<&str>> =
        api::items(list).iter().map(|secret| (api::name(secret), secret["data"]["name"].as_str())).collect();
    let is_there =
        |name: &str| data.get(name).copied().flatten() == Some(BASE64_STANDARD.encode(name).as_str());
    owed.iter().filter(|name| !is_there(name)).collect()
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
