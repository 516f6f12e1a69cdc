//! Refuses the first start of a restored cluster while its original still runs. The copy's node would run the
//! workloads a second time, with the real Secrets.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use data_dir::{Marker, Stage};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::life;
use storage::KeyRange;

/// Where the store has the addresses of the cluster's API servers.
const ENDPOINTS: &str = "/registry/endpointslices/default/kubernetes";

/// Fails if a snapshot was just restored into `data_dir`, and a server of its cluster is ready elsewhere.
pub async fn check_is_stopped(data_dir: &Path) -> Result<()> {
    let marker = Marker::read(data_dir)?.unwrap_or_default();
    if marker.stage != Some(Stage::Restored) || marker.rehearsal {
        return Ok(());
    }

    let Some(endpoints) = saved_endpoints(data_dir) else { return Ok(()) };
    let path = data_dir.join("pki/ca.crt");
    let authorities = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;

    if let Some(address) = backup::restore::find_original(&endpoints, authorities).await? {
        bail!(
            "the cluster of the restored snapshot still runs, with a server at {address}, so its applications would run \
             twice. First run isopod down on each of its servers. To only try a snapshot, restore it with --rehearse"
        );
    }
    Ok(())
}

/// `None` if they cannot be read, as when `--encryption-provider-config` covers them. That must not prevent a recovery.
fn saved_endpoints(data_dir: &Path) -> Option<EndpointSlice> {
    let store = life::lock_store(data_dir).ok()?;
    let found = etcd::read_range(Arc::new(store), KeyRange::key(ENDPOINTS)).ok()?;
    serde_json::from_slice(&found.kvs.first()?.value).ok()
}

#[cfg(test)]
mod tests {
    use fixtures::{Answer, Service, Wait};
    use serde_json::json;
    use storage::{Change, Expect, Store, WriteRequest};

    use super::*;

    /// Writes the CA and the store of a cluster whose only server is `original`.
    async fn write_cluster(data_dir: &Path, original: &Service) {
        std::fs::create_dir(data_dir.join("pki")).unwrap();
        std::fs::write(data_dir.join("pki/ca.crt"), &original.authority).unwrap();

        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"namespace": "default", "name": "kubernetes"},
            "endpoints": [{"addresses": [original.address.ip()]}], "ports": [{"port": original.address.port()}]});
        let disk = Arc::new(life::lock_store(data_dir).unwrap());
        let store: Arc<dyn Store> = Arc::new(etcd::Engine::open(disk, etcd::Options::default()).unwrap());
        let change = Change::Put { value: slice.to_string().into(), lease: 0 };
        store.write(WriteRequest { key: ENDPOINTS.into(), expect: Expect::Absent, change }).await.unwrap();

        drop(store);
        Wait::seconds(10).until("the store is closed", async || life::lock_store(data_dir).is_ok()).await;
    }

    #[tokio::test]
    async fn only_the_first_start_after_a_restore_is_refused_beside_the_original() {
        let original = Service::https(|_| Answer::code(200));
        let directory = tempfile::tempdir().unwrap();
        write_cluster(directory.path(), &original).await;

        for (stage, rehearsal, is_refused) in
            [(Stage::Restored, false, true), (Stage::Restored, true, false), (Stage::Member, false, false)]
        {
            let marker = Marker { stage: Some(stage), rehearsal, ..Marker::default() };
            marker.write(directory.path()).unwrap();

            let outcome = check_is_stopped(directory.path()).await;
            assert_eq!(outcome.is_err(), is_refused, "{outcome:?}");
        }
    }
}
