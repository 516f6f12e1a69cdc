//! Reads earlier states of objects from the history. For Secrets, whose values the history leaves out, it also reads
//! the values that the servers keep separately.

use std::collections::{BTreeMap, BTreeSet};

use history::{Entry, Omission, Page, Query};
use jiff::Timestamp;
use recovery::object::{SECRET, kind};
use recovery::values::WITHHELD;

use crate::error::Error;
use crate::timeline;

/// The URL path at which a server answers a history query with the earlier values of Secrets.
pub const SECRETS_PATH: &str = "/isopod/v1/earlier-secrets";

/// How many history entries one request asks for.
pub const PAGE_SIZE: usize = 5000;

const NEEDS_SECRET_ACCESS: &str = "nothing was changed: an undo needs earlier values, which are shown only to those who \
    may read the Secrets of the object's namespace. Ask an administrator to run this command";

/// Whether the write is that of `kubectl rollout restart`. Between outlines, it would pass for a change.
fn is_restart(entry: &Entry) -> bool {
    !entry.changes.is_empty()
        && entry.changes.iter().all(|change| change.path.contains("kubectl.kubernetes.io/restartedAt"))
}

/// Whether `kind`, spelled as a user would give it to kubectl, means Secrets.
pub fn names_secrets(kind: &str) -> bool {
    matches!(kind.to_lowercase().trim_end_matches('.'), "secret" | "secrets")
}

/// A reader of the history, which remembers how far back the history reaches and which gaps it has.
pub struct Records {
    pub history: history::Client,
    /// The server's warnings about why history entries may be missing.
    pub warnings: BTreeSet<String>,
    /// The earliest time that the history covers. `Timestamp::MIN` until the first read.
    pub begins: Timestamp,
    /// The earliest time for which earlier values of Secrets are kept. `None` until a read of these values has
    /// succeeded, which needs a cluster administrator.
    pub secrets_begin: Option<Timestamp>,
    /// Warnings that say which earlier values of Secrets were dropped or are unreadable.
    pub secret_gaps: BTreeSet<String>,
    /// True if the history has no entries for Secrets at all, not even with their names.
    pub omits_secrets: bool,
    /// The entries that the reads so far would have returned, had the history not dropped them for lack of space.
    pub omissions: Vec<Omission>,
    /// True if the entries only serve to list changes. Then an outline stands for each state that the user may not see.
    pub accepts_outlines: bool,
}

impl Records {
    pub fn new(kube: kube::Client) -> Records {
        let history = history::Client::new(kube);
        Records {
            history,
            warnings: BTreeSet::new(),
            begins: Timestamp::MIN,
            secrets_begin: None,
            secret_gaps: BTreeSet::new(),
            omits_secrets: false,
            omissions: Vec::new(),
            accepts_outlines: false,
        }
    }

    /// Returns all history entries that match `query`, oldest first, each with the object as it was before the write.
    /// Fails if the query is for Secrets and the user may not read their earlier values. For a query of all kinds, such
    /// a user gets Secrets with [`WITHHELD`] as their data.
    ///
    /// Also fails if the user may not see the earlier states of the namespace or object that the query names. A query
    /// of the whole cluster leaves out such entries.
    pub async fn read(&mut self, query: Query) -> Result<Vec<Entry>, Error> {
        let is_required = names_secrets(&query.kind);
        self.read_all(query, is_required).await
    }

    /// Like [`Records::read`], but if the user may not read the earlier values of Secrets, returns their entries
    /// without the values instead of failing.
    pub async fn read_permitted(&mut self, query: Query) -> Result<Vec<Entry>, Error> {
        self.read_all(query, false).await
    }

    async fn read_all(&mut self, query: Query, needs_values: bool) -> Result<Vec<Entry>, Error> {
        let mut query = Query { with_objects: true, limit: PAGE_SIZE, ..query };
        let mut entries = BTreeMap::new();
        loop {
            let page = self.history.page(&query).await?;
            self.begins = page.begins;
            self.omits_secrets = page.omits_secrets;
            self.warnings.extend(page.warnings);
            self.omissions.extend(page.omissions);

            let is_specific = !query.namespace.is_empty() || !query.name.is_empty();
            if page.needs_secret_access && is_specific && !self.accepts_outlines {
                return Err(Error::Refused(NEEDS_SECRET_ACCESS.into()));
            }

            for mut entry in page.entries {
                if entry.values_hidden {
                    if !self.accepts_outlines || is_restart(&entry) {
                        continue;
                    }
                    entry.before = entry.before_or_outline();
                }
                if let Some(secret) = entry.before.as_mut().filter(|object| kind(object) == SECRET) {
                    secret["data"] = WITHHELD.into();
                }
                entries.insert((entry.time, entry.revision), entry);
            }
            match page.next {
                Some(next) => query.before = next,
                None => break,
            }
        }

        if let Some(page) = self.read_secrets(&query, needs_values).await? {
            self.secrets_begin = Some(page.begins);
            self.secret_gaps.extend(page.warnings);
            entries.extend(page.entries.into_iter().map(|entry| ((entry.time, entry.revision), entry)));
        }
        Ok(timeline::without_revoked_deletions(entries.into_values().collect()))
    }

    async fn read_secrets(&self, query: &Query, is_required: bool) -> Result<Option<Page>, Error> {
        if !names_secrets(&query.kind) && !query.kind.is_empty() {
            return Ok(None);
        }

        match self.history.page_from(SECRETS_PATH, query).await {
            Err(history::Error::Refused { code: 403, .. }) if is_required => {
                Err(Error::Refused("only cluster administrators can undo the changes of Secrets".into()))
            }
            Err(history::Error::Refused { code: 403, .. }) => Ok(None),
            answer => Ok(Some(answer?)),
        }
    }
}
