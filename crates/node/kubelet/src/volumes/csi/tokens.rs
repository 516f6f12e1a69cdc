//! Tokens of a pod's service account: for the pod itself, and for drivers that act in its name.

use std::collections::HashMap;

use client::Client;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::Csi;
use crate::model::api_error::ApiError;
use crate::model::spec;

/// Under which drivers find the tokens.
pub const KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
const SECONDS: i64 = 3600;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    InvalidName(ApiError),
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error("failed to fetch token: {0}")]
    Refused(ApiError),
}

/// The pod's uid, the audience and the lifetime in seconds.
type Key = (String, String, i64);

#[derive(Clone)]
struct Issued {
    status: Value,
    issued_at: Timestamp,
    renew_at: Timestamp,
    expires: Timestamp,
}

/// The tokens given to drivers. Some drivers log in elsewhere again whenever a republish brings a new token.
#[derive(Default)]
pub(super) struct Cache(Mutex<HashMap<Key, Issued>>);

impl Cache {
    /// Awaits `request` once a fifth of the token's life is left, once a day in any case, and after the clock
    /// went back.
    async fn get<E: std::fmt::Display>(
        &self,
        key: Key,
        now: Timestamp,
        request: impl Future<Output = Result<Value, E>>,
    ) -> Result<Value, E> {
        let old = self.0.lock().get(&key).filter(|old| now < old.expires).cloned();
        if let Some(old) = old.as_ref().filter(|old| (old.issued_at..old.renew_at).contains(&now)) {
            return Ok(old.status.clone());
        }
        let status = match (request.await, old) {
            (Ok(status), _) => status,
            (Err(error), Some(old)) => {
                tracing::warn!(pod_uid = key.0, audience = key.1, %error, "failed to renew a service account token for a CSI driver; using the current token until it expires");
                return Ok(old.status);
            }
            (Err(error), None) => return Err(error),
        };
        if let Some(expires) =
            status["expirationTimestamp"].as_str().and_then(|t| t.parse::<Timestamp>().ok())
        {
            // If the API server's clock is ahead, the token expires sooner than it says.
            let life = expires.duration_since(now).min(SignedDuration::from_secs(key.2));
            let renew_at = now + (life * 4 / 5).min(SignedDuration::from_hours(24));
            self.0.lock().insert(key, Issued { status: status.clone(), issued_at: now, renew_at, expires });
        }
        Ok(status)
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().retain(|(pod, ..), _| pod != uid);
    }
}

/// Has a token issued that is good as long as the pod is there; the answer is the status of a TokenRequest.
pub async fn request(client: &Client, pod: &Pod, audience: &str, seconds: i64) -> Result<Value, Error> {
    let account = spec::spec(pod).service_account_name.as_deref().unwrap_or("default");
    let namespace = spec::namespace(pod);
    let audiences: Vec<&str> = if audience.is_empty() { vec![] } else { vec![audience] };
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": seconds,
            "boundObjectRef": {
                "apiVersion": "v1", "kind": "Pod", "name": spec::name(pod), "uid": spec::uid(pod),
            },
        },
    });
    let accounts = client::Resource::new("", "v1", "serviceaccounts");
    let uri =
        accounts.object_path(Some(namespace), account).map_err(|e| Error::InvalidName(e.into()))? + "/token";
    let request = http::Request::post(uri)
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(body.to_string().into_bytes())?;
    let answer = client.kube().request::<Value>(request).await;
    let mut answer = answer.map_err(|e| Error::Refused(e.into()))?;
    Ok(answer["status"].take())
}

/// The tokens that a driver wants, by audience, as JSON.
pub async fn of_pod(csi: &Csi, pod: &Pod, driver: &CSIDriverSpec) -> Result<Option<String>, Error> {
    let wanted = driver.token_requests.as_deref().unwrap_or_default();
    let mut tokens = Map::new();
    for token in wanted {
        let seconds = token.expiration_seconds.unwrap_or(SECONDS);
        let key = (spec::uid(pod).to_owned(), token.audience.clone(), seconds);
        let renewal = Box::pin(request(&csi.client, pod, &token.audience, seconds));
        let status = csi.tokens.get(key, Timestamp::now(), renewal).await?;
        let issued = json!({"token": status["token"], "expirationTimestamp": status["expirationTimestamp"]});
        tokens.insert(token.audience.clone(), issued);
    }
    Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_token_is_reused_until_near_expiry_and_while_renewal_fails() {
        let cache = Cache::default();
        let get = async |uid: &str, second: i64, issued: Option<&str>| {
            let at = |second| Timestamp::from_second(second).unwrap();
            let expires = at(second + 1000).to_string();
            let answer = issued.map(|token| json!({"token": token, "expirationTimestamp": expires}));
            let request = std::future::ready(answer.ok_or_else(String::new));
            let status = cache.get((uid.into(), "vault".into(), 1000), at(second), request).await;
            status.map(|status| status["token"].clone()).unwrap_or_default()
        };
        assert_eq!(get("a", 0, Some("first")).await, "first");
        assert_eq!(get("b", 0, Some("other")).await, "other");
        assert_eq!(get("a", 799, Some("second")).await, "first");
        assert_eq!(get("a", 800, Some("second")).await, "second");
        assert_eq!(get("a", 1799, None).await, "second");
        assert_eq!(get("a", 1800, None).await, Value::Null);
        assert_eq!(get("a", 700, Some("after the clock went back")).await, "after the clock went back");
        cache.forget("b");
        assert_eq!(get("b", 1, None).await, Value::Null);
    }
}
