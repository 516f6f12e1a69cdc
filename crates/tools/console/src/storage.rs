//! The nodes' disks, and the claims with their use and last backup. `web/cluster.js` has the types.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use api::value::Read as _;
use backup::application_status;
use backup::status::{CONFIG_MAP, Status, VolumeBackup};
use client::Resource;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::objects::{self, Unread, amount, key, key_of};

const PARALLEL_NODES: usize = 64;
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// Nodes that have not answered by then count as not measured.
const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(30);

/// A kubelet's answers. Each is null if the node is down or the user may not ask it.
#[derive(Default)]
struct Report {
    summary: Value,
    local_volumes: Value,
}

/// By the names of the nodes.
type Reports = BTreeMap<String, Report>;

fn core(plural: &str) -> Resource {
    Resource::new("", "v1", plural)
}

async fn reports(cluster: &kube::Client, count_files: bool) -> Result<Reports, client::ApiError> {
    let nodes = objects::get(cluster, core("nodes").path(None)).await?.unwrap_or_default();
    let down = health::down_nodes(cluster).await;
    let mut requests = Vec::new();
    for name in
        nodes.list("items").iter().map(|node| node.text("metadata.name")).filter(|name| !down.contains(*name))
    {
        requests.push(report(cluster.clone(), name.to_owned(), count_files));
    }

    let answers = stream::iter(requests).buffer_unordered(PARALLEL_NODES);
    let mut reports: Reports = answers.take_until(tokio::time::sleep(ALL_NODES_TIMEOUT)).collect().await;
    reports.extend(down.into_iter().map(|name| (name, Report::default())));
    Ok(reports)
}

async fn report(cluster: kube::Client, node: String, count_files: bool) -> (String, Report) {
    let listing = format!("localVolumes?usage={count_files}");
    let (summary, local_volumes) =
        tokio::join!(ask_kubelet(&cluster, &node, "stats/summary"), ask_kubelet(&cluster, &node, &listing));
    (node, Report { summary: summary.unwrap_or_default(), local_volumes: local_volumes.unwrap_or_default() })
}

async fn ask_kubelet(cluster: &kube::Client, node: &str, route: &str) -> Option<Value> {
    let path = format!("{}/proxy/{route}", core("nodes").object_path(None, node).ok()?);
    let answer = client::JsonApi::new(cluster.clone()).with_timeout(NODE_TIMEOUT).get(&path).await;
    answer.inspect_err(|error| tracing::debug!(node, route, %error, "failed to ask a kubelet")).ok()
}

/// The disks of each node, by the keys of the map.
pub async fn disks(cluster: &kube::Client) -> Result<Value, client::ApiError> {
    let reports = reports(cluster, false).await?;
    Ok(reports.iter().map(|(node, report)| (key("Node", "", node), disks_of(report))).collect())
}

fn disks_of(report: &Report) -> Vec<Value> {
    let mut disks: Vec<Value> = Vec::new();
    for (content, disk) in [
        ("pods", report.summary.at("node.fs")),
        ("images", report.summary.at("node.runtime.imageFs")),
        ("volumes", report.local_volumes.at("disk")),
    ] {
        let capacity = disk.int("capacityBytes");
        let available = disk.int("availableBytes");
        if capacity <= 0 {
            continue;
        }

        // The statistics name no device, and are taken moments apart.
        let is_same = |known: &&mut Value| {
            known.int("capacity") == capacity
                && known.int("available").abs_diff(available) <= capacity.unsigned_abs() / 200
        };
        match disks.iter_mut().find(is_same) {
            Some(known) => known["holds"] = format!("{}, {content}", known.text("holds")).into(),
            None => disks.push(json!({"holds": content, "capacity": capacity, "available": available})),
        }
    }
    disks
}

/// The latest backup of the cluster, and that of each single application.
struct Latest {
    cluster: Status,
    applications: Vec<Status>,
}

impl Latest {
    /// `None` if the user may not read the cluster's.
    async fn read(cluster: &kube::Client) -> Result<Option<Latest>, client::ApiError> {
        let path = |name: &str| core("configmaps").object_path(Some("kube-system"), name);
        let status = match objects::get(cluster, path(CONFIG_MAP)?).await? {
            Ok(stored) => Status::of(&stored),
            Err(Unread::NotServed) => Status::default(),
            Err(Unread::Forbidden) => return Ok(None),
        };

        let mut applications = Vec::new();
        if let Ok(stored) = objects::get(cluster, path(application_status::CONFIG_MAP)?).await? {
            let stored = client::view(&stored)?;
            applications.extend(application_status::statuses(&stored).map(|(_, status)| status));
        }
        Ok(Some(Latest { cluster: status, applications }))
    }

