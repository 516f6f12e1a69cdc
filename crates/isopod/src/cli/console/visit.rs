//! Requests the published console's page as a browser without a login does.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use outbound::{Addresses, Body, Reuse};
use rustls::pki_types::CertificateDer;
use x509::{Authorities, ServerVerifier};

/// Words of the page that the console shows without a login, and that no error of the proxy has.
const PAGE_TEXT: &str = "isopod console login";
const PAGE_BYTES_MAX: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);

/// How the console's host has answered.
#[derive(Debug, PartialEq)]
pub enum Answer {
    Page,
    /// The proxy has asked for a password with 401, or has refused this machine's address with 403.
    Refusal(StatusCode),
}

/// Succeeds once one of the `addresses` serves the page for `host` with one of the `certificates`. Only those are
/// trusted, because this machine need not know their CA. If the Ingress `is_restricted` and no address serves the page,
/// a refusal with such a certificate is a success too.
pub async fn at_any(
    host: &str,
    addresses: &[SocketAddr],
    certificates: Vec<CertificateDer<'static>>,
    is_restricted: bool,
) -> Result<Answer> {
    let tls = ServerVerifier::trusting(Authorities::new(certificates)?).into_config()?;
    let config = outbound::Config { tls: Some(Arc::new(tls)), reuse: Reuse::Never, ..Default::default() };
    let client = &outbound::Client::new(config);

    let visit = async |address: SocketAddr| {
        let outcome = tokio::time::timeout(TIMEOUT, get_page(client, host, address, is_restricted)).await;
        outcome.context("no answer in time").flatten().map_err(|error| format!("at {address}, {error:#}"))
    };
    let distinct: BTreeSet<SocketAddr> = addresses.iter().copied().collect();
    let mut visits: FuturesUnordered<_> = distinct.into_iter().map(visit).collect();

    let mut refusal = None;
    let mut failures = vec![];
    while let Some(outcome) = visits.next().await {
        match outcome {
            Ok(Answer::Page) => return Ok(Answer::Page),
            Ok(answer) => refusal = Some(answer),
            Err(failure) => failures.push(failure),
        }
    }
    refusal.ok_or_else(|| anyhow!(failures.join("; ")))
}

async fn get_page(
    client: &outbound::Client,
    host: &str,
    address: SocketAddr,
    is_restricted: bool,
) -> Result<Answer> {
    let request = http::Request::get(format!("https://{host}/")).extension(Addresses::Known(vec![address]));
    let (head, body) = client.send(request.body(Body::empty())?).await?.into_parts();

    let body =
        Limited::new(body, PAGE_BYTES_MAX).collect().await.map_err(|error| anyhow!("{error}"))?.to_bytes();
    match head.status {
        _ if String::from_utf8_lossy(&body).contains(PAGE_TEXT) => Ok(Answer::Page),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_restricted => Ok(Answer::Refusal(head.status)),
        status => bail!("the answer is {status}, and not the console's page"),
    }
}

#[cfg(test)]
mod tests {
    use fixtures::{Certificate, Service, server_tls};

    use super::*;

    const HOST: &str = "console.test";

    #[tokio::test]
    async fn a_refusal_counts_only_from_a_restricted_ingress_with_the_expected_certificate() {
        let (own, other) = (Certificate::for_hosts(&[HOST]), Certificate::for_hosts(&[HOST]));

        for (code, body, served, is_restricted, expected) in [
            (401, PAGE_TEXT, &own, true, Some(Answer::Page)),
            (401, "", &own, true, Some(Answer::Refusal(StatusCode::UNAUTHORIZED))),
            (403, "", &own, true, Some(Answer::Refusal(StatusCode::FORBIDDEN))),
            (403, "", &own, false, None),
            (403, "", &other, true, None),
            (503, "", &own, true, None),
        ] {
            let tls = server_tls(&served.pem, &served.key_pem);
            let proxy = Service::https_with(tls, "", move |_| fixtures::Answer {
                code,
                headers: vec![],
                body: body.into(),
            });

            let answer = at_any(HOST, &[proxy.address], vec![own.der.clone()], is_restricted).await;
            assert_eq!(answer.ok(), expected, "{code} {is_restricted}");
        }
    }
}
