//! Starts automatic HTTPS. Each of its two issuers runs on one server at a time: that of wildcards once the cluster has
//! a domain for them, and that of single hosts among the servers that have `--acme-email`.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use client::{Client, LeaderElection, LeaderElector};
use component::Supervisor;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use ingress::acme;
use membership::claims::{Claims, Subject};
use outbound::{Body, Proxy, Reuse, Trust};
use tokio_util::sync::CancellationToken;

use super::identities::Elections;

const LEASE: &str = "isopod-acme";
const WILDCARD_LEASE: &str = "isopod-acme-dns";
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Makes the clients for the CA and for DNS providers. With an address, it checks the values of the `--acme-` flags.
/// Without one, most clusters never send a request, so nothing is read before the first.
pub fn config(
    email: Option<String>,
    directory: Option<&str>,
    ca_file: Option<&Path>,
) -> Result<acme::Config> {
    let directory = directory.unwrap_or(LETS_ENCRYPT).to_owned();
    let ca_file = ca_file.map(Path::to_owned);
    let to_ca = LazyClient::new(move || ca_client(ca_file.as_deref()));
    if let Some(email) = &email {
        check(email, &directory)?;
        to_ca.get()?;
    }

    let to_provider = LazyClient::new(|| client(&Trust::System, Reuse::RepeatingReads));
    let dns = acme::DnsConfig::new(Arc::new(move |request| {
        let sending = send(request, to_provider.clone());
        Box::pin(async move { sending.await.map_err(|error| format!("{error:#}")) })
    }));

    let send = move |request: Request<Bytes>| -> acme::Sending {
        let url = request.uri().to_string();
        let sending = send(request, to_ca.clone());
        Box::pin(async move { sending.await.context(url) })
    };
    Ok(acme::Config { email, directory, send: Arc::new(send), dns })
}

fn check(email: &str, directory: &str) -> Result<()> {
    let is_part =
        |part: &str| !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || "@,?".contains(c));
    ensure!(
        email.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain)),
        "--acme-email {email} is not one address"
    );
    ensure!(
        directory.parse().is_ok_and(|url: Uri| is_https(&url)),
        "--acme-directory {directory} is not a URL that starts with https://"
    );
    Ok(())
}

fn ca_client(ca_file: Option<&Path>) -> Result<outbound::Client> {
    // The CA refuses a nonce that it has seen, so it never acts twice.
    let reuse = Reuse::RepeatingAll;
    let Some(path) = ca_file else {
        return client(&Trust::System, reuse)
            .map_err(|error| anyhow!("{error}. Install them, or set --acme-ca-file"));
    };

    let pem = std::fs::read_to_string(path).with_context(|| format!("--acme-ca-file {}", path.display()))?;
    ensure!(pem.contains("BEGIN CERTIFICATE"), "--acme-ca-file has no PEM certificate");
    client(&Trust::Bundle(pem.into_bytes()), reuse).context("--acme-ca-file")
}

fn client(trust: &Trust, reuse: Reuse) -> Result<outbound::Client> {
    let tls = Some(Arc::new(trust.tls_config()?));
    Ok(outbound::Client::new(outbound::Config {
        tls,
        proxy: Proxy::Environment,
        reuse,
        ..Default::default()
    }))
}

/// An HTTP client that is made when it is first needed.
struct LazyClient {
    make: Box<dyn Fn() -> Result<outbound::Client> + Send + Sync>,
    made: OnceLock<outbound::Client>,
}

impl LazyClient {
    fn new(make: impl Fn() -> Result<outbound::Client> + Send + Sync + 'static) -> Arc<LazyClient> {
        Arc::new(LazyClient { make: Box::new(make), made: OnceLock::new() })
    }

