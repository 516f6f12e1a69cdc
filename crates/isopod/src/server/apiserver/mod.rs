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
        (Some(certificate), Some(key)) => {
            key_pair(Pem::read("--tls-cert-file", certificate)?, Pem::read("--tls-private-key-file", key)?)?
        }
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
    let files = StoreFiles {
        flag_prefix: "--etcd",
        ca: flags.etcd_cafile.as_deref(),
        certificate: flags.etcd_certfile.as_deref(),
        key: flags.etcd_keyfile.as_deref(),
    };
    files.into_options(flags.etcd_servers.clone(), Some(flags.etcd_prefix.clone()))
}

/// The files with which a server connects to an external etcd.
pub struct StoreFiles<'a> {
    /// What their flags begin with, such as `--etcd` for `--etcd-cafile`.
    pub flag_prefix: &'a str,
    pub ca: Option<&'a Path>,
    pub certificate: Option<&'a Path>,
    pub key: Option<&'a Path>,
}

impl StoreFiles<'_> {
    /// Reads the files. An error names the flag and the file, which the store does not know.
    pub fn into_options(self, endpoints: Vec<String>, prefix: Option<String>) -> Result<remote::Options> {
        let read = |suffix: &str, path: Option<&Path>| {
            path.map(|path| Pem::read(&format!("{}-{suffix}", self.flag_prefix), path)).transpose()
        };
        let ca = read("cafile", self.ca)?;
        let certificate = read("certfile", self.certificate)?;
        let key = read("keyfile", self.key)?;

        if let (Some(certificate), Some(key)) = (&certificate, &key) {
            private_key::tls::load(certificate, key)?;
        }

        let [ca, certificate, key] = [ca, certificate, key].map(|pem| pem.map(|pem| pem.text().to_vec()));
        Ok(remote::Options { endpoints, ca, certificate, key, prefix })
    }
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
    key_pair(Pem::read("--cert-dir", certificate)?, Pem::read("--cert-dir", key)?)
}

/// The texts of a certificate and its key, if they can be used together.
fn key_pair(certificate: Pem, key: Pem) -> Result<(Vec<u8>, Vec<u8>)> {
    private_key::tls::load(&certificate, &key)?;
    Ok((certificate.text().to_vec(), key.text().to_vec()))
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
