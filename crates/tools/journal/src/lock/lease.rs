//! Takes, renews and releases a share of a Lease: one command's lock, listed among the Lease's holders in the format of
//! [`holders`].

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{ApiError, JsonApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;

use super::holders::{self, Holder, POLL_INTERVAL, RENEWAL_INTERVAL, SILENCE_MAX, read};
use super::process::Process;
use crate::api::{Api, SYSTEM};
use crate::extent::Extent;
use crate::wait::Wait;

/// The timeout of each request that releases a lock. A command must not hang at its end because the API is unavailable.
/// Its lock then expires instead.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after its last renewal a lock holder on another machine is removed from a Lease at first sight. Drift
/// cannot make a clock wrong by that much.
const FORGOTTEN_AFTER: SignedDuration = SignedDuration::from_hours(7 * 24);

/// What a command does if another running command has locked one of the applications, namespaces, volumes or paths that
/// it wants to lock.
#[derive(Clone, Copy, PartialEq)]
pub enum IfBusy {
    Wait,
    GiveUp,
}

/// This process's lock on an [`Extent`], recorded in a Lease.
/// The lock is released when this value is dropped, which is safe in async code too.
///
/// The shares of one process never wait for each other, so a command can call the code of another command.
pub struct Share {
    /// The name of the Lease in `kube-system`.
    name: &'static str,
    holder: Holder,
    /// Asks the renewing thread for an immediate renewal. Each request carries the channel for its answer, which is
    /// true if the lock is still held. Closing this channel ends the thread.
    renewals: Option<mpsc::Sender<mpsc::Sender<Result<bool, ApiError>>>>,
    renewer: Option<JoinHandle<()>>,
}

impl Share {
    /// Waits until no other command has locked any part of `extent` in the Lease `name`, and locks it. `command` has
    /// the arguments by which waiting commands name this one. If it is empty, this process's subcommand is used.
    pub fn take(api: &Api, name: &'static str, command: &[String], extent: Extent) -> Result<Share> {
        let share = Share::try_take(api, name, command, extent, IfBusy::Wait)?;
        share.map_err(|holder| anyhow::anyhow!("{holder} has the lock"))
    }

    /// As [`Share::take`], but `if_busy` decides whether to wait. If it gives up, the inner error is the running
    /// command that has locked a part of `extent`.
    pub fn try_take(
        api: &Api,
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

    /// Extends the lock to the entry or step with this ID, so that other commands see that this command runs it.
    /// Waits while another command runs it.
    pub fn add_id(&mut self, api: &Api, id: &str) -> Result<()> {
        if self.holder.extent.id.as_deref() != Some(id) {
            self.verify()?;
            self.holder.extent.id = Some(id.to_owned());
            await_turn(api, self.name, &self.holder.extent, Some(&self.holder), IfBusy::Wait)?;
        }
        Ok(())
    }

    /// Renews the lock now. Fails if the lock is lost, because another command has considered this command dead and
    /// removed it from the Lease.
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

/// The words of this process's command line before the first flag, such as `backup create`. Flags are left out, because
/// their values can be secret.
fn own_subcommand() -> Vec<String> {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    words.take_while(|word| !word.starts_with('-')).collect()
}

/// Starts the thread that renews the holder `id` in the Lease `name`, and that releases the lock once `requests` is
/// closed. The thread has its own runtime and connection, so that neither blocking code nor a copy delays a renewal.
fn spawn_renewer(
    config: kube::Config,
    name: &'static str,
    id: String,
    requests: mpsc::Receiver<mpsc::Sender<Result<bool, ApiError>>>,
) -> Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let connection = {
        let _context = runtime.enter();
        Api::new(config, std::convert::identity)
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

/// Renews the holder `id` in the Lease `name`. Returns false if the Lease no longer lists that holder.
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

/// Removes the lock holders (commands) that `is_chosen` selects from the Lease `name`. If it removes any, it also
/// removes the holders whose process is known to be dead.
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

/// Waits until no other command has locked any part of `extent`, and then adds `own`, the entry for this command's
/// lock, to the holders of the Lease `name`. Without `own`, it only waits. Returns `None` on success. If `if_busy`
/// makes it give up, it returns the running command that is in the way.
pub fn await_turn(
    api: &Api,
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
        let has_removed = observer.remove_dead(&mut holders);
        let blocks = |other: &&Holder| match other.is_this_process() {
            true => if_busy == IfBusy::GiveUp && other.extent.has_same_id(extent),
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

        if if_busy == IfBusy::GiveUp && observer.is_running(other) {
            return Ok(Some(other.clone()));
        }
        // Say nothing during the first polls: most commands that lock a record are done before the next poll.
        if observer.polls(other) > 1 && announced.replace(other.id.clone()).as_ref() != Some(&other.id) {
            terminal::note!("waiting for {} to end", terminal::printable(&other.to_string()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Tells running lock holders from killed ones by watching their renewals over several polls of a Lease. It does not
/// rely on the clocks of different machines to agree.
#[derive(Default)]
struct Observer {
    seen: Vec<ObservedHolder>,
}

/// What a command that waits for a lock has seen of one of the Lease's holders so far.
struct ObservedHolder {
    holder: Holder,
    /// How many polls have followed the poll that first showed the holder.
    polls: u32,
    /// How many polls in a row have shown no renewal by the holder. Polls are counted instead of time, so that a slow
    /// store does not count against the holder.
    silent_polls: u32,
}

impl Observer {
    /// Records one poll of the Lease, and removes the killed commands from `holders`. Returns whether it has removed
    /// any.
    fn remove_dead(&mut self, holders: &mut Vec<Holder>) -> bool {
        let earlier = std::mem::take(&mut self.seen);
        let count = holders.len();

        holders.retain(|holder| {
            let before = earlier.iter().find(|seen| seen.holder.id == holder.id);
            let polls = before.map_or(0, |seen| seen.polls + 1);
            let unchanged = before.filter(|seen| seen.holder.renewed == holder.renewed);
            let silent_polls = unchanged.map_or(0, |seen| seen.silent_polls + 1);
            self.seen.push(ObservedHolder { holder: holder.clone(), polls, silent_polls });

            let is_forgotten = Timestamp::now().duration_since(holder.renewed) > FORGOTTEN_AFTER;
            holder.is_alive().unwrap_or(!is_forgotten && POLL_INTERVAL * silent_polls < SILENCE_MAX)
        });
        holders.len() < count
    }

    fn polls(&self, holder: &Holder) -> u32 {
        self.seen.iter().find(|seen| seen.holder.id == holder.id).map_or(0, |seen| seen.polls)
    }

    /// Whether the holder is known to run: its process is alive on this machine, or a poll has shown a renewal.
    fn is_running(&self, holder: &Holder) -> bool {
        holder.is_alive() == Some(true)
            || self.seen.iter().any(|seen| seen.holder.id == holder.id && seen.silent_polls < seen.polls)
    }
}

/// Stores `holders` in the Lease, and creates the Lease if need be. Returns false if another command has written the
/// Lease since it was read.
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
        let mut observer = Observer::default();

        for _ in 0..30 {
            assert!(!observer.remove_dead(&mut vec![holder.clone()]));
            assert!(!observer.is_running(&holder));
        }

        holder.renewed += RENEWAL_INTERVAL;
        let polls = (0..99).find(|_| observer.remove_dead(&mut vec![holder.clone()]));
        assert_eq!(POLL_INTERVAL * polls.unwrap(), SILENCE_MAX);
    }
}
