//! Takes, renews and releases a share of a Lease, in the format of [`application::holders`].

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use application::holders::{self, Extent, Holder, POLL_INTERVAL, Process, RENEWAL_INTERVAL, SILENCE_MAX};
use client::{ApiError, JsonApi};
use jiff::{SignedDuration, Timestamp};
pub use k8s_openapi::api::coordination::v1::Lease;

use crate::connection::Connection;
use crate::records::SYSTEM;
use crate::wait::Wait;

/// A command must not hang at its end because the API is unavailable. Its share then expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Any writer of a Lease removes a holder that was last renewed this long ago. No clock is that wrong by drift.
const FORGOTTEN_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);

/// What a command does if a running command has locked a part of the extent that it wants.
#[derive(Clone, Copy, PartialEq)]
pub enum IfBusy {
    Wait,
    GiveUp,
    /// Waits, unless the other command is of version 0.6.0.
    WaitForThisRelease,
}

/// This process's lock on an [`Extent`]. It is released when it is dropped, which is safe in async code too.
///
/// The shares of one process never wait for each other, so a command can call the code of another command.
pub struct Share {
    name: &'static str,
    holder: Holder,
    /// Asks the thread for an immediate renewal. Closing the channel ends the thread.
    renewals: Option<mpsc::Sender<mpsc::Sender<Result<bool, ApiError>>>>,
    renewer: Option<JoinHandle<()>>,
}

impl Share {
    /// Waits until no other command has locked any part of `extent` in the Lease `name`, and locks it.
    pub fn take(api: &Connection, name: &'static str, command: &[String], extent: Extent) -> Result<Share> {
        let share = Share::try_take(api, name, command, extent, IfBusy::Wait)?;
        share.map_err(|holder| anyhow::anyhow!("{holder} has the lock"))
    }

    /// As [`Share::take`]. The inner error is the running command that it has given up on.
    pub fn try_take(
        api: &Connection,
        name: &'static str,
        command: &[String],
        extent: Extent,
        if_busy: IfBusy,
    ) -> Result<Result<Share, Box<Holder>>> {
        static TAKEN: AtomicU32 = AtomicU32::new(0);
        let number = TAKEN.fetch_add(1, Ordering::Relaxed);
        let holder = Holder {
            id: format!("{}-{}-{number}", std::process::id(), Timestamp::now().as_nanosecond()),
            command: if command.is_empty() { own_subcommand() } else { command.to_vec() },
            process: Some(Process::current()),
            extent,
            ..Holder::default()
        };
        if let Some(other) = await_turn(api, name, &holder.extent, Some(&holder), if_busy)? {
            return Ok(Err(Box::new(other)));
        }

        let (renewals, requests) = mpsc::channel();
        let renewer = spawn_renewer(api.config.clone(), name, holder.id.clone(), requests)?;
        Ok(Ok(Share { name, holder, renewals: Some(renewals), renewer: Some(renewer) }))
    }

    /// Records that this command runs the job with this ID. Waits if another command does.
    pub fn add_job(&mut self, api: &Connection, id: &str) -> Result<()> {
        if self.holder.extent.job.as_deref() != Some(id) {
            self.verify()?;
            self.holder.extent.job = Some(id.to_owned());
            await_turn(api, self.name, &self.holder.extent, Some(&self.holder), IfBusy::Wait)?;
        }
        Ok(())
    }

    /// Renews the share, and fails if another command has taken this one for dead.
    pub fn verify(&self) -> Result<()> {
        let (answer, answered) = mpsc::channel();
        if let Some(renewals) = &self.renewals {
            let _ = renewals.send(answer);
        }

        let name = self.name;
        let is_held = answered.recv()?.with_context(|| format!("renew the Lease kube-system/{name}"))?;
        ensure!(is_held, "lost the Lease kube-system/{name}; repeat the command");
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.renewals.take();
        if let Some(renewer) = self.renewer.take() {
            let _ = renewer.join();
        }
    }
}

