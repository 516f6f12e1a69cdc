//! The commands that hold a lock, and the part of the cluster that each has locked.
//!
//! All holders of a lock share one Lease in `kube-system`, and an annotation of the Lease lists them. So one atomic
//! write both checks for a conflict and takes the lock.

use std::fmt;
use std::time::Duration;

use client::{ApiError, JsonApi};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use serde::{Deserialize, Serialize};
use terminal::{CommandLine, command};
use tokio::time::{Instant, sleep};

use super::process::Process;
use crate::api::SYSTEM;
use crate::extent::Extent;
use crate::scope::Scope;

/// The name of the Lease in `kube-system` that is the lock of all commands that change volumes, applications or
/// backups.
pub const CHANGES: &str = "isopod-backup";
/// How often the holder of a lock renews its entry in the Lease, to show that it is alive.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a command on another machine may go without renewing its entry in the Lease before it loses its lock. A
/// shorter time would let a killed command be repeated sooner, but a slow store could then cost a running command its
/// lock.
pub const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How often a command reads a lock's Lease while it waits for the holder to renew or release the lock.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a command on another machine may go without renewing its lock before status reports treat it as ended. This
/// is shorter than [`SILENCE_MAX`], because a report, unlike a lock, may be wrong for a moment.
const REPORTED_SILENCE_MAX: Duration = Duration::from_secs(10);
/// The value of the Lease's `holderIdentity` while its annotation lists at least one holder.
const SHARED_IDENTITY: &str = "isopod-commands";
/// The annotation of the Lease that lists its holders, as JSON.
const ANNOTATION: &str = "isopod.io/holders";

/// A command that holds a lock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Holder {
    /// An ID that is unique among the holders of the lock. One process can be several holders.
    pub id: String,
    /// The arguments of the holder's `isopod` command line.
    pub command: Vec<String>,
    /// The process that runs the command. `None` if the Lease's list of holders cannot be read.
    pub process: Option<Process>,
    pub since: Timestamp,
    pub renewed: Timestamp,
    pub extent: Extent,
}

impl Holder {
    pub fn is_this_process(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_current)
    }

    /// Whether the holder's process is still running. `None` if this machine cannot tell.
    pub fn is_alive(&self) -> Option<bool> {
        self.process.as_ref()?.is_alive()
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.process {
            Some(Process { machine, id, .. }) => {
                let line = command!("isopod", ..CommandLine::arguments(&self.command));
                write!(f, "\"{line}\" on {machine} (process {id}")?
            }
            None => write!(f, "an unknown command ({}", self.id)?,
        }
        write!(f, ", since {})", self.since.strftime("%F %T UTC"))
    }
}

/// Returns the commands that hold this Lease. If the Lease is held but does not say by which commands, its
/// holder counts as having locked the whole cluster.
pub fn stored_in(lease: &Lease) -> Vec<Holder> {
    let spec = lease.spec.clone().unwrap_or_default();
    let identity = spec.holder_identity.unwrap_or_default();
    if identity.is_empty() {
        return Vec::new();
    }

    let listed = lease.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
    let listed = listed.filter(|_| identity == SHARED_IDENTITY);
    listed.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_else(|| {
        vec![Holder {
            id: identity,
            since: spec.acquire_time.map(|time| time.0).unwrap_or_default(),
            renewed: spec.renew_time.map(|time| time.0).unwrap_or_default(),
            extent: Extent::cluster(),
            ..Holder::default()
        }]
    })
}

/// Writes `holders` into the Lease, in place of its present holders. Taking a free Lease increments `leaseTransitions`,
/// by which a running backup notices that a restore has come in between.
pub fn store_in(lease: &mut Lease, holders: &[Holder], now: Timestamp) {
    let is_new = lease.spec.is_none();
    let spec = lease.spec.get_or_insert_default();
    let annotations = lease.metadata.annotations.get_or_insert_default();

    if holders.is_empty() {
        spec.holder_identity = Some(String::new());
        annotations.remove(ANNOTATION);
        return;
    }

    if spec.holder_identity.as_deref() != Some(SHARED_IDENTITY) {
        let transitions = spec.lease_transitions.unwrap_or(0).saturating_add(1);
        spec.lease_transitions = Some(if is_new { 0 } else { transitions });
        spec.holder_identity = Some(SHARED_IDENTITY.into());
        spec.acquire_time = Some(MicroTime(now));
    }

    spec.renew_time = Some(MicroTime(now));
    spec.lease_duration_seconds = Some(SILENCE_MAX.as_secs() as i32);
    annotations.insert(ANNOTATION.into(), serde_json::json!(holders).to_string());
}

