//! `isopod kube-apiserver`: the API server alone, with an external etcd.

mod renewal;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use etcd::remote::{self, Remote};
use host::heap;
use kube_apiserver::Flags;
use private_key::tls::Pem;
use tokio_util::sync::CancellationToken;

use self::renewal::Renewals;
use crate::settings;
use crate::settings::FlagValues;

/// Serves until `shutdown`.
pub async fn run(flags: &Flags, flag_values: FlagValues, shutdown: CancellationToken) -> Result<()> {
    flags.validate()?;
    // Before the files are read, so that a renewal during the start is not missed.
    let renewals = Renewals::of(flags);
    let store = Remote::connect(store_options(flags)?).await?;
    let advertised = match advertised(flags.advertise_address, flags.bind_address) {
        Some(address) => address,
        None => or_loopback(machine::default_address(), flags.bind_address)
            .context("find an address to advertise; set it with --advertise-address")?,
    };
    let (certificate, key) = match (&flags.tls_cert_file, &flags.tls_private_key_file) {
        (Some(certificate), Some(key)) => (file(certificate)?, file(key)?),
        (None, None) => self_signed(flags, advertised)?,
        _ => bail!("--tls-cert-file and --tls-private-key-file must be set together"),
    };
    let mut config = kube_apiserver::Config::new(Arc::new(store), certificate, key);
    config.security.advertise_address = advertised;
    flags.apply(&mut config)?;
    config.flags = flag_values;
    let (handle, prepared) = kube_apiserver::prepare(config).await?;
    erased::spawn(heap::release_freed(handle.freed(), shutdown.clone()));
    erased::spawn(renewals.follow(handle, shutdown.clone()));
    prepared.run(shutdown).await
}

fn store_options(flags: &Flags) -> Result<remote::Options> {
    let certificate =
        flags.etcd_certfile.as_ref().map(|path| Pem::read("--etcd-certfile", path)).transpose()?;
    let key = flags.etcd_keyfile.as_ref().map(|path| Pem::read("--etcd-keyfile", path)).transpose()?;
    // The store loads them too, but does not know their flags and files.
    if let (Some(certificate), Some(key)) = (&certificate, &key) {
        private_key::tls::load(certificate, key)?;
    }

    Ok(remote::Options {
        endpoints: flags.etcd_servers.clone(),
        ca: read(flags.etcd_cafile.as_deref())?,
        certificate: certificate.map(|pem| pem.text().to_vec()),
        key: key.map(|pem| pem.text().to_vec()),
        prefix: Some(flags.etcd_prefix.clone()),
    })
}

/// The advertise address, if the flags specify one. Host-local addresses are ignored.
fn advertised(advertise: Option<IpAddr>, bind: IpAddr) -> Option<IpAddr> {
    advertise
        .filter(|a| !a.is_unspecified())
        .or(Some(bind).filter(|a| !a.is_unspecified() && !a.is_loopback()))
}

/// A server that listens only on loopback, as envtest's does, needs no network.
fn or_loopback(detected: Result<IpAddr>, bind: IpAddr) -> Result<IpAddr> {
    detected.or_else(|error| if bind.is_loopback() { Ok(bind) } else { Err(error) })
}

/// The self-signed certificate in the certificate directory, generated if missing.
fn self_signed(flags: &Flags, advertised: IpAddr) -> Result<(Vec<u8>, Vec<u8>)> {
    let directory = &flags.cert_dir;
    let (certificate, key) = (directory.join("apiserver.crt"), directory.join("apiserver.key"));
    if !certificate.exists() || !key.exists() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        let names =
            ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(String::from);
        let mut addresses = vec![IpAddr::from([127, 0, 0, 1]), advertised];
        if let Some(range) = flags.service_cluster_ip_range.first() {
            addresses.push(settings::nth_address(range, 1)?);
        }
        let pair = pki::self_signed(&advertised.to_string(), &names, &addresses)?;
        pki::write_private(&key, &pair.key)?;
        pki::write_private(&certificate, &pair.certificate)?;
        tracing::info!(certificate = %certificate.display(), "generated a self-signed serving certificate");
    }
    Ok((file(&certificate)?, file(&key)?))
}

pub fn read(path: Option<&Path>) -> Result<Option<Vec<u8>>> {
    path.map(file).transpose()
}

fn file(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_on_loopback_starts_without_a_network() {
        let offline = |bind: [u8; 4]| or_loopback(Err(anyhow::anyhow!("no address")), bind.into()).ok();
        assert_eq!(offline([127, 0, 0, 1]), Some([127, 0, 0, 1].into()));
        assert_eq!(offline([0, 0, 0, 0]), None);
    }

    #[test]
    fn advertise_address_falls_back_to_a_routable_bind_address() {
        for (advertise, bind, want) in [
            (Some("10.0.0.1"), "0.0.0.0", Some("10.0.0.1")),
            (Some("10.0.0.1"), "10.0.0.2", Some("10.0.0.1")),
            (Some("0.0.0.0"), "10.0.0.2", Some("10.0.0.2")),
            (None, "10.0.0.2", Some("10.0.0.2")),
            (None, "0.0.0.0", None),
            (None, "127.0.0.1", None),
            (None, "::1", None),
        ] {
            let address = |text: &str| text.parse::<IpAddr>().unwrap();
            assert_eq!(advertised(advertise.map(address), address(bind)), want.map(address), "{bind}");
        }
    }
}