/// Such as `backup create`. Flags are left out, because their values can be secret.
fn own_subcommand() -> Vec<String> {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    words.take_while(|word| !word.starts_with('-')).collect()
}

/// The thread has its own runtime and connection, so that neither blocking code nor a copy delays a renewal.
fn spawn_renewer(
    config: kube::Config,
    name: &'static str,
    id: String,
    requests: mpsc::Receiver<mpsc::Sender<Result<bool, ApiError>>>,
) -> Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let connection = {
        let _context = runtime.enter();
        Connection::new(config)
    };

    let renew = move || {
        let Ok(api) = connection else { return };
        loop {
            let answer = match requests.recv_timeout(RENEWAL_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => break,
                request => request.ok(),
            };
            // A periodic renewal that hangs on a dead connection must leave time for the next one.
            let api = if answer.is_some() { (*api).clone() } else { api.with_timeout(SILENCE_MAX / 2) };
            let outcome = runtime.block_on(renew(&api, name, &id));
            if let Some(answer) = answer {
                let _ = answer.send(outcome);
            }
        }
        let _ = runtime.block_on(release(&api, name, |holder| holder.id == id));
    };
    Ok(std::thread::Builder::new().name("lease".into()).spawn(renew)?)
}

/// Returns false if the Lease no longer lists the holder.
async fn renew(api: &JsonApi, name: &str, id: &str) -> Result<bool, ApiError> {
    loop {
        let (lease, mut holders) = read(api, name).await?;
        let Some(own) = holders.iter_mut().find(|holder| holder.id == id) else { return Ok(false) };
        own.renewed = Timestamp::now();
        if write(api, name, lease, &holders).await? {
            return Ok(true);
        }
    }
}

/// As [`remove`], but gives up soon if the API is unavailable.
pub async fn release(api: &JsonApi, name: &str, is_chosen: impl Fn(&Holder) -> bool) -> Result<(), ApiError> {
    remove(&api.with_timeout(RELEASE_TIMEOUT), name, is_chosen).await
}

/// Removes the chosen holders from a Lease.
pub async fn remove(api: &JsonApi, name: &str, is_chosen: impl Fn(&Holder) -> bool) -> Result<(), ApiError> {
    loop {
        let (lease, mut holders) = read(api, name).await?;
        if !holders.iter().any(&is_chosen) {
            return Ok(());
        }

        holders.retain(|holder| !is_chosen(holder) && holder.is_alive() != Some(false));
        if write(api, name, lease, &holders).await? {
            return Ok(());
        }
    }
}

