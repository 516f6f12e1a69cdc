//! Claims that the controller has created and its informer has not observed yet. Their names are generated, so the
//! API server would accept a duplicate.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The informer never reports a claim that comes and goes between two lists.
const TIMEOUT: Duration = Duration::from_secs(3600);

struct Created {
    owner_uid: String,
    entry: String,
    at: Instant,
}

/// By the claim's key. Nearly empty unless the informer lags.
#[derive(Default)]
pub(super) struct Unobserved(Mutex<HashMap<String, Created>>);

impl Unobserved {
    pub(super) fn remember(&self, key: String, owner_uid: &str, entry: &str) {
        let created =
            Created { owner_uid: owner_uid.to_owned(), entry: entry.to_owned(), at: Instant::now() };
        let mut claims = self.0.lock();
        claims.retain(|_, claim| created.at.duration_since(claim.at) < TIMEOUT);
        claims.insert(key, created);
    }

    pub(super) fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }

    /// The key of the claim that was created for an entry of an owner.
    pub(super) fn find(&self, owner_uid: &str, entry: &str) -> Option<String> {
        let claims = self.0.lock();
        let found = claims.iter().find(|(_, claim)| claim.owner_uid == owner_uid && claim.entry == entry);
        found.map(|(key, _)| key.clone())
    }
}
