//! A TTL cache of token authentication results. Concurrent lookups of one token share one call.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::user::UserInfo;
use aws_lc_rs::hmac;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::token_error::TokenError;
use crate::metrics::{Families, Family};
use crate::ttl_cache::TtlCache;

/// The user and the requested audiences that the token is valid for; `None` for an unknown token; or why the check
/// failed.
pub type Outcome = Result<Option<(UserInfo, Vec<String>)>, TokenError>;

/// The maximum number of cached tokens.
const CACHE_ENTRIES_MAX: usize = 32_768;
/// How long a look-up may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

type Digest = [u8; 32];
type Lookup = Shared<BoxFuture<'static, Outcome>>;

pub struct TokenCache {
    success_ttl: Duration,
    failure_ttl: Duration,
    /// Cache keys are HMACs, so that tokens are not kept in memory and clients cannot choose their keys.
    key: hmac::Key,
    known: TtlCache<Digest, Outcome>,
    in_flight: Mutex<HashMap<Digest, Lookup>>,
    requests: Arc<Family>,
    fetches: Arc<Family>,
}

impl TokenCache {
    /// A TTL of zero disables caching. Errors are never cached.
    pub fn new(
        success_ttl: Duration,
        failure_ttl: Duration,
        clock: Clock,
        families: &Families,
    ) -> TokenCache {
        let mut secret = [0; 32];
        rand::Rng::fill_bytes(&mut rand::rng(), &mut secret);
        TokenCache {
            success_ttl,
            failure_ttl,
            key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            known: TtlCache::new(CACHE_ENTRIES_MAX, clock),
            in_flight: Mutex::default(),
            requests: families.counter(
                "authentication_token_cache_request_total",
                "Token cache lookups.",
                &["status"],
            ),
            fetches: families.counter(
                "authentication_token_cache_fetch_total",
                "Token fetches after a cache miss, by result.",
                &["status"],
            ),
        }
    }

    fn digest(&self, token: &str, audiences: &[String]) -> Digest {
        let mut context = hmac::Context::with_key(&self.key);
        let mut part = |text: &str| {
            context.update(&(text.len() as u32).to_be_bytes());
            context.update(text.as_bytes());
        };
        part(token);
        audiences.iter().for_each(|a| part(a));
        let mut out = [0; 32];
        out.copy_from_slice(context.sign().as_ref());
        out
    }

    /// The cached result for a token, or else that of `look_up`.
    pub async fn get(
        &self,
        token: &str,
        audiences: &[String],
        look_up: impl FnOnce() -> BoxFuture<'static, Outcome>,
    ) -> Outcome {
        let digest = self.digest(token, audiences);
        if let Some(outcome) = self.known.get(&digest) {
            self.requests.inc(&["hit"]);
            return outcome;
        }
        self.requests.inc(&["miss"]);
        let lookup = {
            let mut in_flight = self.in_flight.lock();
            let fresh = || {
                let bounded = tokio::time::timeout(LOOKUP_TIMEOUT, look_up());
                bounded
                    .map(|o| {
                        o.unwrap_or_else(|_| {
                            Err(TokenError::Unavailable("context deadline exceeded".to_owned()))
                        })
                    })
                    .boxed()
                    .shared()
            };
            in_flight.entry(digest).or_insert_with(fresh).clone()
        };
        let forget = Forget { cache: self, digest, lookup: lookup.clone() };
        let outcome = lookup.await;
        if forget.is_first() {
            self.fetches.inc(&[if outcome.is_ok() { "ok" } else { "error" }]);
            self.remember(digest, &outcome);
        }
        outcome
    }

    fn remember(&self, digest: Digest, outcome: &Outcome) {
        let ttl = match outcome {
            Ok(Some(_)) => self.success_ttl,
            Ok(None) => self.failure_ttl,
            Err(_) => return,
        };
        self.known.keep(digest, outcome.clone(), ttl);
    }
}

/// Removes an in-flight lookup when its first waiter finishes or is cancelled.
struct Forget<'a> {
    cache: &'a TokenCache,
    digest: Digest,
    lookup: Lookup,
}

impl Forget<'_> {
    /// Removes the lookup; returns whether it was still registered.
    fn is_first(&self) -> bool {
        let mut in_flight = self.cache.in_flight.lock();
        let ours = in_flight.get(&self.digest).is_some_and(|l| l.ptr_eq(&self.lookup));
        if ours {
            in_flight.remove(&self.digest);
        }
        ours
    }
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.is_first();
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[tokio::test]
    async fn caches_results_and_shares_concurrent_lookups() {
        let families = Families::default();
        let time = Arc::new(Mutex::new(Timestamp::UNIX_EPOCH));
        let clock = Clock::from_fn({
            let time = time.clone();
            move || *time.lock()
        });
        let cache = TokenCache::new(Duration::from_secs(10), Duration::from_secs(5), clock, &families);
        let calls = Arc::new(AtomicUsize::new(0));
        let look_up = |outcome: Outcome| {
            let calls = calls.clone();
            move || {
                async move {
                    calls.fetch_add(1, Ordering::SeqCst);
                    tokio::task::yield_now().await;
                    outcome
                }
                .boxed()
            }
        };
        let found: Outcome = Ok(Some((UserInfo::new("a", &[]), Vec::new())));
        let (x, y) = (vec!["x".to_owned()], vec!["y".to_owned()]);
        // Together, again, for others, and when it was forgotten.
        let both =
            tokio::join!(cache.get("t", &x, look_up(found.clone())), cache.get("t", &x, look_up(Ok(None))),);
        assert_eq!(both, (found.clone(), found.clone()));
        assert_eq!(cache.get("t", &x, look_up(Ok(None))).await, found);
        assert_eq!(calls.load(Ordering::SeqCst), 1);
        assert_eq!(cache.get("t", &y, look_up(Ok(None))).await, Ok(None));
        assert_eq!(cache.get("t", &y, look_up(found.clone())).await, Ok(None));
        *time.lock() += Duration::from_secs(6);
        assert_eq!(cache.get("t", &y, look_up(found.clone())).await, found);
        assert_eq!(cache.get("t", &x, look_up(Ok(None))).await, found);
        *time.lock() += Duration::from_secs(6);
        assert_eq!(cache.get("t", &x, look_up(Ok(None))).await, Ok(None));
        // Errors are not cached.
        for _ in 0..2 {
            let before = calls.load(Ordering::SeqCst);
            assert!(cache.get("e", &x, look_up(Err(TokenError::Invalid("no".into())))).await.is_err());
            assert_eq!(calls.load(Ordering::SeqCst), before + 1);
        }
        assert!(cache.in_flight.lock().is_empty());
    }
}
