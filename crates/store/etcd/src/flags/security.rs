//! Flags for connection security and access control.

use std::path::PathBuf;

use anyhow::{Result, bail};

use crate::access::Access;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Security {
    /// Certificate revocation list for client certificates; reloaded when it changes
    #[arg(long, env = "ETCD_CLIENT_CRL_FILE")]
    pub client_crl_file: Option<PathBuf>,
    /// Allowed TLS 1.2 cipher suites, named as in Go [default: all secure suites]
    #[arg(long, env = "ETCD_CIPHER_SUITES", value_delimiter = ',')]
    pub cipher_suites: Vec<String>,
    #[arg(long, env = "ETCD_TLS_MIN_VERSION", default_value = "TLS1.2", value_parser = ["TLS1.2", "TLS1.3"])]
    pub tls_min_version: String,
    #[arg(long, env = "ETCD_TLS_MAX_VERSION", value_parser = ["TLS1.2", "TLS1.3"])]
    pub tls_max_version: Option<String>,
    /// CORS origins allowed to use the JSON gateway; * allows any
    #[arg(long, env = "ETCD_CORS", value_delimiter = ',', default_value = "*")]
    pub cors: Vec<String>,
    /// Host headers allowed in requests without TLS; * allows any
    #[arg(long, env = "ETCD_HOST_WHITELIST", value_delimiter = ',', default_value = "*")]
    pub host_whitelist: Vec<String>,
    /// etcd feature gates, as NAME=true|false,…
    #[arg(long, env = "ETCD_FEATURE_GATES", value_delimiter = ',')]
    pub feature_gates: Vec<String>,
}

/// etcd's feature gates, whose behaviour either always applies here or is not needed.
const GATES: &[&str] = &[
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

impl Security {
    /// What [`Security::access`] is when no flag is set.
    pub(crate) fn usual() -> Access {
        let any = || vec!["*".to_owned()];
        let versions = ("TLS1.2".to_owned(), String::new());
        Access { origins: any(), hosts: any(), versions, ..Access::default() }
    }

    pub(crate) fn access(&self) -> Access {
        Access {
            revoked: self.client_crl_file.clone(),
            cipher_suites: self.cipher_suites.clone(),
            versions: (self.tls_min_version.clone(), self.tls_max_version.clone().unwrap_or_default()),
            origins: self.cors.clone(),
            hosts: self.host_whitelist.clone(),
        }
    }

    pub fn check_gates(&self) -> Result<()> {
        for gate in &self.feature_gates {
            let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
            if !GATES.contains(&name.trim()) {
                bail!("--feature-gates: unrecognized feature gate: {name}");
            }
            if !matches!(value.trim().to_ascii_lowercase().as_str(), "true" | "false") {
                bail!("--feature-gates: {name} must be true or false, not {value:?}");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gates_have_names_and_values() {
        for (gate, right) in [
            ("InitialCorruptCheck=true", true),
            ("LeaseCheckpoint=False", true),
            ("Nothing=true", false),
            ("LeaseCheckpoint", false),
            ("LeaseCheckpoint=maybe", false),
        ] {
            let security = Security { feature_gates: vec![gate.into()], ..Security::default() };
            assert_eq!(security.check_gates().is_ok(), right, "{gate}");
        }
    }
}
