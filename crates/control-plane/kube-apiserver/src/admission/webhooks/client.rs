//! Calls admission and conversion webhooks.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use outbound::{Addresses, Body, Clients, Proxy, Reuse, Timeouts};
use serde_json::Value;

use crate::interfaces::Objects;
use crate::service_reference::{self, ResolveError, ServiceReference};

const ANSWER_BYTES_MAX: usize = 16 << 20;

/// A call that got no usable response. The message begins with the request, as upstream prints it.
#[derive(Debug, thiserror::Error)]
#[error("Post {url:?}: {failure}")]
pub struct PostError {
    pub url: String,
    pub failure: PostFailure,
}

#[derive(Debug, thiserror::Error)]
pub enum PostFailure {
    /// The client configuration has to be corrected.
    #[error("{0}")]
    Configuration(String),
    #[error(transparent)]
    Resolve(ResolveError),
    /// The connection or the request failed, or the response is an error or not JSON.
    #[error("{0}")]
    Exchange(String),
    #[error("context deadline exceeded")]
    TimedOut,
}

/// Where a webhook listens.
#[derive(Debug)]
struct Target {
    url: String,
    /// Set if the webhook is a service.
    addresses: Option<Addresses>,
}

/// Calls webhooks and keeps their connections.
pub struct Client {
    clients: Clients,
}

impl Default for Client {
    fn default() -> Client {
        let config = outbound::Config {
            proxy: Proxy::EnvironmentIfPublic,
            reuse: Reuse::RepeatingAll,
            timeouts: Timeouts::NONE,
            ..Default::default()
        };
        Client { clients: Clients::new(config) }
    }
}

impl Client {
    /// Posts a review and returns the response.
    pub async fn post(
        &self,
        objects: &dyn Objects,
        client_config: &Value,
        review: &(impl serde::Serialize + Sync),
        timeout: Duration,
    ) -> Result<Value, PostError> {
        let Target { url, addresses } = target(objects, client_config, timeout)?;
        let call = async {
            let client = self
                .trusting(client_config)
                .map_err(|e| PostFailure::Configuration(format!("caBundle: {e}")))?;
            let body = serde_json::to_vec(review).map_err(|e| PostFailure::Exchange(e.to_string()))?;
            exchange(&client, &url, addresses, body).await.map_err(PostFailure::Exchange)
        };

        let answer = tokio::time::timeout(timeout, call).await.unwrap_or(Err(PostFailure::TimedOut));
        answer.map_err(|failure| PostError { url, failure })
    }

    fn trusting(&self, client_config: &Value) -> anyhow::Result<outbound::Client> {
        Ok(self.clients.get(&service_reference::trust(client_config)?, None)?)
    }
}

fn target(objects: &dyn Objects, config: &Value, timeout: Duration) -> Result<Target, PostError> {
    let with_timeout = |path: &str| {
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}timeout={}s", timeout.as_secs().max(1))
    };

    if let Some(url) = config["url"].as_str() {
        let invalid =
            |why: String| PostError { url: url.to_owned(), failure: PostFailure::Configuration(why) };
        let uri = url.parse::<http::Uri>().map_err(|e| invalid(e.to_string()))?;
        let authority = uri.authority().ok_or_else(|| invalid("no host in URL".to_owned()))?;
        let path = with_timeout(uri.path_and_query().map_or("/", |p| p.as_str()));
        return Ok(Target { url: format!("https://{authority}{path}"), addresses: None });
    }

    let service = ServiceReference::new(&config["service"]);
    let path = config["service"]["path"].as_str().filter(|path| !path.is_empty());
    let url = service.url(&with_timeout(path.unwrap_or("/")));
    match service.addresses(objects) {
        Ok(addresses) => Ok(Target { url, addresses: Some(addresses) }),
        Err(error) => Err(PostError { url, failure: PostFailure::Resolve(error) }),
    }
}

async fn exchange(
    client: &outbound::Client,
    url: &str,
    addresses: Option<Addresses>,
    body: Vec<u8>,
) -> Result<Value, String> {
    let mut request = http::Request::post(url)
        .header("content-type", "application/json")
        .header("accept", "application/json")
        .header("user-agent", "kube-apiserver-admission")
        .body(Body::Whole(body.into()))
        .map_err(|e| e.to_string())?;
    if let Some(addresses) = addresses {
        request.extensions_mut().insert(addresses);
    }

    let response = client.send(request).await.map_err(|e| e.to_string())?;
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX);
    let body = body.collect().await.map_err(|e| e.to_string())?.to_bytes();

    if !status.is_success() {
        let text = String::from_utf8_lossy(&body[..body.len().min(512)]).trim().to_owned();
        let verdict = if status.is_client_error() { "rejected our request with" } else { "answered" };
        return Err(format!("the server {verdict} {status}: {text}"));
    }
    serde_json::from_slice(&body).map_err(|e| format!("the answer is not JSON: {e}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base64::prelude::*;

    use super::*;
    use crate::security::testing::FakeObjects;
    use serde_json::json;

    #[test]
    fn client_configs_resolve_to_urls_and_addresses() {
        let objects = Arc::new(FakeObjects::default());
        objects.put(
            "",
            "services",
            json!({"metadata": {"namespace": "a", "name": "hook"},
            "spec": {"ports": [{"name": "x", "port": 443}]}}),
        );
        objects.put("discovery.k8s.io", "endpointslices", json!({
            "metadata": {"namespace": "a", "name": "hook-1", "labels": {"kubernetes.io/service-name": "hook"}},
            "ports": [{"name": "x", "port": 8443}],
            "endpoints": [{"addresses": ["10.0.0.2"], "conditions": {"ready": false}}, {"addresses": ["10.0.0.3"]}]}));
        let objects: &dyn Objects = &*objects;
        let timeout = Duration::from_secs(5);
        let service = json!({"service": {"namespace": "a", "name": "hook", "path": "/v"}});
        let found = target(objects, &service, timeout).unwrap();
        assert_eq!(found.url, "https://hook.a.svc:443/v?timeout=5s");
        assert_eq!(found.addresses, Some(Addresses::Known(vec!["10.0.0.3:8443".parse().unwrap()])));
        let url = target(objects, &json!({"url": "https://[::1]:99/x?y=z"}), timeout).unwrap();
        assert_eq!(url.url, "https://[::1]:99/x?y=z&timeout=5s");
        assert_eq!(url.addresses, None);
        let missing = json!({"service": {"namespace": "a", "name": "none"}});
        let error = target(objects, &missing, timeout).unwrap_err().to_string();
        assert_eq!(error, r#"Post "https://none.a.svc:443/?timeout=5s": service "none" not found"#);
    }

    #[tokio::test]
    async fn only_trusted_server_certificates_are_accepted() {
        let client = Client::default();
        tls_cases::check(async |server| {
            let _ = post(&client, server, &server.bundle).await;
        })
        .await;
    }

    #[tokio::test]
    async fn calls_share_a_connection_until_the_ca_bundle_changes() {
        let client = Client::default();
        let server = tls_cases::Server::trusted().await;
        for _ in 0..10 {
            post(&client, &server, &server.bundle).await.unwrap();
        }
        assert_eq!(server.connections(), 1);

        let other = tls_cases::Server::trusted().await;
        post(&client, &server, &other.bundle).await.unwrap_err();
    }

    async fn post(client: &Client, server: &tls_cases::Server, bundle: &str) -> Result<Value, PostError> {
        let config = json!({"url": server.url(), "caBundle": BASE64_STANDARD.encode(bundle)});
        client.post(&FakeObjects::default(), &config, &json!({}), Duration::from_secs(60)).await
    }
}
