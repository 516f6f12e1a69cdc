//! One order at the CA, from the account to the certificate.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use client::Client;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use instant_acme::{
    Account, BodyWrapper, BytesResponse, CertificateIdentifier, HttpClient, Identifier, NewAccount, NewOrder,
    Order, OrderStatus, RetryPolicy,
};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::NAMESPACE;

/// The Secret in `kube-system` with the keys of the accounts at the CAs.
pub const ACCOUNT_SECRET: &str = "isopod-acme-account";
const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(500))
    .backoff(1.5)
    .timeout(Duration::from_secs(90));
/// The pause after a rate limit for which the CA gives no number of seconds.
const RATE_LIMITED_SECONDS: i64 = 3600;
/// For how long one request of an order is repeated.
const PATIENCE: Duration = Duration::from_secs(30);

pub type Sending = Pin<Box<dyn Future<Output = Result<Response<Bytes>>> + Send>>;

/// Automatic HTTPS.
#[derive(Clone)]
pub struct Config {
    /// The contact address. Without one, only wildcards are ordered.
    pub email: Option<String>,
    /// The URL of the CA's ACME directory.
    pub directory: String,
    /// Sends a request to the CA.
    pub send: Arc<dyn Fn(Request<Bytes>) -> Sending + Send + Sync>,
    pub dns: dns_challenge::Config,
}

impl Config {
    /// Sends a request, and repeats it within `patience` if it fails.
    ///
    /// The CA refuses a nonce that it has seen, and the ACME library then signs the request anew.
    pub(super) async fn ask(&self, request: Request<Bytes>, patience: Duration) -> Result<Response<Bytes>> {
        retry::send(patience, |_| true, || (self.send)(request.clone())).await
    }

    /// Names what is stored for the account, so that another CA or address starts afresh.
    pub(super) fn key(&self) -> String {
        let hash =
            Sha256::digest(format!("{} {}", self.directory, self.email.as_deref().unwrap_or_default()));
        format!("{:.16}", hex::encode(hash))
    }
}

/// The seconds that a response's `Retry-After` asks to wait, which it gives as a number or as a date.
pub fn retry_after(response: &Response<Bytes>, now: i64) -> Option<i64> {
    let pause = retry::requested_pause(response, Timestamp::from_second(now).ok()?)?;
    Some(pause.as_secs().cast_signed())
}

#[derive(Clone)]
struct Transport {
    config: Config,
    /// The seconds for which the CA last asked to be left alone.
    wait: Arc<AtomicI64>,
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let Transport { config, wait } = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let response = config.ask(Request::from_parts(head, body.to_bytes()), PATIENCE).await;
            let response =
                response.map_err(|error| instant_acme::Error::Other(format!("{error:#}").into()))?;
            let seconds = retry_after(&response, Timestamp::now().as_second());
            match response.status() {
                StatusCode::TOO_MANY_REQUESTS => {
                    wait.store(seconds.unwrap_or(RATE_LIMITED_SECONDS), Ordering::Relaxed)
                }
                StatusCode::SERVICE_UNAVAILABLE => wait.store(seconds.unwrap_or(0), Ordering::Relaxed),
                _ => {}
            }
            Ok(response.map(Full::new).into())
        })
    }
}

/// In PEM.
pub struct Issued {
    pub chain: String,
    pub key: String,
}

/// A way to show the CA that the cluster controls an order's hosts.
pub trait Proof: Send {
    /// The longest that a whole order may take.
    const ORDER_WITHIN: Duration;

    /// Answers the pending challenges, and tells the CA to validate them.
    fn provide(&mut self, order: &mut Order) -> impl Future<Output = Result<()>> + Send;

    /// Removes the answers, however the order has ended.
    fn withdraw(&mut self) -> impl Future<Output = ()> + Send;
}

/// `replaces` is the certificate that the order renews. Also returns the number of seconds that the CA wants to pass
/// before another attempt. The caller withdraws the proof.
pub async fn place<P: Proof>(
    config: &Config,
    client: &Client,
    hosts: &[String],
    replaces: Option<CertificateIdentifier<'static>>,
    proof: &mut P,
) -> (Result<Issued>, i64) {
    let transport = Transport { config: config.clone(), wait: Arc::default() };
    let work = try_place(&transport, client, hosts, replaces, proof);
    let outcome = tokio::time::timeout(P::ORDER_WITHIN, work).await;

    let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the order took too long")));
    (outcome, transport.wait.load(Ordering::Relaxed))
}

