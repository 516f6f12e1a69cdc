//! The TXT records that may exist at the DNS provider. Each is stored before it is added, so that any server can remove
//! exactly these after a crash.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use client::Client;
use dns_challenge::{CHANGE_TIMEOUT, Record, Solver};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, PostParams, Preconditions};
use serde::{Deserialize, Serialize};

use crate::NAMESPACE;
use crate::privileged::acme::issuance::now;

/// It exists only while it has an entry.
pub const CONFIG_MAP: &str = "isopod-acme-dns-records";
const KEY: &str = "records";
/// Until then, a request of a former leader may still add a record that has just been removed.
const SETTLED_AFTER_SECONDS: i64 = CHANGE_TIMEOUT.as_secs().cast_signed();
const GIVEN_UP_AFTER_SECONDS: i64 = 7 * 24 * 3600;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    record: Record,
    /// When it was about to be added, in seconds since 1970.
    at: i64,
}

/// What a clean-up has left.
#[derive(Default)]
pub struct Remains {
    /// Whether another one is needed.
    pub has_entries: bool,
    /// Why records that seem to exist could not be removed.
    pub failures: Vec<String>,
}

pub struct PendingRecords(pub Client);

fn entries(map: &ConfigMap) -> Result<Vec<Entry>> {
    let Some(text) = map.data.as_ref().and_then(|data| data.get(KEY)) else { return Ok(vec![]) };
    serde_json::from_str(text).with_context(|| format!("the ConfigMap {NAMESPACE}/{CONFIG_MAP} is malformed"))
}

impl PendingRecords {
    /// Stores a record, and then adds it. After a failure, [`PendingRecords::clean_up`] takes care of it.
    pub async fn add(&self, solver: &Solver, record: &Record) -> Result<()> {
        self.set(record, Some(now())).await.context("record the TXT record before adding it")?;
        solver.add(record).await
    }

    /// Removes a record that [`PendingRecords::add`] has added.
    pub async fn remove(&self, solver: &Solver, record: &Record) -> Result<()> {
        solver.remove(record).await?;
        self.set(record, None).await.context("record the removal of a TXT record")
    }

    /// Removes all records. No order may be under way. Without credentials, it only drops the oldest entries.
    pub async fn clean_up(&self, solver: Option<&Solver>) -> Result<Remains> {
        let mut remains = Remains::default();
        for Entry { record, at } in entries(&self.read().await?)? {
            let age = now() - at;
            let is_settled = age >= SETTLED_AFTER_SECONDS;

            let mut is_gone = false;
            if let Some(solver) = solver {
                match solver.remove(&record).await {
                    Ok(()) => is_gone = is_settled,
                    // Wrong credentials can neither remove a record nor have added it.
                    Err(_) if is_settled && solver.is_gone(&record).await => is_gone = true,
                    Err(error) => remains.failures.extend(is_settled.then(|| format!("{error:#}"))),
                }
            }

            if is_gone {
                tracing::info!(name = record.name, "cleaned up the TXT record of an unfinished ACME order");
            } else if age >= GIVEN_UP_AFTER_SECONDS {
                tracing::warn!(
                    name = record.name,
                    value = record.value,
                    "giving up on a TXT record; remove it by hand"
                );
            } else {
                remains.has_entries = true;
                continue;
            }
            self.set(&record, None).await.context("record the removal of a TXT record")?;
        }
        Ok(remains)
    }

    async fn read(&self) -> Result<ConfigMap> {
        let map = self.0.namespaced::<ConfigMap>(NAMESPACE).get_opt(CONFIG_MAP).await;
        Ok(map.context("read the list of TXT records")?.unwrap_or_default())
    }

    /// Stores a record with its time, or forgets it. Fails if another server writes meanwhile.
    async fn set(&self, record: &Record, at: Option<i64>) -> Result<()> {
        let mut map = self.read().await?;
        let mut all = entries(&map)?;
        all.retain(|entry| entry.record != *record);
        all.extend(at.map(|at| Entry { record: record.clone(), at }));

        map.metadata.name = Some(CONFIG_MAP.to_owned());
        map.data = Some(BTreeMap::from([(KEY.to_owned(), serde_json::to_string(&all)?)]));
        let maps = self.0.namespaced::<ConfigMap>(NAMESPACE);
        match (map.metadata.resource_version.clone(), all.is_empty()) {
            (None, true) => {}
            (None, false) => drop(maps.create(&PostParams::default(), &map).await?),
            (Some(_), false) => drop(maps.replace(CONFIG_MAP, &PostParams::default(), &map).await?),
            (resource_version, true) => {
                let preconditions = Some(Preconditions { resource_version, uid: None });
                maps.delete(CONFIG_MAP, &DeleteParams { preconditions, ..DeleteParams::default() }).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_entries_are_read_and_written_alike() {
        let text = concat!(
            r#"[{"name":"_acme-challenge.example.com","zone":"example.com","value":"a","at":1},"#,
            r#"{"name":"lab.duckdns.org","zone":"duckdns.org","value":"b","displaced":"theirs","at":2}]"#
        );
        let map = ConfigMap {
            data: Some([("records".to_owned(), text.to_owned())].into()),
            ..ConfigMap::default()
        };

        let read = entries(&map).unwrap();
        assert_eq!((read[1].record.displaced.as_deref(), read[1].at), (Some("theirs"), 2));
        assert_eq!(serde_json::to_string(&read).unwrap(), text);
    }
}
