//! `isopod certificates`: shows when this machine's certificates expire, and rotates and revokes certificates and keys.

use std::path::{Path, PathBuf};

use agent::certificates::Identity;
use anyhow::{Context, Result, bail, ensure};
use credentials::{Key, Request, control};
use jiff::Timestamp;
use pki::certificate;
use terminal::{Consent, Output, Steps, print_line};

use crate::cli::installation::Installation;
use crate::cli::key_change::KeyChange;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List certificates and their expiry dates; fails if one is not valid now
    Check(Output),
    /// Renew this machine's certificates, or replace the named keys on all servers
    Rotate {
        #[command(flatten)]
        keys: Keys,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make all servers refuse the named credentials; the CA and the service account key must be rotated first
    Revoke {
        #[command(flatten)]
        keys: Keys,
        /// Revoke earlier CAs although nodes may depend on them
        #[arg(long, requires = "ca")]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, clap::Args)]
pub struct Keys {
    /// The cluster CA. After a rotation, earlier CAs stay trusted until they are revoked
    #[arg(long)]
    ca: bool,
    /// The key of service account tokens. After a rotation, earlier keys stay trusted until they are revoked
    #[arg(long)]
    service_account_key: bool,
    /// The administrator's kubeconfig and the servers' other certificates in system:masters; replaced and revoked at once
    #[arg(long)]
    admin: bool,
    /// The CA by which extension API servers know the servers; replaced and revoked at once
    #[arg(long)]
    front_proxy_ca: bool,
    /// The CA of the replicated store's members; replaced and revoked at once
    #[arg(long)]
    store_ca: bool,
}

impl Keys {
    fn chosen(&self) -> Vec<Key> {
        let all = [
            (self.store_ca, Key::StoreCa),
            (self.front_proxy_ca, Key::FrontProxyCa),
            (self.ca, Key::Ca),
            (self.service_account_key, Key::ServiceAccount),
            (self.admin, Key::Admin),
        ];
        all.into_iter().filter_map(|(chosen, key)| chosen.then_some(key)).collect()
    }
}

pub async fn run(installation: &Installation, command: &Command) -> Result<()> {
    let data_dir = installation.data_dir()?;
    match command {
        Command::Check(output) => check(&files(&data_dir.join("pki"))?, *output),
        Command::Rotate { keys, consent } if keys.chosen().is_empty() => {
            renew(&installation.name_for_plan(), data_dir, *consent).await
        }
        Command::Rotate { keys, consent } => {
            KeyChange::Rotate(keys.chosen()).carry_out(installation, *consent).await
        }
        Command::Revoke { keys, .. } if keys.chosen().is_empty() => {
            bail!("name what to revoke: --admin, --ca, --service-account-key, --front-proxy-ca or --store-ca")
        }
        Command::Revoke { keys, force, consent } => {
            KeyChange::Revoke { keys: keys.chosen(), force: *force }.carry_out(installation, *consent).await
        }
    }
}

/// The certificates of a directory, in order.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory).with_context(|| {
        format!("read {}; use sudo, or choose the cluster with --name or --data-dir", directory.display())
    })?;
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "crt"));
    files.sort();
    if files.is_empty() {
        bail!("there are no certificates in {}", directory.display());
    }
    Ok(files)
}

fn name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

fn check(files: &[PathBuf], output: Output) -> Result<()> {
    let now = Timestamp::now();
    let mut invalid = Vec::new();
    let mut items = Vec::new();
    let mut rows = vec![["CERTIFICATE", "EXPIRES", "LEFT"].map(str::to_owned)];
    for path in files {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let validity = certificate::validity(&text);
        let (begin, end) = validity.with_context(|| format!("{} is not a certificate", path.display()))?;
        let fault = match (now < begin, end <= now) {
            (true, _) => Some(format!("not valid before {begin}")),
            (_, true) => Some("expired".to_owned()),
            _ => None,
        };
        let days = (end.as_second() - now.as_second()).div_euclid(24 * 3600);
        // Only clients that still trust an earlier CA depend on these.
        if fault.is_some() && !name(path).starts_with("ca-") {
            invalid.push(name(path));
        }

        items.push(serde_json::json!({"name": name(path), "begins": begin, "expires": end, "valid": fault.is_none()}));
        rows.push([name(path), end.to_string(), fault.unwrap_or_else(|| format!("{days} days"))]);
    }

    output.print_list(&items, || terminal::table(rows))?;
    if !invalid.is_empty() {
        bail!(
            "expired or not yet valid: {}. If this machine's clock ({now:.0}) is right, restart Isopod, or run: isopod \
             certificates rotate. Neither renews a certificate that you added or adopted",
            invalid.join(", ")
        );
    }
    Ok(())
}

/// Whether a server or agent issues this certificate again when it is missing. Nothing could bring back the other files
/// of the directory, such as an adopted cluster's client CA or a certificate that the user put there.
fn is_reissued(name: &str) -> bool {
    const OF_SERVERS: [&str; 5] =
        ["admin", "apiserver", "apiserver-kubelet-client", "etcd-peer", "front-proxy-client"];

    OF_SERVERS.contains(&name) || Identity::ALL.iter().any(|identity| identity.file() == name)
}

/// Deletes this machine's own certificates, so that they are issued again.
async fn renew(cluster: &str, data_dir: &Path, consent: Consent) -> Result<()> {
    let mut paths = files(&data_dir.join("pki"))?;
    paths.retain(|path| is_reissued(&name(path)));
    let mut steps: Vec<String> =
        paths.iter().map(|path| format!("Delete the certificate {}.", name(path))).collect();
    steps.push("Have this machine's missing certificates issued again.".into());

    let act = async || {
        for path in &paths {
            std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
            print_line!("{} will be replaced", name(path));
        }
        control::ask(data_dir, &Request::Reload).await
    };
    // Which of the others a server still needs depends on its flags.
    let check = async |answer: &Option<String>| {
        for path in paths.iter().filter(|path| ["admin", "apiserver"].contains(&name(path).as_str())) {
            ensure!(answer.is_none() || path.exists(), "the server has not issued {} again", path.display());
        }
        Ok(())
    };

    let plan = Steps::new("Renew them?", steps);
    let Some(answer) = consent.carry_out(cluster, &plan, act, check).await? else { return Ok(()) };
    match answer {
        Some(_) => print_line!(
            "the server has reissued them. Copies of the old kubeconfig stay valid until: {}",
            ::application::advice::isopod("certificates revoke --admin")
        ),
        None => print_line!(
            "a running agent reissues them within a minute, a stopped server or agent at its next start"
        ),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_renewal_deletes_only_the_certificates_that_are_issued_again() {
        let data_dir = tempfile::tempdir().unwrap();
        let directory = data_dir.path().join("pki");
        let keys = pki::Pki::open(&directory).unwrap();
        keys.admin().unwrap();
        keys.kubelet_client().unwrap();
        keys.front_proxy_client().unwrap();
        keys.store_peer("a", [127, 0, 0, 1].into()).unwrap();
        for file in ["apiserver.crt", "kubelet.crt", "node.crt", pki::files::CLIENT_CA, "oidc.crt"] {
            std::fs::write(directory.join(file), "").unwrap();
        }

        renew("test", data_dir.path(), Consent::YES).await.unwrap();

        let left: Vec<_> = files(&directory).unwrap().iter().map(|path| name(path)).collect();
        assert_eq!(left, ["adopted-client-ca", "ca", "etcd-ca", "front-proxy-ca", "oidc"]);
    }
}