    /// The newest copy of one place. Without any, the cluster's status says why.
    fn newest(&self, of: impl Fn(&Status) -> VolumeBackup) -> VolumeBackup {
        let copies = self.applications.iter().map(&of);
        copies.fold(of(&self.cluster), |newest, copy| if copy.time > newest.time { copy } else { newest })
    }

    fn of_volume(&self, volume: &Value, claim: &Value) -> VolumeBackup {
        self.newest(|status| status.of_volume(volume, claim))
    }

    /// By their labels, the host paths that have no claim.
    fn of_host_paths(&self, namespace: Option<&str>) -> BTreeMap<&str, VolumeBackup> {
        let mut paths = BTreeMap::from_iter(self.cluster.of_host_paths(namespace));
        for (label, copy) in self.applications.iter().flat_map(|status| status.of_host_paths(namespace)) {
            if copy.time > paths.get(label).and_then(|known| known.time) {
                paths.insert(label, copy);
            }
        }
        paths
    }
}

/// What the latest backups hold of the claims and host paths. Reading it asks no node.
pub struct Backups {
    latest: Latest,
    /// By the keys of the bound claims.
    claims: HashMap<String, VolumeBackup>,
}

impl Backups {
    /// `None` if the user may not read the status of the backups.
    pub async fn read(
        cluster: &kube::Client,
        namespace: Option<&str>,
    ) -> Result<Option<Backups>, client::ApiError> {
        let Some(latest) = Latest::read(cluster).await? else { return Ok(None) };
        let claims =
            objects::get(cluster, core("persistentvolumeclaims").path(namespace)).await?.unwrap_or_default();
        let volumes = objects::get(cluster, core("persistentvolumes").path(None)).await?.unwrap_or_default();

        let volumes: HashMap<_, _> =
            volumes.list("items").iter().map(|volume| (volume.text("metadata.name"), volume)).collect();
        let bound = claims.list("items").iter().filter_map(|claim| {
            let volume = volumes.get(claim.text("spec.volumeName"))?;
            Some((key_of("PersistentVolumeClaim", claim), latest.of_volume(volume, claim)))
        });
        let claims = bound.collect();
        Ok(Some(Backups { latest, claims }))
    }

    /// `None` if the claim or its volume was not found.
    pub fn of_claim(&self, namespace: &str, name: &str) -> Option<VolumeBackup> {
        self.claims.get(&key("PersistentVolumeClaim", namespace, name)).cloned()
    }

    /// For a path that a workload of this namespace mounts.
    pub fn of_host_path(&self, namespace: &str, path: &str) -> VolumeBackup {
        self.latest.newest(|status| status.of_host_path(namespace, path))
    }
}

/// Has the nodes count the files of their `local-path` volumes.
pub async fn volumes(cluster: &kube::Client, namespace: Option<&str>) -> Result<Value, client::ApiError> {
    let claims =
        client::JsonApi::new(cluster.clone()).get(&core("persistentvolumeclaims").path(namespace)).await?;
    let volumes = objects::get(cluster, core("persistentvolumes").path(None)).await?.unwrap_or_default();
    let backups = Latest::read(cluster).await?;
    let reports =
        if claims.list("items").is_empty() { Reports::new() } else { reports(cluster, true).await? };

    let mut rows = rows(claims.list("items"), volumes.list("items"), &reports, backups.as_ref());
    for (label, backup) in backups.iter().flat_map(|backups| backups.of_host_paths(namespace)) {
        rows.push(
            json!({"key": key("HostPath", "", label), "phase": "Bound", "class": "", "node": null, "size": 0,
            "used": null, "backup": backup}),
        );
    }
    Ok(rows.into())
}

