//! Keeps backups, restores, moves and deletions from harming each other.
//!
//! A command that needs several locks waits for them in this order: [`TransferLock`], that of the repository, [`Lock`].

mod lease;

use std::fs::File;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use ring::hmac;
use serde_json::json;

pub use self::lease::Lease;
use self::lease::{Record, SERVER_DURATION};
use crate::connection::Connection;
use crate::records::SYSTEM;
use crate::server::LocalServer;
use crate::wait::Wait;

const CHANGES: &str = "isopod-backup";
const TRANSFERS: &str = "isopod-backup-transfers";
/// The repetition of an interrupted undo waits this long, and so do its pods.
const CLIENT_DURATION: Duration = Duration::from_secs(20);

/// Lets one command at a time change a cluster's volumes, the status of its backups, or which backups exist.
pub struct Lock {
    lease: OnceLock<Lease>,
    _file: File,
    api: Connection,
    holder: String,
    /// How often the Lease had been taken at [`Lock::reserve`].
    turns_before: i32,
    /// Signs the journal, which only the holder of the lock reads and writes.
    pub journal_key: hmac::Key,
}

impl Lock {
    pub fn take(api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        let lock = Lock::on_this_server(api, server)?;
        let lease = lock.take_lease()?;
        Ok(Lock { lease: lease.into(), ..lock })
    }

    /// For a command that first plans and asks. A running backup notices nothing before the first [`Lock::check`].
    pub fn reserve(api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        let mut lock = Lock::on_this_server(api, server)?;
        let lease = lease::find(api, CHANGES)?;
        lock.turns_before = turns(lease.as_ref());

        // No plan can be made in the middle of another command's changes.
        if lease.as_ref().is_some_and(is_held) {
            lock.lease = lock.take_lease()?.into();
        }
        Ok(lock)
    }

    fn on_this_server(api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        let file = lease::lock_file(api, server, "lock")?;
        let secret =
            std::fs::read(server.data_dir.join("pki/ca.key")).context("read the key of the cluster's CA")?;

        Ok(Lock {
            lease: OnceLock::new(),
            _file: file,
            api: api.clone(),
            holder: server.node_name.to_owned(),
            turns_before: 0,
            journal_key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
        })
    }

    fn take_lease(&self) -> Result<Lease> {
        Lease::take(&self.api, CHANGES, &self.holder, SERVER_DURATION)
    }

    /// False while it is only reserved.
    pub fn is_taken(&self) -> bool {
        self.lease.get().is_some()
    }

    /// Every backup's snapshot has the Leases that the backup itself held.
    pub fn remove_restored(api: &Connection) -> Result<()> {
        for name in [CHANGES, TRANSFERS] {
            api.delete_named::<Record>(SYSTEM, name).wait()?;
        }
        Ok(())
    }

    /// Must precede changes. It takes a reserved lock, and fails if the plan may be outdated.
    pub fn check(&self) -> Result<()> {
        if let Some(lease) = self.lease.get() {
            return lease.check();
        }

        let lease = self.take_lease()?;
        ensure!(
            turns(lease::find(&self.api, CHANGES)?.as_ref()) == self.turns_before + 1,
            "nothing was changed, because another backup, restore or move has run meanwhile. Repeat the command"
        );
        self.lease.get_or_init(|| lease).check()
    }

    /// Releases the lock in a way that shows later whether another command, of any release, has taken it.
    pub fn lend(mut self, api: &Connection) -> Result<Loan> {
        let held: Record = api.get_object(SYSTEM, CHANGES).wait()?;
        self.check()?;
        self.lease.take();

        // If the release has failed, the next command on this server takes the Lease without leaving a trace.
        let is_released = is_unused_since(&held, lease::find(api, CHANGES)?.as_ref());
        Ok(Loan::Offered(is_released.then(|| Box::new(held))))
    }
}

/// What a backup has of the [`Lock`] while it uploads or prunes.
pub enum Loan {
    /// Has the Lease as it was before, unless another command may have taken it at once.
    Offered(Option<Box<Record>>),
    Refused(Box<Lock>),
}

impl Loan {
    /// Fails with [`Overtaken`] if another command has had the lock, and so may have changed volumes.
    pub fn check_unused(&self, api: &Connection) -> Result<()> {
        let held = match self {
            Loan::Offered(held) => held.as_ref(),
            Loan::Refused(lock) => return lock.check(),
        };

        let now = lease::find(api, CHANGES)?;
        ensure!(held.is_some_and(|held| is_unused_since(held, now.as_ref())), Overtaken);
        Ok(())
    }

