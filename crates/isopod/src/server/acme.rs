//! Starts automatic HTTPS, on one at a time of the servers that have `--acme-email`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use client::{Client, LeaderElector};
use component::Supervisor;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use ingress::acme;
use membership::claims::{Claims, Subject};
use outbound::{Body, Proxy, Reuse, Trust};

use super::identities::Elections;

const LEASE: &str = "isopod-acme";
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Checks the values of the `--acme-` flags, and makes the client for the CA.
pub fn config(email: String, directory: Option<&str>, ca_file: Option<&Path>) -> Result<acme::Config> {
    let is_part =
        |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || "@,?".contains(c));
    ensure!(
        email.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain)),
        "--acme-email {email} is not one address"
    );
    let directory = directory.unwrap_or(LETS_ENCRYPT).to_owned();
    ensure!(
        directory.parse().is_ok_and(|url: Uri| is_https(&url)),
        "--acme-directory {directory} is not a URL that starts with https://"
    );

    let tls = match ca_file {
        Some(path) => {
            let pem = std::fs::read_to_string(path)
                .with_context(|| format!("--acme-ca-file {}", path.display()))?;
            ensure!(pem.contains("BEGIN CERTIFICATE"), "--acme-ca-file has no PEM certificate");
            Trust::Bundle(pem.into_bytes()).tls_config().context("--acme-ca-file")?
        }
        None => Trust::System
            .tls_config()
            .map_err(|error| anyhow!("{error}. Install them, or set --acme-ca-file"))?,
    };
    let client = outbound::Client::new(outbound::Config {
        tls: Some(Arc::new(tls)),
        proxy: Proxy::Environment,
        // The CA refuses a nonce that it has seen, so it never acts twice.
        reuse: Reuse::RepeatingAll,
        ..Default::default()
    });

    let send = move |request| -> acme::Sending { Box::pin(send(request, client.clone())) };
    Ok(acme::Config { email, directory, send: Arc::new(send) })
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

async fn send(request: Request<Bytes>, client: outbound::Client) -> Result<Response<Bytes>> {
    let url = request.uri().clone();
    ensure!(is_https(&url), "the CA names {url}, which is not HTTPS");
    let (head, body) =
        client.send(request.map(Body::Whole)).await.with_context(|| url.to_string())?.into_parts();
    let body =
        Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| anyhow!("{url}: {error}"))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// This server's names and those of the others, stopped ones too.
pub fn server_names(own: BTreeSet<String>, claims: Claims) -> acme::ServerNames {
    Arc::new(move || -> acme::Naming { Box::pin(with_others(own.clone(), claims.clone())) })
}

async fn with_others(mut names: BTreeSet<String>, claims: Claims) -> Result<BTreeSet<String>> {
    for (server, claimed) in claims.of_others(Subject::Names).await? {
        names.extend(claimed.into_iter().flatten().chain([server]));
    }
    Ok(names)
}

pub fn start(
    components: &mut Supervisor,
    config: acme::Config,
    names: acme::ServerNames,
    server: &membership::Config,
    elections: &Elections,
    admin: Client,
) {
    let context = (config, names, elections.of(LEASE), server.tasks.clone(), admin);
    components.keep_running("acme", move |shutdown| {
        let (config, names, election, tasks, admin) = context.clone();
        async move {
            let elector = election.map(|election| LeaderElector::new(&admin, election));
            // Only the leader lists the task, so the failures of a former leader end with its lease.
            let lead = move |leading| {
                let task = tasks.register("acme");
                acme::run(config, names, admin, move |failures| task.report(failures), leading)
            };

            let Some(elector) = elector else {
                lead(shutdown).await;
                return Ok(());
            };
            let lost = elector.run(shutdown, lead).await;
            ensure!(!lost, "lost the lease kube-system/{LEASE}");
            Ok(())
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::Config;

    #[test]
    fn flags_that_could_give_no_certificate_are_refused() {
        for (line, want) in [
            ("--acme-email ann", "is not one address"),
            ("--acme-email a@b.test,c@d.test", "is not one address"),
            ("--acme-email a@b.test --disable ingress", "needs the built-in Ingress"),
            ("--acme-email a@b.test --acme-directory http://ca.test/", "starts with https://"),
            ("--acme-email a@b.test --acme-ca-file /dev/null", "has no PEM certificate"),
        ] {
            let error = Config::of(line).err().expect(line).to_string();
            assert!(error.contains(want), "{line}: {error}");
        }
        assert!(Config::of("--acme-email=").unwrap().acme.is_none());
    }

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        tls_cases::check(async |server| {
            let ca = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(ca.path(), &server.bundle).unwrap();
            let url = server.url();
            let line = format!(
                "--acme-email a@b.test --acme-directory {url} --acme-ca-file {}",
                ca.path().display()
            );
            let config = Config::of(&line).unwrap().acme.unwrap();
            let _ = (config.send)(Request::get(url).body(Bytes::new()).unwrap()).await;
        })
        .await;
    }
}