    fn get(&self) -> Result<&outbound::Client> {
        if let Some(client) = self.made.get() {
            return Ok(client);
        }
        let client = (self.make)()?;
        Ok(self.made.get_or_init(|| client))
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// No error has the URL, which may hold a token.
async fn send(request: Request<Bytes>, client: Arc<LazyClient>) -> Result<Response<Bytes>> {
    ensure!(is_https(request.uri()), "the URL is not HTTPS");
    let (head, body) = client.get()?.send(request.map(Body::Whole)).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| anyhow!("{error}"))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// This server's names and those of the others, stopped ones too.
pub async fn server_names(mut names: BTreeSet<String>, claims: Claims) -> Result<BTreeSet<String>> {
    // All servers publish the result, so each must count itself as the others count it.
    names.insert(claims.name.clone());
    for (server, claimed) in claims.of_others(Subject::Names).await? {
        names.extend(claimed.into_iter().flatten().chain([server]));
    }
    Ok(names)
}

fn other_directories(claims: Claims) -> acme::wildcards::ReadDirectories {
    Arc::new(move || -> acme::wildcards::Reading { Box::pin(directories_of_others(claims.clone())) })
}

async fn directories_of_others(claims: Claims) -> Result<acme::wildcards::Directories> {
    let states = claims.keyring.servers().await?;
    let mut directories = acme::wildcards::Directories::new();
    for (server, claimed) in claims.of_others(Subject::AcmeDirectory).await? {
        let Some(url) = claimed.and_then(|mut urls| urls.pop_first()) else { continue };
        let is_stopped = states.iter().any(|state| state.server.name == server && !state.running);
        directories.insert(server, acme::wildcards::Directory { url, is_server_running: !is_stopped });
    }
    Ok(directories)
}

pub fn start(
    components: &mut Supervisor,
    config: acme::Config,
    claims: Claims,
    server: &membership::Config,
    elections: &Elections,
    admin: Client,
) {
    // Only a leader lists its task, so the failures of a former leader end with its lease.
    let context = (config.clone(), elections.of(WILDCARD_LEASE), server.tasks.clone(), admin.clone());
    components.keep_running("acme-dns", move |shutdown| {
        let (config, election, tasks, admin) = context.clone();
        let others = other_directories(claims.clone());
        async move {
            if shutdown.run_until_cancelled(acme::wildcards::until_needed(&admin)).await.is_none() {
                return Ok(());
            }

            let client = admin.clone();
            let lead = move |leading| {
                let task = tasks.register("acme-dns");
                let report = move |failures| task.report(failures);
                acme::wildcards::run(config, others, client, report, leading)
            };
            run_as_leader(&admin, WILDCARD_LEASE, election, shutdown, lead).await
        }
    });

    if config.email.is_none() {
        return;
    }
    let context = (config, elections.of(LEASE), server.tasks.clone(), admin);
    components.keep_running("acme", move |shutdown| {
        let (config, election, tasks, admin) = context.clone();
        async move {
            let client = admin.clone();
            let lead = move |leading| {
                let task = tasks.register("acme");
                acme::run(config, client, move |failures| task.report(failures), leading)
            };
            run_as_leader(&admin, LEASE, election, shutdown, lead).await
        }
    });
}

/// A single server has no `election`.
async fn run_as_leader<F: Future<Output = ()>>(
    admin: &Client,
    lease: &str,
    election: Option<LeaderElection>,
    shutdown: CancellationToken,
    lead: impl FnOnce(CancellationToken) -> F,
) -> Result<()> {
    let Some(election) = election else {
        lead(shutdown).await;
        return Ok(());
    };

    let lost = LeaderElector::new(admin, election).run(shutdown, lead).await;
    ensure!(!lost, "lost the lease kube-system/{lease}");
    Ok(())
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
        let unused = Config::of("--acme-email= --acme-ca-file /dev/null").unwrap();
        assert!(unused.acme.unwrap().email.is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_directory_of_another_server_says_whether_it_runs() {
        let servers = crate::server::testing::start_two_servers().await;
        let [a, b] = &servers.claims;
        b.set(Subject::AcmeDirectory, &["staging".to_owned()].into()).await.unwrap();
        let of_b = async || directories_of_others(a.clone()).await.unwrap().remove("b").unwrap();
        assert_eq!(of_b().await.url, "staging");
        assert!(!of_b().await.is_server_running);

        let wait = fixtures::Wait::seconds(60);
        let stop_b = CancellationToken::new();
        let while_b_runs = async {
            wait.until("b to run", async || of_b().await.is_server_running).await;
            stop_b.cancel();
        };
        tokio::join!(b.keyring.follow(stop_b.clone()), while_b_runs);

        // Its mark is revoked as it stops, or else expires.
        wait.until("b to stop", async || !of_b().await.is_server_running).await;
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
