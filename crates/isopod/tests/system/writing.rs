//! A background writer that runs while the cluster is disrupted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::cluster::TIMEOUT;

/// The minimum time that writes continue after the disruption; they stop once latency is normal again.
const AFTERWARDS: Duration = Duration::from_secs(2);
/// The latency of an undisturbed write.
const PROMPT: Duration = Duration::from_millis(300);

/// What a client that knows all servers wrote.
#[derive(Default)]
pub struct Written {
    pub names: Vec<String>,
    /// The longest time between two writes.
    pub longest: Duration,
}

impl Written {
    pub fn assert_among(&self, there: impl Fn(&str) -> bool) {
        let lost: Vec<&String> = self.names.iter().filter(|name| !there(name)).collect();
        assert!(lost.is_empty(), "{} of {} writes are lost: {lost:?}", lost.len(), self.names.len());
    }
}

/// Writes through whichever of `servers` answers while `during` runs. `write` gets a server's number and a name, and returns whether
/// the name is written.
pub fn write_while(
    servers: usize,
    begin: &str,
    write: impl Fn(usize, &str) -> bool + Sync,
    during: impl FnOnce(),
) -> Written {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut written, mut last, mut server) = (Written::default(), Instant::now(), 0);
            let mut ended: Option<Instant> = None;
            // The effect of killing a server appears with a delay.
            while ended.is_none_or(|at| at.elapsed() < AFTERWARDS) || last.elapsed() > PROMPT {
                if ended.is_none() && done.load(Ordering::Relaxed) {
                    ended = Some(Instant::now());
                }
                assert!(last.elapsed() < TIMEOUT, "no server takes writes");
                let name = format!("{begin}-{}", written.names.len());
                if write(server, &name) {
                    written.longest = written.longest.max(last.elapsed());
                    written.names.push(name);
                    last = Instant::now();
                } else {
                    server = (server + 1) % servers;
                }
            }
            written
        });
        // The writer must stop even if this panics.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(during));
        done.store(true, Ordering::Relaxed);
        let written = writer.join().expect("the writer");
        if let Err(why) = outcome {
            std::panic::resume_unwind(why);
        }
        written
    })
}
