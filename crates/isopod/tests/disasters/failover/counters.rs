//! Clients of two single replicas that count their requests, one in memory and one in an `emptyDir`. The answers show
//! whether two copies of a replica have shared its clients, and whether an acknowledged request was forgotten.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::visitors::PATIENCE;
use crate::owner::door::Door;
use crate::owner::wire;
use crate::waiting::until_true;

pub const IN_MEMORY: &str = "memory-counter";
pub const ON_DISK: &str = "disk-counter";
const IN_MEMORY_PORT: u16 = 30081;
const ON_DISK_PORT: u16 = 30082;
const PAUSE_BETWEEN_REQUESTS: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Answer {
    pod: String,
    count: u64,
}

/// Asks one counter until it is dropped. It makes one request at a time, so that the answers have an order.
struct Client {
    app: &'static str,
    answers: Arc<Mutex<Vec<Answer>>>,
}

impl Client {
    fn start(app: &'static str, door: &Door, port: u16) -> Client {
        let answers = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&answers);
        let host = door.address.clone();

        std::thread::spawn(move || {
            loop {
                let address = format!("{}:{port}", host.lock());
                let answer = ask(&address);
                let Some(()) = weak.upgrade().map(|answers| answers.lock().extend(answer)) else { return };
                std::thread::sleep(PAUSE_BETWEEN_REQUESTS);
            }
        });
        Client { app, answers }
    }

    fn await_answer(&self) {
        let before = self.answers.lock().len();
        until_true(&format!("an answer of {}", self.app), || self.answers.lock().len() > before);
    }

    fn has_never_moved_back(&self) -> Result<(), String> {
        let mut pods: Vec<String> = self.answers.lock().iter().map(|answer| answer.pod.clone()).collect();
        pods.dedup();

        if pods.iter().collect::<BTreeSet<_>>().len() < pods.len() {
            return Err(format!("the pods of {} answered in turn: {pods:?}", self.app));
        }
        Ok(())
    }

    fn has_forgotten_nothing(&self) -> Result<(), String> {
        let answers = self.answers.lock();
        match answers.windows(2).find(|pair| pair[1].count <= pair[0].count) {
            Some(pair) => Err(format!("{} forgot acknowledged requests: {pair:?}", self.app)),
            None => Ok(()),
        }
    }
}

fn ask(address: &str) -> Result<Answer> {
    let stream = TcpStream::connect_timeout(&address.parse()?, PATIENCE)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let body = wire::get_over(stream, address, "/cgi-bin/count")?;

    let (pod, count) = body.split_once(' ').context("the answer has no count")?;
    Ok(Answer { pod: pod.to_owned(), count: count.parse()? })
}

pub struct Counters {
    in_memory: Client,
    on_disk: Client,
}

impl Counters {
    /// Returns when both have answered through the node ports of `door`.
    pub fn start(door: &Door) -> Counters {
        let counters = Counters {
            in_memory: Client::start(IN_MEMORY, door, IN_MEMORY_PORT),
            on_disk: Client::start(ON_DISK, door, ON_DISK_PORT),
        };
        counters.await_answers();
        counters
    }

    fn await_answers(&self) {
        self.in_memory.await_answer();
        self.on_disk.await_answer();
    }

    /// Judges all answers, up to the next ones. `must_keep_files` is false if Kubernetes itself may have deleted the pod
    /// with the `emptyDir`.
    pub fn complaints(&self, must_keep_files: bool) -> Vec<String> {
        self.await_answers();

        let mut verdicts = vec![self.in_memory.has_never_moved_back(), self.on_disk.has_never_moved_back()];
        if must_keep_files {
            verdicts.push(self.on_disk.has_forgotten_nothing());
        }
        verdicts.into_iter().filter_map(Result::err).collect()
    }
}
