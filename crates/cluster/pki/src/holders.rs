//! Who holds a certificate that can be revoked: the servers' administrator, its exported kubeconfigs, and colleagues.

use std::collections::BTreeSet;

use anyhow::Result;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use x509::CREDENTIAL_GROUP;

use super::files::{Changes, Locked};

/// In the key directory.
pub const FILE: &str = "holders.json";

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
    /// The fingerprints of the client certificates of servers that were deleted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<String>,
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
    /// In seconds since 1970. `None` if the stored record lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued: Option<i64>,
    /// The `key_id` of the CA that signed the user's certificate. `None` if the stored record lacks it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
}

/// The name under which an exported kubeconfig of the administrator is listed. No colleague's name has a colon.
pub fn export_name(label: &str) -> String {
    format!("{ADMIN}:{label}")
}

impl User {
    /// The label of an exported kubeconfig of the administrator; `None` for a colleague.
    pub fn export_label(&self) -> Option<&str> {
        self.name.strip_prefix(ADMIN)?.strip_prefix(':')
    }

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

    /// Revokes all of the administrator's certificates, the exported ones too.
    pub fn with_new_admin(mut self) -> Holders {
        self.admin = Some(crate::random_text(20));
        self.users.retain(|user| user.export_label().is_none());
        self
    }

    pub fn changes(&self) -> Result<Changes> {
        Ok([(FILE.to_owned(), Some(serde_json::to_string_pretty(self)?))].into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"admin": null, "users": [
        {"name": "ada", "credential": "a", "role": "view", "namespace": null, "expires": 1800000000},
        {"name": "isopod-admin:export", "credential": "b", "role": "cluster-admin", "namespace": null,
            "expires": 2100000000, "issued": 1790000000, "issuer": "0a"}]}"#;

    #[test]
    fn stored_holders_are_written_back_unchanged() {
        let holders: Holders = serde_json::from_str(STORED).unwrap();
        assert_eq!(serde_json::json!(holders), STORED.parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn the_released_revocations_are_read_and_keep_their_form() {
        let sample = include_str!("../released/holders.json").trim_end();
        let holders: Holders = serde_json::from_str(sample).unwrap();

        assert!(holders.revoked.contains(&"0a".repeat(32)));
        assert_eq!(holders.changes().unwrap()[FILE].as_deref(), Some(sample));
    }

    #[test]
    fn a_server_replaces_only_those_of_its_certificates_that_are_revoked() {
        let directory = tempfile::tempdir().unwrap();
        let certificates = || crate::Pki::open(directory.path()).unwrap().client_certificates().unwrap();
        let before = certificates();
        let revoked = before.first().unwrap();

        let stored = format!(r#"{{"admin": null, "users": [], "revoked": ["{revoked}"]}}"#);
        std::fs::write(directory.path().join(FILE), stored).unwrap();

        assert_eq!(Vec::from_iter(before.difference(&certificates())), [revoked]);
    }

    #[test]
    fn revoking_the_administrator_ends_its_exports_and_no_colleague() {
        let holders = serde_json::from_str::<Holders>(STORED).unwrap().with_new_admin();
        assert_eq!(Vec::from_iter(holders.users.iter().map(|user| user.name.as_str())), ["ada"]);
        assert!(holders.admin.is_some());
    }
}