/// Reads the Lease `name` and its holders. A Lease that does not exist is returned as an empty Lease without holders.
pub(super) async fn read(api: &JsonApi, name: &str) -> Result<(Lease, Vec<Holder>), ApiError> {
    let lease: Lease = api.find_object(SYSTEM, name).await?.unwrap_or_default();
    let holders = stored_in(&lease);
    Ok((lease, holders))
}

/// Returns the scopes that other running processes have locked for their entries. Empty if the user cannot read the
/// Lease.
pub async fn scopes_of_others(api: &JsonApi) -> Vec<Scope> {
    let (_, mut holders) = read(api, CHANGES).await.unwrap_or_default();
    holders.retain(|holder| {
        let is_recent = holder.renewed > Timestamp::now() - REPORTED_SILENCE_MAX;
        holder.extent.id.is_some() && !holder.is_this_process() && holder.is_alive().unwrap_or(is_recent)
    });
    holders.into_iter().flat_map(|holder| holder.extent.scopes).collect()
}

/// Whether a command is running the entry with this ID. This can take some seconds if the command is on another
/// machine.
pub async fn is_running(api: &JsonApi, entry: &str) -> Result<bool, ApiError> {
    is_locked(api, |extent| extent.id.as_deref() == Some(entry)).await
}

/// Whether a running command has locked an extent that `is_chosen` accepts. A killed command stays in the Lease, so for
/// a holder on another machine this function waits for a renewal. False if the user may not read the Lease.
pub async fn is_locked(api: &JsonApi, is_chosen: impl Fn(&Extent) -> bool) -> Result<bool, ApiError> {
    let find = async || {
        let holders = match read(api, CHANGES).await {
            Err(error) if error.code() == Some(403) => Vec::new(),
            read => read?.1,
        };
        let is_found = |holder: &Holder| is_chosen(&holder.extent) && holder.is_alive() != Some(false);
        Ok::<_, ApiError>(holders.into_iter().find(is_found))
    };

    let Some(first) = find().await? else { return Ok(false) };
    if first.is_alive() == Some(true) {
        return Ok(true);
    }

    let silence = Timestamp::now().duration_since(first.renewed).try_into().unwrap_or_default();
    let deadline = Instant::now() + REPORTED_SILENCE_MAX.saturating_sub(silence);
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        match find().await? {
            Some(later) if later == first => {}
            later => return Ok(later.is_some()),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::extent::Record;

    #[test]
    fn the_first_format_of_the_holders_is_read_and_written() {
        let text = include_str!("../../released/holders.json");
        let lease = json!({"metadata": {"annotations": {"isopod.io/holders": text}},
            "spec": {"holderIdentity": "isopod-commands"}});

        let holders = stored_in(&serde_json::from_value(lease).unwrap());
        let [update, backup] = &holders[..] else { panic!("{holders:?}") };
        let blog = Scope::Application { namespace: "home".into(), name: "blog".into() };
        assert!(update.extent.overlaps(&Extent::of_scopes([blog])));
        assert_eq!(backup.extent, Extent::of_record(Record::BackupStatus));

        let mut written = Lease::default();
        store_in(&mut written, &holders, Timestamp::now());
        let annotations = written.metadata.annotations.unwrap();
        assert_eq!(written.spec.unwrap().holder_identity.as_deref(), Some("isopod-commands"));
        assert_eq!(
            annotations["isopod.io/holders"].parse::<Value>().unwrap(),
            text.parse::<Value>().unwrap()
        );
    }
}
