//! Puts the addresses and credentials of a kubeconfig on top of the [`outbound`] client.

use std::sync::Arc;

use futures::FutureExt;
use http::{HeaderName, HeaderValue, Request, Response};
use kube::client::{Body, ConfigExt};
use outbound::{Multiplexer, Proxy, ResponseBody, Reuse, Timeouts};
use tower::retry::RetryLayer;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceBuilder};

use crate::retry::Retries;

/// The service that sends a client's requests.
pub(crate) type Connection = BoxCloneSyncService<Request<Body>, Response<ResponseBody>, BoxError>;

/// Builds a client of an API server, which speaks HTTP/2 if the server does. Use it instead of the library's own
/// constructor, whose clients trust a CA that has expired and do not notice a dead peer. The timeouts are those of
/// [`outbound`], not the configuration's.
pub fn connect(config: kube::Config) -> Result<kube::Client, kube::Error> {
    let namespace = config.default_namespace.clone();
    Ok(kube::Client::new(service(config)?, namespace))
}

/// Like [`connect`], for long uploads: each has an HTTP/1.1 connection of its own, which survives a receiver that
/// pauses, as one with a slow disk does.
pub fn connect_for_uploads(config: kube::Config) -> Result<kube::Client, kube::Error> {
    connect_over_http1(config, outbound::Config::default())
}

/// Like [`connect`], for a webhook or a similar service: it may be behind a proxy, may get a request twice, and is
/// called over HTTP/1.1.
pub fn connect_to_webhook(config: kube::Config) -> Result<kube::Client, kube::Error> {
    let policy = outbound::Config {
        proxy: Proxy::EnvironmentIfPublic,
        reuse: Reuse::RepeatingAll,
        ..Default::default()
    };
    connect_over_http1(config, policy)
}

fn connect_over_http1(config: kube::Config, policy: outbound::Config) -> Result<kube::Client, kube::Error> {
    let client = Multiplexer::without_http2(outbound_config(&config, policy)?);
    Ok(kube::Client::new(build_service(&config, client)?, config.default_namespace))
}

pub(crate) fn service(config: kube::Config) -> Result<Connection, kube::Error> {
    let policy = outbound::Config { timeouts: Timeouts::FAIL_FAST, ..Default::default() };
    let policy = outbound_config(&config, policy)?;

    // As in client-go, this variable is the way around a proxy that mishandles HTTP/2.
    let client = match std::env::var_os("DISABLE_HTTP2").is_some_and(|value| !value.is_empty()) {
        true => Multiplexer::without_http2(policy),
        false => Multiplexer::new(policy, config.cluster_url.clone()),
    };
    build_service(&config, client)
}

fn build_service(config: &kube::Config, client: Multiplexer) -> Result<Connection, kube::Error> {
    let http = tower::service_fn(move |request: Request<Body>| send(client.clone(), request).boxed());

    Ok(BoxCloneSyncService::new(
        ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .option_layer(config.default_retry.then(|| RetryLayer::new(Retries::default())))
            .option_layer(config.auth_layer()?)
            .layer(impersonate_by_headers(config.clone())?.extra_headers_layer()?)
            .service(http),
    ))
}

/// Turns the impersonated user and groups into plain headers, because `kube` refuses names beyond ASCII.
fn impersonate_by_headers(mut config: kube::Config) -> Result<kube::Config, kube::Error> {
    let user = config.auth_info.impersonate.take().map(|user| ("impersonate-user", user));
    let groups = config.auth_info.impersonate_groups.take().unwrap_or_default();

    for (header, name) in user.into_iter().chain(groups.into_iter().map(|group| ("impersonate-group", group)))
    {
        let name =
            HeaderValue::from_bytes(name.as_bytes()).map_err(|error| kube::Error::HttpError(error.into()))?;
        config.headers.push((HeaderName::from_static(header), name));
    }
    Ok(config)
}

/// Adds the TLS settings and the proxy of `config` to `policy`.
fn outbound_config(
    config: &kube::Config,
    mut policy: outbound::Config,
) -> Result<outbound::Config, kube::Error> {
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
    Ok(policy)
}

async fn send(client: Multiplexer, request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
    let write = crate::LoggedWrite::begin(&request);
    let counted = crate::RequestMetrics::of_process().begin(&request);
    let (head, body) = request.into_parts();
    let in_memory = body.try_clone();
    let body = match in_memory {
        Some(whole) => outbound::Body::Whole(whole.collect_bytes().await?),
        None => outbound::Body::stream(body),
    };

    let response = client.send(Request::from_parts(head, body)).await;
    counted.finish(response.as_ref().ok().map(Response::status));
    let response = response?;
    write.finish(response.status());
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impersonated_names_may_go_beyond_ascii() {
        let mut config = kube::Config::new("http://127.0.0.1".parse().unwrap());
        config.auth_info.impersonate = Some("jörg".into());
        config.auth_info.impersonate_groups = Some(vec!["büro".into()]);

        let config = impersonate_by_headers(config).unwrap();

        let sent =
            Vec::from_iter(config.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())));
        assert_eq!(sent, [("impersonate-user", "jörg".as_bytes()), ("impersonate-group", "büro".as_bytes())]);
        config.extra_headers_layer().unwrap();
    }
}
