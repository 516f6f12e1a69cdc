//! `isopod certificates`: shows when this machine's certificates expire, and rotates and revokes certificates and keys.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use pki::certificate;

use crate::agent::certificates::Identity;
use crate::cli::installation::Installation;
use crate::host::output::print_line;
use crate::server::credentials::{Key, Request, control};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List certificates and their expiry dates; fails if one is not valid now
    Check,
    /// Renew this machine's certificates, or replace the named keys on all servers
    Rotate(Keys),
    /// Make all servers refuse the named credentials; the CA and the service account key must be rotated first
    Revoke {
        #[command(flatten)]
        keys: Keys,
        /// Revoke earlier CAs although nodes may depend on them
        #[arg(long, requires = "ca")]
        force: bool,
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
    if !matches!(command, Command::Check) {
        installation.announce();
    }

    let request = match command {
        Command::Check => return check(&files(&data_dir.join("pki"))?),
        Command::Rotate(keys) if keys.chosen().is_empty() => return renew(data_dir).await,
        Command::Rotate(keys) => Request::Rotate { keys: keys.chosen() },
        Command::Revoke { keys, .. } if keys.chosen().is_empty() => {
            bail!("name what to revoke: --admin, --ca, --service-account-key, --front-proxy-ca or --store-ca")
        }
        Command::Revoke { keys, force } => Request::Revoke { keys: keys.chosen(), force: *force },
    };
    print_line!("{}", control::send(data_dir, &request).await?);
    Ok(())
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

fn check(files: &[PathBuf]) -> Result<()> {
    let now = Timestamp::now();
    let mut invalid = Vec::new();
    print_line!("{:<28} {:<22} LEFT", "CERTIFICATE", "EXPIRES");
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
        let left = fault.unwrap_or_else(|| format!("{days} days"));
        print_line!("{:<28} {:<22} {left}", name(path), end.to_string());
    }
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
async fn renew(data_dir: &Path) -> Result<()> {
    for path in files(&data_dir.join("pki"))?.iter().filter(|path| is_reissued(&name(path))) {
        std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
        print_line!("{} will be replaced", name(path));
    }

    match control::ask(data_dir, &Request::Reload).await? {
        Some(_) => print_line!(
            "the server has reissued them. Copies of the old kubeconfig stay valid until: isopod certificates revoke --admin"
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

        renew(data_dir.path()).await.unwrap();

        let left: Vec<_> = files(&directory).unwrap().iter().map(|path| name(path)).collect();
        assert_eq!(left, ["adopted-client-ca", "ca", "etcd-ca", "front-proxy-ca", "oidc"]);
    }
}