/// Waits until no other command has locked any part of `extent`, and then adds `own` to the holders. Returns the
/// running command that it has given up on, if any.
pub fn await_turn(
    api: &Connection,
    name: &str,
    extent: &Extent,
    own: Option<&Holder>,
    if_busy: IfBusy,
) -> Result<Option<Holder>> {
    let failed = || format!("cannot take the Lease kube-system/{name}");
    let mut observer = Observer::default();
    let mut announced = None;

    loop {
        let (lease, mut holders) = read(api, name).wait().with_context(failed)?;
        let has_removed = observer.remove_dead(&mut holders, &lease);
        let blocks = |other: &&Holder| match other.is_this_process() {
            true => if_busy == IfBusy::GiveUp && other.extent.is_same_job(extent),
            false => other.extent.overlaps(extent),
        };

        let Some(other) = holders.iter().find(blocks) else {
            if let Some(own) = own {
                let now = Timestamp::now();
                let earlier = holders.extract_if(.., |holder| holder.id == own.id).next();
                holders.push(Holder {
                    since: earlier.map_or(now, |own| own.since),
                    renewed: now,
                    ..own.clone()
                });
            }
            let is_unchanged = own.is_none() && !has_removed;
            if is_unchanged || write(api, name, lease, &holders).wait().with_context(failed)? {
                return Ok(None);
            }
            continue;
        };

        let gives_up =
            if_busy == IfBusy::GiveUp || if_busy == IfBusy::WaitForThisRelease && other.process.is_none();
        if gives_up && observer.is_running(other) {
            return Ok(Some(other.clone()));
        }
        // Most holders of a record are done before the next look.
        if observer.polls(other) > 1 && announced.replace(other.id.clone()).as_ref() != Some(&other.id) {
            terminal::note!("waiting for {} to end", terminal::printable(&other.to_string()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Tells running holders from killed ones by watching their renewals. It compares no clocks of different machines.
#[derive(Default)]
struct Observer {
    seen: Vec<Seen>,
}

struct Seen {
    holder: Holder,
    polls: u32,
    /// How many polls have shown no renewal. Time that the store takes to answer does not count against the holder.
    silent_polls: u32,
}

impl Observer {
    /// Takes note of one poll. Returns whether it has removed any of the `holders`.
    fn remove_dead(&mut self, holders: &mut Vec<Holder>, lease: &Lease) -> bool {
        let earlier = std::mem::take(&mut self.seen);
        let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds).unwrap_or(0);
        let silence_max = Duration::from_secs(seconds.max(0).unsigned_abs().into());
        let count = holders.len();

        holders.retain(|holder| {
            let before = earlier.iter().find(|seen| seen.holder.id == holder.id);
            let polls = before.map_or(0, |seen| seen.polls + 1);
            let unchanged = before.filter(|seen| seen.holder.renewed == holder.renewed);
            let silent_polls = unchanged.map_or(0, |seen| seen.silent_polls + 1);
            self.seen.push(Seen { holder: holder.clone(), polls, silent_polls });

            let is_forgotten = Timestamp::now().duration_since(holder.renewed) > FORGOTTEN_AFTER;
            holder.is_alive().unwrap_or(!is_forgotten && POLL_INTERVAL * silent_polls < silence_max)
        });
        holders.len() < count
    }

    fn polls(&self, holder: &Holder) -> u32 {
        self.seen.iter().find(|seen| seen.holder.id == holder.id).map_or(0, |seen| seen.polls)
    }

    /// Whether the holder has shown that it runs.
    fn is_running(&self, holder: &Holder) -> bool {
        holder.is_alive() == Some(true)
            || self.seen.iter().any(|seen| seen.holder.id == holder.id && seen.silent_polls < seen.polls)
    }
}

/// A Lease and its holders. One that does not exist is empty.
pub async fn read(api: &JsonApi, name: &str) -> Result<(Lease, Vec<Holder>), ApiError> {
    let lease: Lease = api.find_object(SYSTEM, name).await?.unwrap_or_default();
    let holders = holders::stored_in(&lease);
    Ok((lease, holders))
}

/// Returns false if another command has written the Lease since it was read.
async fn write(api: &JsonApi, name: &str, mut lease: Lease, holders: &[Holder]) -> Result<bool, ApiError> {
    holders::store_in(&mut lease, holders, Timestamp::now());
    let collection = client::Resource::of::<Lease>().path(SYSTEM);
    let exists = lease.metadata.name.replace(name.to_owned()).is_some();

    let object = serde_json::json!(lease);
    let written = match exists {
        true => api.put(&format!("{collection}/{name}"), &object).await,
        false => api.post(&collection, &object).await,
    };
    match written {
        Err(error) if error.code() == Some(409) => Ok(false),
        written => written.map(|_| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_on_another_machine_is_removed_only_after_a_silence() {
        let mut holder = Holder { id: "other".into(), renewed: Timestamp::now(), ..Holder::default() };
        let mut lease = Lease::default();
        holders::store_in(&mut lease, std::slice::from_ref(&holder), holder.renewed);
        let mut observer = Observer::default();

        for _ in 0..30 {
            assert!(!observer.remove_dead(&mut vec![holder.clone()], &lease));
            assert!(!observer.is_running(&holder));
        }

        holder.renewed += RENEWAL_INTERVAL;
        let polls = (0..99).find(|_| observer.remove_dead(&mut vec![holder.clone()], &lease));
        assert_eq!(POLL_INTERVAL * polls.unwrap(), SILENCE_MAX);
    }
}
