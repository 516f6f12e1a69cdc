//! Puts a [`Stamp`] on each request of a command, so that the history knows which change a write is part of.
//!
//! A process makes one change at a time, through many clients, so the stamp belongs to the process. It stays until the
//! next change begins: what a command writes after it has closed its entry is still part of that change.

use std::sync::{Mutex, MutexGuard, PoisonError};

use history::Stamp;
use http::{HeaderValue, Request};
use jiff::Timestamp;
use kube::client::Body;

use crate::volumes::short_hash;

static CURRENT: Mutex<Option<Stamp>> = Mutex::new(None);

fn current() -> MutexGuard<'static, Option<Stamp>> {
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Stamps all further requests with the ID of a journal entry.
pub fn set_id(id: &str) {
    id.clone_into(&mut current().get_or_insert_default().id);
}

/// Stamps all further requests as those of an undo of objects. Its ID is made up, until an entry is opened.
pub fn begin_undo(undoes_since: Option<Timestamp>) {
    let id = format!("undo-{:.10}", short_hash(&[&Timestamp::now().to_string()]));
    *current() = Some(Stamp { id, undoes_since });
}

/// Returns a client that sends the requests of `kube` with the stamp that the process has at that moment.
pub fn client(kube: kube::Client) -> kube::Client {
    with_stamp_from(kube, || current().clone())
}

fn with_stamp_from(kube: kube::Client, stamp: fn() -> Option<Stamp>) -> kube::Client {
    let namespace = kube.default_namespace().to_owned();
    let send = move |mut request: Request<Body>| {
        if let Some(value) = stamp().and_then(|stamp| HeaderValue::try_from(stamp.to_string()).ok()) {
            request.headers_mut().insert(Stamp::HEADER, value);
        }
        let kube = kube.clone();
        async move { kube.send(request).await }
    };
    kube::Client::new(tower::service_fn(send), namespace)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Returns the stamp that a server sees.
    async fn sent(wrap: fn(kube::Client) -> kube::Client) -> Option<Stamp> {
        let echo = tower::service_fn(async |request: Request<Body>| {
            let header = request.headers().get(Stamp::HEADER).map(|value| value.as_bytes().to_vec());
            Ok::<_, Infallible>(http::Response::new(Body::from(header.unwrap_or_default())))
        });
        let request = Request::delete("/api/v1/namespaces/shop").body(Vec::new()).unwrap();
        Stamp::parse(&wrap(kube::Client::new(echo, "shop")).request_text(request).await.unwrap())
    }

    #[tokio::test]
    async fn a_request_has_a_stamp_only_during_a_change() {
        assert_eq!(sent(|kube| with_stamp_from(kube, || None)).await, None);

        // Other tests open entries in this process, so only the time is certain.
        begin_undo(Some(Timestamp::UNIX_EPOCH));
        set_id("change-1f");
        let stamp = sent(client).await.unwrap();
        assert!(!stamp.id.starts_with("undo-") && stamp.undoes_since == Some(Timestamp::UNIX_EPOCH));
    }
}
