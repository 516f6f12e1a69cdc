//! EventRateLimit: token buckets that keep a flood of events out of the store.

use std::collections::HashMap;

use anyhow::ensure;
use api::value::Read;
use apimachinery::status::Status;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::configuration_file::decode;
use super::{Context, aggregate};
use crate::interfaces::AdmissionRequest;

const BUCKETS_DEFAULT: usize = 4096;

/// What the events that share a bucket have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Scope {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Limit {
    #[serde(rename = "type")]
    scope: Scope,
    qps: u32,
    burst: u32,
    /// The number of buckets; 0 for the default.
    #[serde(default)]
    cache_size: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(super) struct Settings {
    limits: Vec<Limit>,
}

impl Settings {
    pub(super) fn parse(text: &[u8]) -> anyhow::Result<Settings> {
        let settings: Settings =
            decode(text, &[("eventratelimit.admission.k8s.io/v1alpha1", "Configuration")])?;
        ensure!(!settings.limits.is_empty(), "limits: must not be empty");
        for (i, limit) in settings.limits.iter().enumerate() {
            ensure!(limit.qps > 0 && limit.burst > 0, "limits[{i}]: qps and burst must be positive");
        }
        Ok(settings)
    }
}

struct Bucket {
    tokens: f64,
    used: Timestamp,
}

/// Token buckets by the hash of their key. Keys are hashed, because clients choose their length.
type Buckets = HashMap<[u8; 32], Bucket>;

impl Limit {
    fn key(&self, request: &AdmissionRequest<'_>) -> String {
        const CORE: [&str; 3] = ["source.component", "source.host", "involvedObject"];
        const EVENTS: [&str; 3] = ["reportingController", "reportingInstance", "regarding"];
        match self.scope {
            Scope::Server => String::new(),
            Scope::Namespace => request.namespace.to_owned(),
            Scope::User => request.user.name.clone(),
            Scope::SourceAndObject => {
                let event = &*request.object;
                let [component, host, object] = if event.has("regarding") { EVENTS } else { CORE };
                let object = ["kind", "namespace", "name", "uid", "apiVersion"]
                    .map(|field| event.at(object).text(field));
                [event.text(component), event.text(host), &object.concat()].concat()
            }
        }
    }

    /// Takes a token, if there is one. A new bucket may replace the one that was unused longest.
    fn take(&self, buckets: &mut Buckets, key: &str, now: Timestamp) -> bool {
        let key: [u8; 32] = Sha256::digest(key).into();
        let buckets_max = if self.cache_size == 0 { BUCKETS_DEFAULT } else { self.cache_size };
        if buckets.len() >= buckets_max
            && !buckets.contains_key(&key)
            && let Some(oldest) = buckets.iter().min_by_key(|(_, bucket)| bucket.used).map(|(key, _)| *key)
        {
            buckets.remove(&oldest);
        }
        let burst = f64::from(self.burst);
        let bucket = buckets.entry(key).or_insert(Bucket { tokens: burst, used: now });
        let seconds = now.duration_since(bucket.used).as_secs_f64().max(0.0);
        let tokens = burst.min(bucket.tokens + seconds * f64::from(self.qps));
        let available = tokens >= 1.0;
        *bucket = Bucket { tokens: if available { tokens - 1.0 } else { tokens }, used: now };
        available
    }
}

pub(super) struct Limits(Vec<(Limit, Mutex<Buckets>)>);

impl Limits {
    pub(super) fn new(settings: &Settings) -> Limits {
        Limits(settings.limits.iter().map(|limit| (*limit, Mutex::default())).collect())
    }

    /// Every limit is charged, also if another refuses the event.
    pub(super) fn validate(&self, context: &Context, request: &AdmissionRequest<'_>) -> Result<(), Status> {
        if request.resource != "events" || !matches!(request.group, "" | "events.k8s.io") || request.dry_run {
            return Ok(());
        }
        let mut reached = Vec::new();
        for (limit, buckets) in &self.0 {
            let key = limit.key(request);
            if !limit.take(&mut buckets.lock(), &key, context.clock.now()) {
                reached.push(format!("limit reached on type {:?} for key {key}", limit.scope));
            }
        }
        match reached.is_empty() {
            true => Ok(()),
            false => Err(Status::too_many_requests(format!("Too many requests: {}", aggregate(&reached)), 0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use apimachinery::clock::Clock;
    use serde_json::json;

    use super::*;
    use crate::admission::testing::{Request, context};

    #[test]
    fn events_share_a_bucket_by_the_type_of_the_limit() {
        let context =
            Context { clock: Clock::from_fn(|| Timestamp::UNIX_EPOCH), ..context(&Default::default()) };
        // A first event, one in another namespace, one of another user, one about another object.
        let events = [("a", "u", "p"), ("b", "u", "p"), ("a", "v", "p"), ("a", "u", "q")];
        for (scope, want) in [
            (Scope::Server, [true, false, false, false]),
            (Scope::Namespace, [true, true, false, false]),
            (Scope::User, [true, false, true, false]),
            (Scope::SourceAndObject, [true, false, false, true]),
        ] {
            for (group, field) in [("", "involvedObject"), ("events.k8s.io", "regarding")] {
                let limits =
                    Limits::new(&Settings { limits: vec![Limit { scope, qps: 1, burst: 1, cache_size: 0 }] });
                let accepted = events.map(|(namespace, user, object)| {
                    let event = json!({"metadata": {"namespace": namespace}, field: {"name": object}});
                    let mut request = Request::create(group, "events", event);
                    request.user.name = user.to_owned();
                    request.with(|r| limits.validate(&context, r)).map_err(|status| status.code)
                });
                assert_eq!(
                    accepted,
                    want.map(|accepted| if accepted { Ok(()) } else { Err(429) }),
                    "{scope:?} {group}"
                );
            }
        }
    }

    #[test]
    fn buckets_refill_up_to_the_burst_and_are_limited_in_number() {
        let (limit, mut buckets) =
            (Limit { scope: Scope::User, qps: 2, burst: 3, cache_size: 2 }, Buckets::new());
        for (key, milliseconds, want) in
            [("a", 0, 3), ("a", 600, 1), ("a", 9000, 3), ("b", 9001, 3), ("c", 9002, 3), ("b", 9003, 0)]
        {
            let now = Timestamp::UNIX_EPOCH + Duration::from_millis(milliseconds);
            let taken = (0..9).filter(|_| limit.take(&mut buckets, key, now)).count();
            assert_eq!(taken, want, "{key} at {milliseconds}");
        }
        assert_eq!(buckets.len(), 2);
    }
}
