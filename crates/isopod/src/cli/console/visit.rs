//! Requests the published console's page as a browser without a login does.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _};
use http_body_util::{BodyExt as _, Limited};
use outbound::{Addresses, Body, Reuse};
use rustls::pki_types::CertificateDer;
use x509::{Authorities, ServerVerifier};

/// Words of the page that the console shows without a login, and that no error of the proxy has.
const PAGE_TEXT: &str = "isopod console login";
const PAGE_BYTES_MAX: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Succeeds once one of the `addresses` serves the page for `host` with one of the `certificates`. Only those are
/// trusted, because this machine need not know their CA.
pub async fn at_any(
    host: &str,
    addresses: &[SocketAddr],
    certificates: Vec<CertificateDer<'static>>,
) -> Result<()> {
    let tls = ServerVerifier::trusting(Authorities::new(certificates)?).into_config()?;
    let config = outbound::Config { tls: Some(Arc::new(tls)), reuse: Reuse::Never, ..Default::default() };
    let client = &outbound::Client::new(config);

    let visit = async |address: SocketAddr| {
        let outcome = tokio::time::timeout(TIMEOUT, get_page(client, host, address)).await;
        outcome.context("no answer in time").flatten().map_err(|error| format!("at {address}, {error:#}"))
    };
    let distinct: BTreeSet<SocketAddr> = addresses.iter().copied().collect();
    let mut visits: FuturesUnordered<_> = distinct.into_iter().map(visit).collect();

    let mut failures = vec![];
    while let Some(outcome) = visits.next().await {
        match outcome {
            Ok(()) => return Ok(()),
            Err(failure) => failures.push(failure),
        }
    }
    Err(anyhow!(failures.join("; ")))
}

async fn get_page(client: &outbound::Client, host: &str, address: SocketAddr) -> Result<()> {
    let request = http::Request::get(format!("https://{host}/")).extension(Addresses::Known(vec![address]));
    let (head, body) = client.send(request.body(Body::empty())?).await?.into_parts();

    let body =
        Limited::new(body, PAGE_BYTES_MAX).collect().await.map_err(|error| anyhow!("{error}"))?.to_bytes();
    let is_page = String::from_utf8_lossy(&body).contains(PAGE_TEXT);
    ensure!(is_page, "the answer is {}, and not the console's page", head.status);
    Ok(())
}
