//! What every type of volume implements, and what it is given for that.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use super::failure::SetupError;
use super::ownership::Ownership;
use super::{Dependencies, block, volume_dir};
use crate::model::mounted::Mounted;
use crate::model::pods::PodHandle;
use crate::model::spec;

/// Nodes may not watch claims.
pub(super) const RESYNC_INTERVAL: SignedDuration = SignedDuration::from_secs(30);

pub type Outcome = Result<Mounted, SetupError>;

/// Implemented by the sources of a pod's volumes, and by those of persistent volumes as [`Persistent`]. There is no
/// method for teardown, which must work without the pod's spec.
#[async_trait]
pub trait VolumeType: Send + Sync {
    /// Upstream's name for the type's plugin, after `kubernetes.io/`.
    fn plugin(&self) -> String;

    /// Makes the volume a directory of the host, or brings that up to date. Called again at every sync. `name` is the
    /// persistent volume's, or else the one in the pod's spec.
    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome;

    /// The same for `volumeMode: Block`.
    async fn set_up_device(&self, _setup: &mut Setup<'_>, _name: &str) -> Outcome {
        Err(SetupError::NoBlockMode)
    }
}

/// The source of a persistent volume, with that volume and its claim.
pub struct Persistent<'a, S> {
    pub source: &'a S,
    pub claim: &'a PersistentVolumeClaim,
    pub volume: &'a PersistentVolume,
}

/// A projected service account token.
pub struct Token {
    pub text: String,
    pub issued_at: Timestamp,
    pub refresh_at: Timestamp,
    pub expires: Timestamp,
}

impl Token {
    /// When to renew it. After the clock went back it is overdue, as it may count as not yet valid.
    pub fn due(&self, now: Timestamp) -> Timestamp {
        if now < self.issued_at { Timestamp::UNIX_EPOCH } else { self.refresh_at }
    }
}

/// The pod whose volume is set up.
pub struct Setup<'a> {
    pub deps: &'a Dependencies,
    pub handle: &'a Arc<PodHandle>,
    pub pod: &'a Pod,
    pub pod_ips: &'a [String],
    /// By volume and path.
    pub tokens: &'a mut HashMap<(String, String), Token>,
    pub next_resync: &'a mut Option<Timestamp>,
}

impl Setup<'_> {
    pub fn fs_group(&self) -> Option<u32> {
        Ownership::of(self.pod).map(|ownership| ownership.group)
    }

    pub fn dir(&self, plugin: &str, name: &str) -> PathBuf {
        volume_dir(&self.deps.paths.root, spec::uid(self.pod), plugin, name)
    }

    /// Asks for another sync, for a volume that may grow or need newer tokens.
    pub fn resync_later(&mut self) {
        *self.next_resync = Some(Timestamp::now() + RESYNC_INTERVAL);
    }

    pub fn link_device(&self, layout: &block::Layout, volume: &str, device: &Path) -> Result<(), SetupError> {
        layout
            .link(&self.deps.paths.root, spec::uid(self.pod), volume, device)
            .map_err(SetupError::LinkDevice)
    }

    pub fn report_failed_expansion(&self, volume: &str, error: &dyn std::fmt::Display) {
        super::csi::expansion::report_failure(&self.deps.csi, self.pod, volume, error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_overdue_after_the_clock_went_back() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let token = Token { text: String::new(), issued_at: at(100), refresh_at: at(900), expires: at(1100) };
        assert_eq!(token.due(at(100)), at(900));
        assert!(token.due(at(99)) <= at(99));
    }
}
