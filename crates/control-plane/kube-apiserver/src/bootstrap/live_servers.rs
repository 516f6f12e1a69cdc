//! Tracks the cluster's live API servers. Each holds a leased key under the same prefix as upstream; the endpoints of
//! the `kubernetes` Service are derived from these keys.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use erased::Sort;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::json;
use storage::{Change, Error, Expect, KeyRange, LeaseId, RangeRequest, Store, WriteRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const KEYS: &str = "/registry/masterleases/";
/// A server that has not renewed its lease for so long is dead, as with upstream.
const LEASE_SECONDS: i64 = 15;
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// A failed renewal is retried early, so that one failure does not lose the lease.
const RETRY_AFTER: Duration = Duration::from_secs(2);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

pub struct LiveServers {
    store: Arc<dyn Store>,
    own: IpAddr,
    live: watch::Sender<Vec<IpAddr>>,
}

impl LiveServers {
    pub fn new(store: Arc<dyn Store>, own: IpAddr) -> LiveServers {
        LiveServers { store, own, live: watch::channel(Vec::new()).0 }
    }

    /// The addresses, in order; none before they are known.
    pub fn subscribe(&self) -> watch::Receiver<Vec<IpAddr>> {
        self.live.subscribe()
    }

    /// Renews this server's key and watches all keys until `shutdown`, then revokes the lease.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut lease = None;
        loop {
            let round = async {
                let renewed = self.renew(&mut lease).await;
                match renewed {
                    Ok(()) => self.follow().await,
                    Err(error) => Err(error),
                }
            };
            let Some(outcome) = shutdown.run_until_cancelled(round).await else { break };
            if let Err(error) = outcome {
                tracing::debug!(%error, "failed to renew this API server's lease");
                if shutdown.run_until_cancelled(tokio::time::sleep(RETRY_AFTER)).await.is_none() {
                    break;
                }
            }
        }
        if let Some(lease) = lease {
            // The other servers then remove this endpoint immediately.
            let _ = tokio::time::timeout(ANSWER_WITHIN, self.store.lease_revoke(lease)).await;
        }
    }

    fn key(&self) -> String {
        format!("{KEYS}{}", self.own)
    }

    async fn renew(&self, lease: &mut Option<LeaseId>) -> Result<(), Error> {
        let renewal = async {
            if let Some(id) = *lease {
                match self.store.lease_keep_alive(id).await {
                    Err(Error::LeaseNotFound) => *lease = None,
                    outcome => return outcome,
                }
            }
            let id = self.store.lease_grant(LEASE_SECONDS).await?;
            // The same value that upstream stores; upstream reads only the address.
            let value = json!({"kind": "Endpoints", "apiVersion": "v1", "metadata": {"generation": 1},
                "subsets": [{"addresses": [{"ip": self.own.to_string()}]}]});
            let change = Change::Put { value: value.to_string().into(), lease: id };
            self.store
                .write(WriteRequest { key: self.key().into(), expect: Expect::Anything, change })
                .await?;
            *lease = Some(id);
            Ok(())
        };
        let late = |_| Error::Unavailable("no answer in time".into());
        tokio::time::timeout(ANSWER_WITHIN, renewal).await.map_err(late)?
    }

    /// Watches the keys until the next lease renewal.
    async fn follow(&self) -> Result<(), Error> {
        let renew = tokio::time::sleep(RENEW_EVERY);
        tokio::pin!(renew);
        let range = KeyRange::prefix(KEYS);
        let response =
            self.store.range(RangeRequest { keys_only: true, ..RangeRequest::new(range.clone()) }).await?;
        let batches = self.store.watch(range, response.revision + 1).await?;
        // The store reports each write of any other key with an empty batch.
        let mut changes = batches.try_filter(|batch| std::future::ready(!batch.events.is_empty()));
        self.publish(response.kvs.iter().map(|kv| &kv.key[..]));
        tokio::select! {
            () = &mut renew => Ok(()),
            // Changes are rare, so any change causes a full relist.
            change = changes.next() => change.transpose().map(drop),
        }
    }

    fn publish<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let live = addresses(keys);
        self.live.send_if_modified(|known| {
            let changed = !live.is_empty() && *known != live;
            if changed {
                *known = live;
            }
            changed
        });
    }
}

/// In the order in which upstream lists them.
fn addresses<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Vec<IpAddr> {
    let address = |key: &'a [u8]| std::str::from_utf8(key).ok()?.strip_prefix(KEYS)?.parse().ok();
    let mut addresses: Vec<IpAddr> = keys.filter_map(address).collect();
    addresses.order_by_key(IpAddr::to_string);
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_name_addresses() {
        let keys = ["192.0.2.2", "192.0.2.10", "somebody", "2001:db8::1"].map(|name| format!("{KEYS}{name}"));
        let got: Vec<String> =
            addresses(keys.iter().map(String::as_bytes)).iter().map(IpAddr::to_string).collect();
        assert_eq!(got, ["192.0.2.10", "192.0.2.2", "2001:db8::1"]);
    }

    #[tokio::test]
    async fn only_a_change_of_the_servers_starts_another_round() {
        let (registry, _data) = crate::registry::testing::lagging_registry();
        let servers = LiveServers::new(registry.store.clone(), [192, 0, 2, 1].into());
        let put = async |key: String| {
            let change = Change::Put { value: "{}".into(), lease: 0 };
            servers
                .store
                .write(WriteRequest { key: key.into(), expect: Expect::Anything, change })
                .await
                .unwrap();
        };
        put(servers.key()).await;
        let mut live = servers.subscribe();
        let mut round = std::pin::pin!(servers.follow());
        tokio::select! {
            _ = &mut round => panic!("the round ended without a change"),
            _ = live.changed() => {}
        }

        put("/other".into()).await;
        assert!(tokio::time::timeout(Duration::from_millis(100), &mut round).await.is_err());

        put(format!("{KEYS}192.0.2.2")).await;
        tokio::time::timeout(RENEW_EVERY / 2, round).await.unwrap().unwrap();
    }
}