    /// Waits for the command that has the lock, if one does.
    pub fn end(self, api: &Connection, server: LocalServer<'_>) -> Result<Lock> {
        match self {
            Loan::Offered(_) => Lock::take(api, server),
            Loan::Refused(lock) => Ok(*lock),
        }
    }
}

/// Excludes the holders of the [`Lock`], for a command that can run on any machine. `None` if the user lacks the right.
pub fn take_as_client(api: &Connection) -> Result<Option<Lease>> {
    for verb in ["get", "create", "update"] {
        let name = if verb == "create" { "" } else { CHANGES };
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": {"verb": verb, "group": "coordination.k8s.io", "resource": "leases",
                "namespace": "kube-system", "name": name}}});
        let answer = api.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).wait()?;
        if !client::view::<SelfSubjectAccessReview>(&answer)?.status.is_some_and(|status| status.allowed) {
            terminal::note!(
                "warning: you may not {verb} the Lease kube-system/{CHANGES}, so a backup can run meanwhile, and save \
                 some volumes before their change and others after it"
            );
            return Ok(None);
        }
    }

    let holder = format!("undo-{}-{}", std::process::id(), jiff::Timestamp::now().as_nanosecond());
    Lease::take(api, CHANGES, &holder, CLIENT_DURATION).map(Some)
}

fn is_held(lease: &Record) -> bool {
    lease
        .spec
        .as_ref()
        .and_then(|spec| spec.holder_identity.as_ref())
        .is_some_and(|holder| !holder.is_empty())
}

/// How often a Lease has been taken. Its creation counts as no transition.
fn turns(lease: Option<&Record>) -> i32 {
    lease.map_or(0, |lease| lease.spec.as_ref().and_then(|spec| spec.lease_transitions).unwrap_or(0) + 1)
}

fn is_unused_since(held: &Record, now: Option<&Record>) -> bool {
    now.is_some_and(|now| !is_held(now) && now.metadata.uid == held.metadata.uid)
        && turns(now) == turns(Some(held))
}

/// The error of [`Loan::check_unused`].
#[derive(Debug)]
pub struct Overtaken;

impl std::fmt::Display for Overtaken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a restore or another command may have changed volumes during the backup")
    }
}

/// Lets one backup, move or deletion of backups run at a time in a cluster. Restores do without it.
pub struct TransferLock {
    lease: Lease,
    _file: File,
}

impl TransferLock {
    pub fn take(api: &Connection, server: LocalServer<'_>) -> Result<TransferLock> {
        let file = lease::lock_file(api, server, "transfers.lock")?;
        Ok(TransferLock {
            lease: Lease::take(api, TRANSFERS, server.node_name, SERVER_DURATION)?,
            _file: file,
        })
    }

    /// Whether a command seems to have it. One that was killed stays in the Lease, but does not renew it.
    pub fn is_in_use(api: &Connection) -> bool {
        let Ok(Some(lease)) = lease::find(api, TRANSFERS) else { return false };
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        is_held(&lease) && renewed.is_some_and(|renewed| renewed.0 > jiff::Timestamp::now() - SERVER_DURATION)
    }

    pub fn check(&self) -> Result<()> {
        self.lease.check()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_restore_is_noticed_while_it_runs_and_after_it_has_ended() {
        let lease = |uid: &str, holder: &str, transitions: u32| -> Record {
            typed(
                json!({"metadata": {"uid": uid}, "spec": {"holderIdentity": holder, "leaseTransitions": transitions}}),
            )
        };
        let held = lease("1", "a", 4);

        assert!(is_unused_since(&held, Some(&lease("1", "", 4))) && !is_unused_since(&held, None));
        for now in [held.clone(), lease("1", "b", 5), lease("1", "", 5), lease("2", "", 4)] {
            assert!(!is_unused_since(&held, Some(&now)), "{now:?}");
        }
    }

    #[test]
    fn creating_the_lease_counts_as_one_turn_like_taking_it_over() {
        let leases = [Value::Null, json!({"spec": {}}), json!({"spec": {"leaseTransitions": 1}})];
        assert_eq!(leases.map(|lease| turns(typed::<Option<Record>>(lease).as_ref())), [0, 1, 2]);
    }
}
