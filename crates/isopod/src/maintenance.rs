//! Periodic server maintenance: renews certificates and detects changes of the machine's address or host name.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use kube_apiserver::{Certificate, Handle};
use tokio_util::sync::CancellationToken;

use crate::node;
use crate::pki::Pki;
use crate::server::{Certificates, write_kubeconfig};
use crate::settings::{ServerFlags, join};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until `shutdown`. `addresses` are the machine's addresses at startup.
pub async fn run(
    flags: ServerFlags,
    api: Handle,
    addresses: Vec<IpAddr>,
    shutdown: CancellationToken,
) -> Result<()> {
    let name = flags.node_name()?;
    let mut shown = Certificates::open(&flags, &Pki::open(&flags.pki_dir())?, &addresses)?;
    let mut reported = (addresses.clone(), name.clone());
    while shutdown.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
        let pki = Pki::open(&flags.pki_dir())?;
        let current = Certificates::open(&flags, &pki, &addresses)?;
        for (certificate, old, new) in [
            (Certificate::Serving, &shown.serving, &current.serving),
            (Certificate::KubeletClient, &shown.kubelet_client, &current.kubelet_client),
            (Certificate::ProxyClient, &shown.front_proxy, &current.front_proxy),
        ] {
            if old != new {
                api.renew(certificate, new.certificate.as_bytes(), new.key.as_bytes())?;
                tracing::info!(?certificate, "the API server uses a renewed certificate");
            }
        }
        shown = current;
        write_kubeconfig(&flags, &pki)?;
        if flags.is_replicated() {
            // The store reads it again when it changes.
            pki.store_peer(&name, addresses[0])?;
        }
        if !flags.disable_agent {
            node::kubelet_certificate(&pki, &name, &addresses)?;
        }
        // While the network is down there is no address to compare.
        let now = (flags.node_ips().unwrap_or_else(|_| addresses.clone()), flags.node_name()?);
        if now != reported {
            report_change((&addresses, &name), (&now.0, &now.1));
            reported = now;
        }
    }
    Ok(())
}

fn report_change(known: (&[IpAddr], &str), now: (&[IpAddr], &str)) {
    if known.0 != now.0 {
        tracing::warn!(
            "this machine's address has changed from {} to {}: it is unreachable until Isopod is restarted. Keep the old \
             address, or pin one with --node-ip",
            join(known.0),
            join(now.0)
        );
    }
    if known.1 != now.1 {
        tracing::warn!(
            "this machine's host name has changed from {} to {}: at the next start it would register as a new node. Pin the \
             name with --node-name {}",
            known.1,
            now.1,
            known.1
        );
    }
}