async fn open(
    transport: &Transport,
    client: &Client,
    hosts: &[String],
    replaces: Option<CertificateIdentifier<'static>>,
) -> Result<Order> {
    let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
    let account = account(transport, client).await?;

    if let Some(replaced) = replaces {
        match account.new_order(&NewOrder::new(&identifiers).replaces(replaced)).await {
            Ok(order) => return Ok(order),
            Err(error) if transport.wait.load(Ordering::Relaxed) > 0 => return Err(error.into()),
            // The CA may lack ARI, or know the certificate as another account's or as replaced already.
            Err(error) => tracing::debug!(?hosts, %error, "ordering without naming the replaced certificate"),
        }
    }

    let wanted = NewOrder::new(&identifiers);
    match account.new_order(&wanted).await {
        Err(instant_acme::Error::Api(problem))
            if problem.r#type.as_deref().is_some_and(|kind| kind.ends_with(":accountDoesNotExist")) =>
        {
            Ok(register(transport, client).await?.new_order(&wanted).await?)
        }
        outcome => Ok(outcome?),
    }
}

async fn try_place(
    transport: &Transport,
    client: &Client,
    hosts: &[String],
    replaces: Option<CertificateIdentifier<'static>>,
    proof: &mut impl Proof,
) -> Result<Issued> {
    let mut order = open(transport, client, hosts, replaces).await?;
    proof.provide(&mut order).await?;

    let ready = order.poll_ready(&POLLING).await;
    if !matches!(ready, Ok(OrderStatus::Ready)) {
        explain_failure(&mut order).await?;
        bail!("the order is {:?}", ready?);
    }

    let key = rcgen::KeyPair::generate()?;
    let mut params = rcgen::CertificateParams::new(hosts)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    let request = params.serialize_request(&key)?;
    order.finalize_csr(request.der()).await?;
    Ok(Issued { chain: order.poll_certificate(&POLLING).await?, key: key.serialize_pem() })
}

async fn account(transport: &Transport, client: &Client) -> Result<Account> {
    let secret = client.namespaced::<Secret>(NAMESPACE).get_opt(ACCOUNT_SECRET).await?;
    let Some(stored) = secret.and_then(|secret| secret.data?.remove(&transport.config.key())) else {
        return register(transport, client).await;
    };
    let credentials =
        serde_json::from_slice(&stored.0).with_context(|| format!("secret {NAMESPACE}/{ACCOUNT_SECRET}"))?;
    Ok(Account::builder_with_http(Box::new(transport.clone())).from_credentials(credentials).await?)
}

async fn register(transport: &Transport, client: &Client) -> Result<Account> {
    let (config, builder) = (&transport.config, Account::builder_with_http(Box::new(transport.clone())));
    let contact = config.email.as_ref().map(|email| format!("mailto:{email}"));
    let contacts = Vec::from_iter(contact.as_deref());
    let new = NewAccount { contact: &contacts, terms_of_service_agreed: true, only_return_existing: false };
    let (account, credentials) = builder.create(&new, config.directory.clone(), None).await?;
    let stored = k8s_openapi::ByteString(serde_json::to_vec(&credentials)?);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": ACCOUNT_SECRET},
        "data": {config.key(): stored}});
    // Each account has a manager of its own, so that the others stay.
    let params = PatchParams::apply(&format!("isopod-{}", config.key())).force();
    client.namespaced::<Secret>(NAMESPACE).patch(ACCOUNT_SECRET, &params, &Patch::Apply(secret)).await?;
    Ok(account)
}

/// Fails with the CA's reason for refusing a host, if it gives one.
async fn explain_failure(order: &mut Order) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            bail!("{}: {}", state.identifier(), problem.detail.as_deref().unwrap_or("refused"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fixtures::Failure::{self, NoAnswer, Status};
    use parking_lot::Mutex;

    use super::*;

    /// The status that an order sees from a CA which first fails like this, and the seconds until the next order.
    async fn outcome_after(failures: &'static [Failure]) -> (u16, i64) {
        let failures = Mutex::new(failures.iter());
        let send = move |_| -> Sending {
            let outcome = failures.lock().next().map_or_else(|| Ok(Response::default()), |it| it.outcome());
            Box::pin(std::future::ready(outcome.map_err(anyhow::Error::msg)))
        };
        let dns = dns_challenge::Config::new(Arc::new(|_| unreachable!("no record is changed")));
        let config = Config { email: None, directory: String::new(), send: Arc::new(send), dns };
        let transport = Transport { config, wait: Arc::default() };

        let response = transport.request(Request::default()).await.unwrap();
        (response.parts.status.as_u16(), transport.wait.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_refusal_ends_an_order_and_delays_the_next() {
        assert_eq!(outcome_after(&[Status(429), NoAnswer, Status(503)]).await, (200, 0));
        assert_eq!(outcome_after(&[Status(429); 5]).await, (429, RATE_LIMITED_SECONDS));
    }
}
