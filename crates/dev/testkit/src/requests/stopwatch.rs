//! Measures the CPU time that work costs the control plane, including what its controllers do afterwards.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

/// Work is repeated until it has taken this much CPU time, so that it pays its share of a garbage collector's.
const ENOUGH: Duration = Duration::from_millis(300);
const TURNS_MIN: usize = 3;
const TURNS_MAX: usize = 100;
/// The control plane is at rest when it takes a tenth of a core for this long.
const REST: Duration = Duration::from_millis(150);
const REST_WAIT_MAX: Duration = Duration::from_secs(30);

pub struct Stopwatch {
    pub pids: Vec<u32>,
    /// Parts of the names of the work to repeat; empty for all.
    pub only: Vec<String>,
}

/// The CPU time of each thread, since the kernel shows that of a whole process only in hundredths of a second.
struct Reading {
    threads: HashMap<PathBuf, Duration>,
    /// Of the commands that this process has run.
    commands: Duration,
}

impl Stopwatch {
    /// Prints the cost of one turn of `work`, which gets the number of its turn. A first turn is not counted.
    pub async fn each(&self, name: &str, size: usize, work: impl AsyncFn(usize) -> Result<()>) -> Result<()> {
        work(0).await.with_context(|| name.to_owned())?;
        if !self.only.is_empty() && !self.only.iter().any(|text| name.contains(text)) {
            return Ok(());
        }
        self.rest().await?;

        let before = self.read()?;
        let mut turns = 0;
        while turns < TURNS_MIN || turns < TURNS_MAX && self.since(&before)? < ENOUGH {
            turns += 1;
            work(turns).await.with_context(|| name.to_owned())?;
        }

        self.rest().await?;
        print(name, size, self.since(&before)?.div_f64(turns as f64));
        Ok(())
    }

    /// Prints the cost of work that cannot be repeated.
    pub async fn once(&self, name: &str, size: usize, work: impl Future<Output = Result<()>>) -> Result<()> {
        self.rest().await?;
        let before = self.read()?;
        work.await.with_context(|| name.to_owned())?;

        self.rest().await?;
        print(name, size, self.since(&before)?);
        Ok(())
    }

    async fn rest(&self) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < REST_WAIT_MAX {
            let before = self.read()?;
            tokio::time::sleep(REST).await;
            if self.since(&before)? < REST / 10 {
                break;
            }
        }
        Ok(())
    }

    fn read(&self) -> Result<Reading> {
        let mut threads = HashMap::new();
        for pid in &self.pids {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task")).context("the server has ended")? {
                let path = thread?.path().join("schedstat");
                // The thread may have ended since.
                let Ok(text) = std::fs::read_to_string(&path) else { continue };
                threads
                    .insert(path, Duration::from_nanos(text.split(' ').next().unwrap_or_default().parse()?));
            }
        }

        let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
        Ok(Reading { threads, commands: Duration::from_micros(microseconds.unsigned_abs()) })
    }

    fn since(&self, before: &Reading) -> Result<Duration> {
        let now = self.read()?;
        let earlier = |thread| before.threads.get(thread).copied().unwrap_or_default();
        let of_server: Duration =
            now.threads.iter().map(|(thread, time)| time.saturating_sub(earlier(thread))).sum();
        Ok(of_server + (now.commands - before.commands))
    }
}

fn print(name: &str, size: usize, cost: Duration) {
    println!("{name}\t{size}\t{:.3}", cost.as_secs_f64() * 1000.0);
}