fn rows(claims: &[Value], volumes: &[Value], reports: &Reports, backups: Option<&Latest>) -> Vec<Value> {
    let volumes: HashMap<_, _> =
        volumes.iter().map(|volume| (volume.text("metadata.name"), volume)).collect();
    let pods = reports.values().flat_map(|report| report.summary.list("pods"));
    let mounted: HashMap<_, _> = pods
        .flat_map(|pod| pod.list("volume"))
        // A block device has no inodes, and its use is not known.
        .filter(|volume| volume.int("usedBytes") > 0 || volume.int("inodes") > 0)
        .map(|volume| ((volume.text("pvcRef.namespace"), volume.text("pvcRef.name")), volume))
        .collect();

    let mut rows = Vec::new();
    for claim in claims {
        let is_bound = claim.text("status.phase") == "Bound";
        let volume = volumes.get(claim.text("spec.volumeName")).copied().filter(|_| is_bound);
        // The column of backups reports a volume that cannot be decoded.
        let local = volume.and_then(|volume| recovery::volumes::Volume::read(volume).ok()?);
        let name = (claim.text("metadata.namespace"), claim.text("metadata.name"));
        // The summary measures whole file systems, which may be larger than their claims.
        let file_system = mounted.get(&name).filter(|_| volume.is_some() && local.is_none());
        let used = match &local {
            Some(local) => counted_bytes(local, reports),
            None => file_system.map(|measured| measured.int("usedBytes")),
        };
        let size =
            claim.at(if is_bound { "status.capacity.storage" } else { "spec.resources.requests.storage" });
        let size = file_system.map_or(amount(size), |measured| measured.int("capacityBytes") as f64);
        let is_local = local.is_some() || claim.text("spec.storageClassName") == "local-path";
        let has_size = !(is_local && recovery::volumes::Volume::is_placeholder_capacity(size as u64));

        rows.push(json!({
            "key": key_of("PersistentVolumeClaim", claim),
            "phase": claim.text("status.phase"),
            "class": claim.text("spec.storageClassName"),
            "node": local.as_ref().map(recovery::volumes::Volume::node),
            "size": has_size.then_some(size),
            "used": used,
            "backup": backups.zip(volume).map(|(backups, volume)| backups.of_volume(volume, claim)),
        }));
    }
    rows
}

fn counted_bytes(volume: &recovery::volumes::Volume, reports: &Reports) -> Option<i64> {
    let directories = reports.get(volume.node())?.local_volumes.list("volumes");
    directories.iter().find(|directory| directory.text("name") == volume.directory())?.maybe_int("usedBytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        let disk = |available: i64| json!({"capacityBytes": 1000, "availableBytes": available});
        let mounted = json!({"pvcRef": {"namespace": "shop", "name": "data"}, "usedBytes": 900});
        Report {
            summary: json!({"node": {"fs": disk(500), "runtime": {"imageFs": disk(501)}}, "pods": [{"volume": [mounted]}]}),
            local_volumes: json!({"disk": disk(100), "volumes": [{"name": "directory", "usedBytes": 7}]}),
        }
    }

    fn status(time: &str, volume: &str) -> Status {
        serde_json::from_value(json!({"lastBackup": time, "volumes": [volume]})).unwrap()
    }

    #[test]
    fn the_newest_copy_counts_be_it_of_the_cluster_or_of_one_application() {
        let [first, second, third] = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"];
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "v"}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}});

        for (cluster, of_application, expected) in [
            (Status::default(), status(first, "v"), first),
            (status(second, "v"), status(third, "v"), third),
            (status(second, "v"), status(first, "v"), second),
            (status(second, "v"), status(third, "other"), second),
        ] {
            let latest = Latest { cluster, applications: vec![of_application] };
            assert_eq!(latest.of_volume(&volume, &claim).time, expected.parse().ok());
        }
    }

    #[test]
    fn each_disk_is_listed_once() {
        let disks = disks_of(&report());
        assert_eq!(
            disks.iter().map(|disk| disk.text("holds")).collect::<Vec<_>>(),
            ["pods, images", "volumes"]
        );
        assert!(disks_of(&Report::default()).is_empty());
    }

    #[test]
    fn a_claim_shows_its_own_use_and_only_a_backup_that_holds_it() {
        let claims = [json!({"metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": "v"},
            "status": {"phase": "Bound"}})];
        let local = |node: &str| {
            let annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path",
                "local.path.provisioner/selected-node": node});
            json!({"metadata": {"name": "v", "annotations": annotations}, "spec": {"local": {"path": "/directory"}}})
        };
        let reports = Reports::from([("a".to_owned(), report())]);
        let row = |volume: Value, saved: &str| {
            let latest = Latest { cluster: status("2026-01-02T03:30:00Z", saved), applications: Vec::new() };
            let row = &rows(&claims, &[volume], &reports, Some(&latest))[0];
            (row.maybe_int("used"), row.has("backup.time"))
        };

        assert_eq!(row(local("a"), "v"), (Some(7), true));
        assert_eq!(row(local("down"), "other"), (None, false));
        assert_eq!(row(json!({"metadata": {"name": "v"}, "spec": {"nfs": {}}}), "other"), (Some(900), false));
    }

    #[test]
    fn the_size_that_compose_requests_is_shown_only_where_it_is_provided() {
        for (class, size, is_shown) in
            [("local-path", "1Ti", false), ("local-path", "2Gi", true), ("san", "1Ti", true)]
        {
            let claim = json!({"spec": {"storageClassName": class},
                "status": {"phase": "Bound", "capacity": {"storage": size}}});
            assert_eq!(
                rows(&[claim], &[], &Reports::new(), None)[0]["size"].is_number(),
                is_shown,
                "{class} {size}"
            );
        }
    }
}
