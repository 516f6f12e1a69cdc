//! Makes the standalone API server present its certificates anew when their files change.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use kube_apiserver::{Certificate, Flags, Handle};
use private_key::tls::Pem;
use tokio_util::sync::CancellationToken;

use super::key_pair;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

type Load = Box<dyn Fn(&Handle) -> Result<()> + Send>;

/// Files that are loaded together.
struct Followed {
    files: Vec<PathBuf>,
    /// What the files held when they were last loaded.
    loaded: Vec<Option<Vec<u8>>>,
    load: Load,
}

impl Followed {
    fn new(files: Vec<PathBuf>, load: Load) -> Followed {
        Followed { loaded: contents(&files), files, load }
    }
}

/// A file that cannot be read is reported when it is loaded.
fn contents(files: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    files.iter().map(|path| std::fs::read(path).ok()).collect()
}

pub struct Renewals(Vec<Followed>);

impl Renewals {
    pub fn of(flags: &Flags) -> Renewals {
        let mut followed = Vec::new();
        for (certificate, chain, key) in [
            (Certificate::Serving, &flags.tls_cert_file, &flags.tls_private_key_file),
            (Certificate::KubeletClient, &flags.kubelet_client_certificate, &flags.kubelet_client_key),
            (Certificate::ProxyClient, &flags.proxy_client_cert_file, &flags.proxy_client_key_file),
        ] {
            let (Some(chain), Some(key)) = (chain.clone(), key.clone()) else { continue };
            followed.push(Followed::new(
                vec![chain.clone(), key.clone()],
                Box::new(move |server| {
                    let (chain, key) =
                        key_pair(Pem::read("the certificate", &chain)?, Pem::read("the key", &key)?)?;
                    server.renew(certificate, &chain, &key)
                }),
            ));
        }

        let connections = flags.connections.clone();
        followed.push(Followed::new(
            connections.named_certificate_files(),
            Box::new(move |server| connections.named_certificates().map(|named| server.renew_named(named))),
        ));
        Renewals(followed)
    }

    /// Runs until `shutdown`.
    pub async fn follow(mut self, server: Handle, shutdown: CancellationToken) {
        while shutdown.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_some() {
            self.load_changed(&server);
        }
    }

    fn load_changed(&mut self, server: &Handle) {
        for Followed { files, loaded, load } in &mut self.0 {
            let now = contents(files);
            if now == *loaded {
                continue;
            }

            match load(server) {
                Ok(()) => {
                    tracing::info!(?files, "using a renewed certificate");
                    *loaded = now;
                }
                // Certificate and key mismatch between their two writes.
                Err(error) => tracing::warn!(
                    ?files,
                    "failed to reload a certificate of the API server, so the old certificate stays in use: {error:#}"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpStream};
    use std::sync::Arc;

    use clap::{Args, FromArgMatches};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;

    /// Whether the server shows this self-signed certificate to a client that asks for `name`.
    async fn presents(server: SocketAddr, name: &'static str, pair: &pki::Pair) -> bool {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap()).unwrap();
        let config =
            rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth();
        let mut client = rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();

        let handshake = move || client.complete_io(&mut TcpStream::connect(server).unwrap()).is_ok();
        tokio::task::spawn_blocking(handshake).await.unwrap()
    }

    #[tokio::test]
    async fn a_renewed_certificate_is_presented_once_its_key_is_written_too() {
        let directory = tempfile::tempdir().unwrap();
        let issue = |name: &str| pki::self_signed(name, &[name.to_owned()], &[]).unwrap();
        let write = |name: &str, ending: &str, text: &str| {
            std::fs::write(directory.path().join(format!("{name}.{ending}")), text).unwrap();
        };
        let first = ["default.test", "named.test"].map(|name| (name, issue(name)));
        for (name, pair) in &first {
            write(name, "crt", &pair.certificate);
            write(name, "key", &pair.key);
        }

        let line = format!(
            "kube-apiserver --tls-cert-file={0}/default.test.crt --tls-private-key-file={0}/default.test.key \
             --tls-sni-cert-key={0}/named.test.crt,{0}/named.test.key",
            directory.path().display()
        );
        let command = Flags::augment_args(clap::Command::new("kube-apiserver"));
        let flags = Flags::from_arg_matches(&command.get_matches_from(line.split_whitespace())).unwrap();
        let mut renewals = Renewals::of(&flags);

        let disk = Arc::new(etcd::Directory::open(&directory.path().join("etcd")).unwrap());
        let store = etcd::Engine::open(disk, etcd::Options { sync: false, ..Default::default() }).unwrap();
        let pki::Pair { certificate, key } = first[0].1.clone();
        let mut config = kube_apiserver::Config::new(Arc::new(store), certificate.into(), key.into());
        (config.bind_address, config.secure_port) = ([127, 0, 0, 1].into(), 0);
        config.named_certificates = flags.connections.named_certificates().unwrap();
        let (server, prepared) = kube_apiserver::prepare(config).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(prepared.run(stop.clone()));
        let _stop = stop.drop_guard();
        server.ready().await;

        for (name, old) in &first {
            let new = issue(name);
            write(name, "crt", &new.certificate);
            renewals.load_changed(&server);
            assert!(presents(server.address(), name, old).await, "{name} without its new key");

            write(name, "key", &new.key);
            renewals.load_changed(&server);
            assert!(presents(server.address(), name, &new).await, "{name}");
        }
    }
}
