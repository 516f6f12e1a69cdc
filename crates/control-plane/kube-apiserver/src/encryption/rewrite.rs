//! Finds the stored values that are not encrypted with the current key, and encrypts them with it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use storage::{Change, Error, Expect, KeyRange, KeyValue, RangeRequest, Store, WriteRequest};

use super::{ENCRYPTED, Encrypted, Unopened};

/// Values read at a time; each may be a megabyte.
const PAGE: usize = 100;

/// How the values of a resource are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Census {
    /// Encrypted with the key that encrypts new values.
    pub current: usize,
    /// Encrypted with another key of the configuration.
    pub outdated: usize,
    pub plain: usize,
    /// Encrypted with a key that the configuration lacks.
    pub unreadable: usize,
}

impl Encrypted {
    /// Counts the values below `prefix`.
    pub async fn census(&self, prefix: &str) -> Result<Census, Error> {
        self.visit(prefix, false).await
    }

    /// Writes each value below `prefix` anew that is not stored as a new one would be. Returns what it found before.
    pub async fn rewrite(&self, prefix: &str) -> Result<Census, Error> {
        self.visit(prefix, true).await
    }

    async fn visit(&self, prefix: &str, rewrite: bool) -> Result<Census, Error> {
        let (mut census, mut range) = (Census::default(), KeyRange::prefix(prefix.to_owned()));
        loop {
            let page =
                self.inner.range(RangeRequest { limit: PAGE, ..RangeRequest::new(range.clone()) }).await?;
            for kv in &page.kvs {
                self.visit_one(kv, rewrite, &mut census).await?;
            }
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => range.start = [&last.key[..], b"\0"].concat().into(),
                None => return Ok(census),
            }
        }
    }

    async fn visit_one(&self, kv: &Arc<KeyValue>, rewrite: bool, census: &mut Census) -> Result<(), Error> {
        let rules = self.shared.rules.load_full();
        let is_plain = !kv.value.starts_with(ENCRYPTED);
        let opened = match rules.of(&kv.key) {
            Some(rule) => rule.open(&kv.value, &kv.key).await,
            None if is_plain => Ok(super::config::Opened { value: None, stale: false }),
            None => Err(Unopened::Wrong(String::new())),
        };
        let opened = match opened {
            Ok(opened) => opened,
            Err(Unopened::NotNow(why)) => return Err(Error::Unavailable(format!("decrypting: {why}"))),
            Err(Unopened::Wrong(_)) => {
                census.unreadable += 1;
                return Ok(());
            }
        };
        match (is_plain, opened.stale) {
            (true, _) => census.plain += 1,
            (false, true) => census.outdated += 1,
            (false, false) => census.current += 1,
        }
        if rewrite && opened.stale {
            let value = opened.value.map_or_else(|| kv.value.clone(), Into::into);
            let change = Change::Put { value, lease: kv.lease };
            // If the condition fails, somebody has replaced or deleted the value.
            let expect = Expect::ModRevision(kv.mod_revision);
            self.write(WriteRequest { key: kv.key.clone(), expect, change }).await?;
        }
        Ok(())
    }
}
