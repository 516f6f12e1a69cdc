//! Who holds a certificate that can be revoked: the administrator, and colleagues with limited access.

use anyhow::Result;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use x509::CREDENTIAL_GROUP;

use super::files::{Changes, Locked};

pub(super) const FILE: &str = "holders.json";

/// The user of the kubeconfigs that a server writes.
pub const ADMIN: &str = "isopod-admin";
/// The user as which API servers call kubelets.
pub const KUBELET_CLIENT: &str = "kube-apiserver-kubelet-client";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holders {
    /// The credential of the servers' certificates in `system:masters`; none until they are first revoked.
    pub admin: Option<String>,
    pub users: Vec<User>,
    /// The administrators' names in the cluster that was adopted. Their certificates are revoked with Isopod's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adopted_admins: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    /// Random, so that a revoked certificate stays revoked when its name is given out again.
    pub credential: String,
    pub role: String,
    pub namespace: Option<String>,
    /// In seconds since 1970.
    pub expires: i64,
}

impl User {
    pub fn has_expired(&self) -> bool {
        self.expires <= Timestamp::now().as_second()
    }
}

/// The group that a certificate with this credential is in.
pub fn group(credential: &str) -> String {
    format!("{CREDENTIAL_GROUP}{credential}")
}

impl Holders {
    pub fn read(directory: &Locked) -> Result<Holders> {
        Ok(directory.read_json(FILE)?.unwrap_or_default())
    }

    /// The users whose certificates are revoked unless they have a valid credential.
    pub fn revoked_admins(&self) -> Vec<String> {
        if self.admin.is_none() {
            return Vec::new();
        }
        [ADMIN, KUBELET_CLIENT].map(str::to_owned).into_iter().chain(self.adopted_admins.clone()).collect()
    }

    pub fn changes(&self) -> Result<Changes> {
        Ok([(FILE.to_owned(), Some(serde_json::to_string_pretty(self)?))].into())
    }
}
