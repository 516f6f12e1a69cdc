//! Puts the addresses and credentials of a kubeconfig on top of the [`outbound`] client.

use std::sync::Arc;

use futures::FutureExt;
use http::{Request, Response};
use hyper::body::Incoming;
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ConfigExt};
use outbound::{Proxy, Reuse, Timeouts};
use tower::retry::RetryLayer;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceBuilder};

/// The service that sends a client's requests.
pub(crate) type Connection = BoxCloneSyncService<Request<Body>, Response<Incoming>, BoxError>;

/// Builds a client of an API server. Use it instead of the library's own constructor, whose clients trust a CA that has
/// expired and do not notice a dead peer. The timeouts are those of [`outbound`], not the configuration's.
pub fn connect(config: kube::Config) -> Result<kube::Client, kube::Error> {
    build_client(config, for_api_server())
}

/// Like [`connect`], for long uploads: the connection survives a receiver that pauses, as one with a slow disk does.
pub fn connect_for_uploads(config: kube::Config) -> Result<kube::Client, kube::Error> {
    build_client(config, outbound::Config::default())
}

/// Like [`connect`], for a webhook or a similar service: it may be behind a proxy, and may get a request twice.
pub fn connect_to_webhook(config: kube::Config) -> Result<kube::Client, kube::Error> {
    let policy = outbound::Config {
        proxy: Proxy::EnvironmentIfPublic,
        reuse: Reuse::RepeatingAll,
        ..Default::default()
    };
    build_client(config, policy)
}

pub(crate) fn service(config: kube::Config) -> Result<Connection, kube::Error> {
    build_service(config, for_api_server())
}

fn for_api_server() -> outbound::Config {
    outbound::Config { timeouts: Timeouts::FAIL_FAST, ..Default::default() }
}

fn build_client(config: kube::Config, policy: outbound::Config) -> Result<kube::Client, kube::Error> {
    let namespace = config.default_namespace.clone();
    Ok(kube::Client::new(build_service(config, policy)?, namespace))
}

fn build_service(config: kube::Config, policy: outbound::Config) -> Result<Connection, kube::Error> {
    let client = outbound_client(&config, policy)?;
    let http = tower::service_fn(move |request: Request<Body>| send(client.clone(), request).boxed());

    // A few quick retries; the library's own default backs off to a quarter of an hour.
    Ok(BoxCloneSyncService::new(
        ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::default())))
            .option_layer(config.auth_layer()?)
            .layer(config.extra_headers_layer()?)
            .service(http),
    ))
}

fn outbound_client(
    config: &kube::Config,
    mut policy: outbound::Config,
) -> Result<outbound::Client, kube::Error> {
    let invalid = |message: String| kube::Error::Service(message.into());

    if config.cluster_url.scheme_str() != Some("http") {
        policy.tls = Some(Arc::new(crate::tls::tls_config(config)?));
    }
    if let Some(name) = &config.tls_server_name {
        let parsed = rustls::pki_types::ServerName::try_from(name.clone());
        policy.server_name =
            Some(parsed.map_err(|error| invalid(format!("tls-server-name {name}: {error}")))?);
    }
    if let Some(url) = &config.proxy_url {
        policy.proxy = Proxy::Url(url.to_string());
        policy.proxy.check(&config.cluster_url).map_err(|error| invalid(format!("proxy-url: {error}")))?;
    }
    Ok(outbound::Client::new(policy))
}

async fn send(client: outbound::Client, request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
    let write = crate::LoggedWrite::begin(&request);
    let (head, body) = request.into_parts();
    let in_memory = body.try_clone();
    let body = match in_memory {
        Some(whole) => outbound::Body::Whole(whole.collect_bytes().await?),
        None => outbound::Body::stream(body),
    };

    let response = client.send(Request::from_parts(head, body)).await?;
    write.finish(response.status());
    Ok(response)
}
