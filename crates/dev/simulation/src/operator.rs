//! Follows the ledgers as an operator does: it lists once, and resumes its watch at any server after each break.

use std::time::Duration;

use anyhow::{Result, bail};
use futures::TryStreamExt;
use http::Request;
use kube::api::WatchEvent;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use crate::invariants::ledgers;
use crate::network::Link;
use crate::object::{Object, items, text};
use crate::{chance, trace};

const LEDGERS: &str = "/apis/example.com/v1/ledgers";

pub async fn run(link: Link) {
    loop {
        if let Err(error) = list_and_watch(&link).await {
            trace::line("operator", error);
        }
        link.world.state.lock().operator_cache.clear();
        sleep(Duration::from_secs(5)).await;
    }
}

async fn list_and_watch(link: &Link) -> Result<()> {
    let client = link.kube();
    let list: Value = client.request(Request::get(LEDGERS).body(Vec::new())?).await?;
    let mut revision = revision_of(&list);
    for ledger in items(&list["items"]) {
        remember(link, ledger)?;
    }

    loop {
        let seconds = chance::one_of([1, 10, 300]);
        let path = format!("{LEDGERS}?watch=true&resourceVersion={revision}&timeoutSeconds={seconds}");
        let events = client.request_events::<Value>(Request::get(path).body(Vec::new())?).await?;
        let mut events = std::pin::pin!(events);

        while let Some(event) = events.try_next().await? {
            let ledger = match event {
                WatchEvent::Added(ledger) | WatchEvent::Modified(ledger) => {
                    remember(link, &ledger)?;
                    ledger
                }
                WatchEvent::Deleted(ledger) => {
                    link.world.state.lock().operator_cache.remove(text(&ledger["metadata"]["uid"]));
                    ledger
                }
                WatchEvent::Bookmark(_) => continue,
                WatchEvent::Error(status) => bail!("the watch failed: {status:?}"),
            };

            if revision_of(&ledger) <= revision {
                trace::fail(format_args!(
                    "a watch went from revision {revision} back to {}",
                    revision_of(&ledger)
                ));
            }
            revision = revision_of(&ledger);
        }
        sleep(chance::within_millis([10, 3_000])).await;
    }
}

fn revision_of(object: &Value) -> u64 {
    let revision = text(&object["metadata"]["resourceVersion"]).parse();
    revision.unwrap_or_else(|_| trace::fail(format_args!("{object} has no resourceVersion")))
}

fn remember(link: &Link, ledger: &Value) -> Result<()> {
    let ledger = Object::deserialize(ledger)?;

    // A server may never have loaded the last schema of a deleted CRD. Its objects cannot be written back any more.
    let exists = link.world.state.lock().by_uid(ledger.uid()).is_some();
    if exists && let Err(error) = ledgers::check_complete(&ledger) {
        trace::fail(format_args!("as the operator received it, {error}"));
    }

    link.world.state.lock().operator_cache.insert(ledger.uid().to_owned(), ledger.metadata.annotations.len());
    Ok(())
}
