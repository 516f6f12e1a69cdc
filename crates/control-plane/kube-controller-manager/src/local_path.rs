//! local-path-provisioner: volumes that are directories of the pod's node, for claims of classes whose provisioner is
//! `rancher.io/local-path`, as k3s names it. The node's kubelet creates and deletes the directories, through the API
//! server's proxy; this controller writes the PersistentVolumes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use client::{Delta, EventRecorder, Informer, reference};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, PostParams, Preconditions};
use serde_json::{Value, json};

use crate::Context;
use crate::support::errors::{ApiError, IgnoreNotFound, message};
use crate::support::workers::run_workers;
use crate::volumebinder::claim_class;

pub const PROVISIONER: &str = "rancher.io/local-path";
const CLAIM_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const VOLUME_NODE: &str = "local.path.provisioner/selected-node";
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
/// The class's parameter that names the directory of its volumes.
const NODE_PATH: &str = "nodePath";
/// Repeats that parameter on a volume, so that a move or a restore does not depend on the class.
const VOLUME_NODE_PATH: &str = "isopod.io/node-path";
const HOSTNAME: &str = "kubernetes.io/hostname";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Key {
    Claim(String),
    Volume(String),
}

struct Provisioner {
    ctx: Context,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    recorder: EventRecorder,
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let provisioner = Arc::new(Provisioner {
        claims: ctx.client.informer(),
        volumes: ctx.client.informer(),
        classes: ctx.client.informer(),
        recorder: ctx.client.recorder(PROVISIONER, ""),
        ctx: ctx.clone(),
    });
    let queue = ctx.queue("local_path");
    let (q, claims) = (queue.clone(), provisioner.claims.clone());
    // A claim that names its provisioner and node already does not change when its class appears.
    ctx.subscribe(&provisioner.classes, move |delta| {
        let Delta::Added(class) = delta else { return };
        for claim in claims.list(None) {
            if claims.decode(&claim).is_some_and(|claim| claim_class(&claim) == class.name()) {
                q.add(Key::Claim(claim.key()));
            }
        }
    });
    provisioner.classes.synced().await;
    let q = queue.clone();
    ctx.subscribe(&provisioner.volumes, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(Key::Volume(delta.object().name().to_owned()));
        }
    });
    provisioner.volumes.synced().await;
    let q = queue.clone();
    ctx.subscribe(&provisioner.claims, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) {
            q.add(Key::Claim(delta.key()));
        }
    });
    run_workers(queue, 8, ctx.scope(), move |key| {
        let provisioner = provisioner.clone();
        async move {
            match key {
                Key::Claim(key) => provisioner.sync_claim(&key).await,
                Key::Volume(name) => provisioner.sync_volume(&name).await,
            }
        }
    })
    .await;
    Ok(())
}

fn annotation<'a>(object: &'a impl kube::Resource<DynamicType = ()>, key: &str) -> Option<&'a str> {
    object.meta().annotations.as_ref()?.get(key).map(String::as_str)
}

/// The provisioning that a claim needs.
#[derive(Debug, PartialEq)]
enum Provisioning<'a> {
    /// Nothing to provision here.
    Nothing,
    /// A volume on this node.
    Volume { node: &'a str },
    /// Left to a volume populator, which fills the volume of a claim of its own and then hands it over.
    Populator,
    /// The request cannot be satisfied.
    Refused(String),
}

fn needed_provisioning<'a>(
    claim: &'a PersistentVolumeClaim,
    class: Option<&StorageClass>,
) -> Provisioning<'a> {
    let spec = claim.spec.clone().unwrap_or_default();
    let ours = class.is_some_and(|c| c.provisioner == PROVISIONER);
    if !ours
        || annotation(claim, CLAIM_PROVISIONER) != Some(PROVISIONER)
        || claim.metadata.deletion_timestamp.is_some()
        || spec.volume_name.is_some_and(|v| !v.is_empty())
    {
        return Provisioning::Nothing;
    }
    let Some(node) = annotation(claim, SELECTED_NODE) else {
        return Provisioning::Refused(
            "configuration error, no node was specified: the class must have volumeBindingMode WaitForFirstConsumer"
                .into(),
        );
    };
    if spec.volume_mode.as_deref() == Some("Block") {
        return Provisioning::Refused("block volumes are not supported".into());
    }
    if spec.selector.is_some() {
        return Provisioning::Refused("claim.Spec.Selector is not supported".into());
    }
    // An empty directory must not pass for a copy of the data.
    let source = spec.data_source_ref.map(|source| (source.api_group, source.kind));
    let source = source.or(spec.data_source.map(|source| (source.api_group, source.kind)));
    match source.as_ref().map(|(group, kind)| (group.as_deref().unwrap_or_default(), kind.as_str())) {
        None => Provisioning::Volume { node },
        Some(("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")) => {
            Provisioning::Refused("cloning a claim or restoring a snapshot is not supported".into())
        }
        Some(_) => Provisioning::Populator,
    }
}

fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The claim's requested size.
fn bytes(claim: &PersistentVolumeClaim) -> i64 {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let storage = requests.and_then(|requests| Quantity::parse(&requests.get("storage")?.0).ok());
    storage.map_or(0, |storage| storage.value())
}

/// The name of a volume's directory, as k3s names it; truncated to the file name length limit.
fn directory_name(claim: &PersistentVolumeClaim) -> String {
    let meta = &claim.metadata;
    let (namespace, name) =
        (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
    let mut whole = format!("{}_{namespace}_{name}", volume_name(claim));
    whole.truncate(255);
    whole
}

fn node_path(class: &StorageClass) -> Option<&str> {
    class.parameters.as_ref()?.get(NODE_PATH).map(String::as_str).filter(|path| !path.is_empty())
}

/// Returns the StorageClass's `nodePath` directory, if the volume at `path` is in it. The kubelet has the last word on
/// the path.
fn honoured_node_path<'a>(class: &'a StorageClass, path: &str) -> Option<&'a str> {
    node_path(class).filter(|root| Path::new(path).parent() == Some(Path::new(root)))
}

/// The volume for a claim, in the directory `path` of a node with the host name `host`.
fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &str,
    host: &str,
    path: &str,
) -> Result<PersistentVolume, serde_json::Error> {
    let spec = claim.spec.clone().unwrap_or_default();
    let storage = spec.resources.and_then(|r| r.requests?.get("storage").cloned());
    let kind = annotation(claim, "volumeType").or_else(|| annotation(class, "defaultVolumeType"));
    let (source, place) = match kind.unwrap_or("hostPath").to_lowercase().as_str() {
        "local" => ("local", json!({"path": path})),
        _ => ("hostPath", json!({"path": path, "type": "Directory"})),
    };
    let meta = &claim.metadata;
    let mut value = json!({
        "metadata": {
            "name": volume_name(claim),
            "annotations": {PROVISIONED_BY: PROVISIONER, VOLUME_NODE: node},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {"storage": storage},
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": meta.namespace,
                "name": meta.name, "uid": meta.uid, "resourceVersion": meta.resource_version},
            "mountOptions": class.mount_options,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": HOSTNAME, "operator": "In", "values": [host]}]}]}},
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "volumeAttributesClassName": spec.volume_attributes_class_name.as_deref().filter(|name| !name.is_empty()),
            "volumeMode": "Filesystem",
        },
    });
    value["spec"][source] = place;
    if let Some(root) = honoured_node_path(class, path) {
        value["metadata"]["annotations"][VOLUME_NODE_PATH] = root.into();
    }
    apimachinery::object::typed(&value)
}

/// The reclaim action for a volume whose claim may have been deleted.
#[derive(Debug, PartialEq)]
enum End {
    /// It is in use, or not ours.
    None,
    /// Delete the directory, then the volume.
    Delete,
    /// The volume is being deleted, but its data is retained.
    Release,
}

fn end(volume: &PersistentVolume) -> End {
    let spec = volume.spec.clone().unwrap_or_default();
    let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default();
    let deleting = volume.metadata.deletion_timestamp.is_some();
    let has = |finalizer: &str| volume.metadata.finalizers.iter().flatten().any(|f| f == finalizer);
    // Removing our finalizer is how an administrator deletes a volume and keeps its data.
    let protected = has("kubernetes.io/pv-protection") || !has(FINALIZER);
    if annotation(volume, PROVISIONED_BY) != Some(PROVISIONER) || deleting && protected {
        return End::None;
    }
    let delete = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    // The phase is out of date if the volume was just reserved for another claim, or for none.
    let was_claimed = spec.claim_ref.is_some_and(|claim| claim.uid.is_some_and(|uid| !uid.is_empty()));
    match (delete, phase, deleting) {
        (true, "Released" | "Failed", false) if was_claimed => End::Delete,
        (true, _, true) => End::Delete,
        (false, _, true) => End::Release,
        _ => End::None,
    }
}

/// Why a kubelet has made no directory. Upstream's lacks the endpoint, and gives Go's answer for an unknown path.
fn kubelets_refusal(error: &kube::Error) -> String {
    match message(error) {
        text if text.trim() == "404 page not found" => {
            "the class needs Isopod's kubelet, and this node runs another".to_owned()
        }
        text => text,
    }
}

impl Provisioner {
    async fn sync_claim(&self, key: &str) -> anyhow::Result<Option<Duration>> {
        let Some(claim) = self.claims.get_key_typed(key) else { return Ok(None) };
        let class = claim_class(&claim);
        let class = self.classes.get_typed("", class);
        let node = match needed_provisioning(&claim, class.as_ref()) {
            Provisioning::Nothing => return Ok(None),
            Provisioning::Refused(why) => {
                self.failed(&claim, &why);
                return Ok(None);
            }
            Provisioning::Populator => {
                let text = "Assuming an external populator will provision the volume";
                self.recorder.normal(&reference(&claim), "Provisioning", text);
                return Ok(None);
            }
            Provisioning::Volume { node } => node,
        };
        let Some(class) = class.filter(|_| self.volumes.get("", &volume_name(&claim)).is_none()) else {
            return Ok(None);
        };
        let Some(known) = self.ctx.client.all::<Node>().get_opt(node).await? else {
            self.failed(&claim, &format!("node {node:?} does not exist any more; the pod gets another"));
            self.forget_node(&claim).await?;
            return Ok(None);
        };
        let text = format!("External provisioner is provisioning volume for claim {key:?}");
        self.recorder.normal(&reference(&claim), "Provisioning", text);

        let mut query = format!("?size={}", bytes(&claim));
        if let Some(root) = node_path(&class) {
            query += &format!("&{NODE_PATH}={}", client::path::query_value(root));
        }
        let path = match self.directory("PUT", node, &directory_name(&claim), &query).await {
            Ok(path) => path,
            Err(error) => {
                let why = format!("make its directory on node {node:?}: {}", kubelets_refusal(&error));
                self.failed(&claim, &why);
                return Err(error.into());
            }
        };
        self.report_parameters(&claim, &class, &path);

        let host = known.metadata.labels.as_ref().and_then(|l| l.get(HOSTNAME)).map_or(node, String::as_str);
        let volume = volume(&claim, &class, node, host, &path)?;
        match self.ctx.client.all::<PersistentVolume>().create(&PostParams::default(), &volume).await {
            Err(error) if !error.is_already_exists() => {
                self.failed(&claim, &message(&error));
                return Err(error.into());
            }
            _ => {}
        }
        let text = format!("Successfully provisioned volume {}", volume_name(&claim));
        self.recorder.normal(&reference(&claim), "ProvisioningSucceeded", text);
        Ok(None)
    }

    /// Warns of the parameters that had no effect on the volume at `path`. `pathPattern` never has one, because the
    /// trash and backups know a volume by its directory's name.
    fn report_parameters(&self, claim: &PersistentVolumeClaim, class: &StorageClass, path: &str) {
        let mut names: Vec<&str> = class.parameters.iter().flatten().map(|(name, _)| name.as_str()).collect();
        names.retain(|name| *name != NODE_PATH || honoured_node_path(class, path).is_none());
        if !names.is_empty() {
            let (class, names) = (claim_class(claim), names.join(", "));
            let text = format!("ignoring unsupported parameters of StorageClass {class:?}: {names}");
            self.recorder.warning(&reference(claim), "ParametersIgnored", text);
        }
    }

    fn failed(&self, claim: &PersistentVolumeClaim, why: &str) {
        let class = claim_class(claim);
        let text = format!("failed to provision volume with StorageClass {class:?}: {why}");
        self.recorder.warning(&reference(claim), "ProvisioningFailed", text);
    }

    /// Clears the selected node so that the scheduler chooses again.
    async fn forget_node(&self, claim: &PersistentVolumeClaim) -> kube::Result<()> {
        let mut claim = claim.clone();
        if let Some(annotations) = &mut claim.metadata.annotations {
            annotations.remove(SELECTED_NODE);
        }
        let (namespace, name) =
            (claim.metadata.namespace.clone().unwrap_or_default(), claim.metadata.name.clone());
        let api = self.ctx.client.namespaced::<PersistentVolumeClaim>(&namespace);
        api.replace(&name.unwrap_or_default(), &PostParams::default(), &claim).await.ignore_not_found()?;
        Ok(())
    }

    /// Calls a node's kubelet to create or delete a directory; returns its path.
    async fn directory(&self, method: &str, node: &str, name: &str, query: &str) -> kube::Result<String> {
        let (node, name) = (client::path::segment(node)?, client::path::segment(name)?);
        let uri = format!("/api/v1/nodes/{node}/proxy/localVolumes/{name}{query}");
        let request = http::Request::builder().method(method).uri(uri).body(Vec::new());
        let answer: Value = self.ctx.client.kube().request(request.map_err(kube::Error::HttpError)?).await?;
        Ok(answer["path"].as_str().unwrap_or_default().to_owned())
    }

    async fn sync_volume(&self, name: &str) -> anyhow::Result<Option<Duration>> {
        if self.volumes.get_typed("", name).is_none_or(|volume| end(&volume) == End::None) {
            return Ok(None);
        }
        // Data is deleted on the word of the API server, not of the cache: the policy may be Retain by now.
        let volumes = self.ctx.client.all::<PersistentVolume>();
        let Some(mut volume) = volumes.get_opt(name).await? else { return Ok(None) };
        match end(&volume) {
            End::None => return Ok(None),
            End::Release => {}
            // The binder changes the phase when the claim is deleted, which queues the volume again.
            End::Delete if self.is_claimed(&volume).await? => return Ok(None),
            End::Delete => {
                if let Err(error) = self.delete_directory(&volume).await {
                    self.recorder.warning(&reference(&volume), "VolumeFailedDelete", message(&error));
                    return Err(error.into());
                }
            }
        }
        if let Some(finalizers) = &mut volume.metadata.finalizers
            && finalizers.iter().any(|f| f == FINALIZER)
        {
            finalizers.retain(|f| f != FINALIZER);
            volumes.replace(name, &PostParams::default(), &volume).await.ignore_not_found()?;
        }
        if volume.metadata.deletion_timestamp.is_none() {
            let same = Preconditions { uid: volume.metadata.uid, resource_version: None };
            let params = DeleteParams { preconditions: Some(same), ..DeleteParams::default() };
            volumes.delete(name, &params).await.ignore_not_found()?;
        }
        Ok(None)
    }

    async fn is_claimed(&self, volume: &PersistentVolume) -> kube::Result<bool> {
        let Some(target) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
            return Ok(false);
        };
        let (Some(namespace), Some(name)) = (&target.namespace, &target.name) else { return Ok(false) };
        let claim = self.ctx.client.namespaced::<PersistentVolumeClaim>(namespace).get_opt(name).await?;
        let spec = claim.filter(|claim| claim.metadata.uid == target.uid).and_then(|claim| claim.spec);
        Ok(spec.is_some_and(|spec| spec.volume_name == volume.metadata.name))
    }

    /// If the node has left the cluster, the directory is unreachable and counts as deleted.
    async fn delete_directory(&self, volume: &PersistentVolume) -> kube::Result<()> {
        let node = annotation(volume, VOLUME_NODE).unwrap_or_default();
        let spec = volume.spec.clone().unwrap_or_default();
        let path = spec.local.map(|l| l.path).or(spec.host_path.map(|h| h.path)).unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        if self.ctx.client.all::<Node>().get_opt(node).await?.is_none() {
            tracing::warn!(
                volume = volume.metadata.name,
                node,
                path,
                "cannot delete the volume's directory because its Node no longer exists; the data may \
                 remain on that machine"
            );
            return Ok(());
        }
        // The kubelet reads this volume from its own cluster before it deletes anything.
        let query = format!(
            "?volume={}",
            client::path::segment(volume.metadata.name.as_deref().unwrap_or_default())?
        );
        self.directory("DELETE", node, name, &query).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    fn class() -> StorageClass {
        apimachinery::object::typed(
            &json!({"metadata": {"name": "local-path", "annotations": {"defaultVolumeType": "local"}},
            "provisioner": PROVISIONER, "reclaimPolicy": "Delete"}),
        )
        .unwrap()
    }

    fn claim(spec: Value, annotations: Value) -> PersistentVolumeClaim {
        let mut value = json!({"metadata": {"name": "data", "namespace": "default", "uid": "u1", "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
                "resources": {"requests": {"storage": "1Gi"}}}});
        for (key, part) in spec.as_object().unwrap() {
            value["spec"][key] = part.clone();
        }
        apimachinery::object::typed(&value).unwrap()
    }

    #[test]
    fn provisions_only_eligible_claims() {
        let chosen = json!({CLAIM_PROVISIONER: PROVISIONER, SELECTED_NODE: "a"});
        let cases = [
            ("a node is chosen", json!({}), chosen.clone(), "Volume"),
            ("the binder has not selected a node yet", json!({}), json!({SELECTED_NODE: "a"}), "Nothing"),
            ("bound already", json!({"volumeName": "v"}), chosen.clone(), "Nothing"),
            ("no node", json!({}), json!({CLAIM_PROVISIONER: PROVISIONER}), "Refused"),
            ("shared by pods", json!({"accessModes": ["ReadWriteMany"]}), chosen.clone(), "Volume"),
            ("a block device", json!({"volumeMode": "Block"}), chosen, "Refused"),
        ];
        for (what, spec, annotations, want) in cases {
            let claim = claim(spec, annotations);
            let got = format!("{:?}", needed_provisioning(&claim, Some(&class())));
            assert!(got.starts_with(want), "{what}: {got}");
        }
    }

    #[test]
    fn volumes_stay_on_their_node() {
        let made = |annotations: Value| {
            let volume = volume(&claim(json!({}), annotations), &class(), "a", "host-a", "/v/d").unwrap();
            serde_json::to_value(volume).unwrap()
        };
        let volume = made(json!({}));
        let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
        assert_eq!(terms[0]["matchExpressions"][0]["values"], json!(["host-a"]));
        assert_eq!(volume["spec"]["local"]["path"], "/v/d");
        assert_eq!(volume["spec"]["capacity"]["storage"], "1Gi");
        assert_eq!(made(json!({"volumeType": "hostPath"}))["spec"]["hostPath"]["type"], "Directory");
    }

    #[test]
    fn a_volume_records_the_directory_of_its_class_only_if_it_lies_there() {
        let parameters = [(NODE_PATH.to_owned(), "/large/".to_owned())];
        let class = StorageClass { parameters: Some(parameters.into()), ..class() };

        for (path, want) in [("/large/d", Some("/large/")), ("/default/d", None)] {
            let volume = volume(&claim(json!({}), json!({})), &class, "a", "a", path).unwrap();
            assert_eq!(annotation(&volume, VOLUME_NODE_PATH), want);
        }
    }

    #[test]
    fn directories_are_deleted_with_their_volume() {
        let volume = |policy: &str, phase: &str, deleted: bool, by: &str| -> PersistentVolume {
            apimachinery::object::typed(&json!({
                "metadata": {"name": "v", "annotations": {PROVISIONED_BY: by}, "finalizers": [FINALIZER],
                    "deletionTimestamp": deleted.then_some("2026-01-01T00:00:00Z")},
                "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "u1"}}, "status": {"phase": phase}}))
            .unwrap()
        };
        for (policy, phase, deleted, by, want) in [
            ("Delete", "Bound", false, PROVISIONER, End::None),
            ("Delete", "Released", false, PROVISIONER, End::Delete),
            ("Delete", "Released", false, "other", End::None),
            ("Delete", "Available", true, PROVISIONER, End::Delete),
            ("Retain", "Released", false, PROVISIONER, End::None),
            ("Retain", "Released", true, PROVISIONER, End::Release),
        ] {
            assert_eq!(end(&volume(policy, phase, deleted, by)), want, "{policy} {phase} {deleted} {by}");
        }
        let mut withdrawn = volume("Delete", "Released", true, PROVISIONER);
        withdrawn.metadata.finalizers = Some(vec!["example.com/backup".to_owned()]);
        assert_eq!(end(&withdrawn), End::None, "without our finalizer");
    }

    #[test]
    fn volumes_have_the_size_that_their_claim_requests() {
        for (requests, want) in [(json!({"storage": "10Mi"}), 10 << 20), (json!({}), 0)] {
            let claim = json!({"spec": {"resources": {"requests": requests}}});
            assert_eq!(bytes(&apimachinery::object::typed(&claim).unwrap()), want);
        }
    }

    async fn provision(class: StorageClass, spec: Value) -> FakeApi {
        let claim = claim(spec, json!({CLAIM_PROVISIONER: PROVISIONER, SELECTED_NODE: "a"}));
        let objects = vec![("storageclasses", json!(class)), ("persistentvolumeclaims", json!(claim))];
        let api = FakeApi::with(objects).await;
        tokio::spawn(run(api.ctx.clone()));
        api
    }

    #[tokio::test]
    async fn a_claim_with_a_data_source_gets_an_event_instead_of_an_empty_volume() {
        let refused = "Warning ProvisioningFailed failed to provision volume with StorageClass \"local-path\": \
            cloning a claim or restoring a snapshot is not supported";
        let populated = "Normal Provisioning Assuming an external populator will provision the volume";
        for (field, group, kind, want) in [
            ("dataSource", None, "PersistentVolumeClaim", refused),
            ("dataSourceRef", Some("snapshot.storage.k8s.io"), "VolumeSnapshot", refused),
            ("dataSourceRef", Some("example.com"), "Backup", populated),
        ] {
            let api =
                provision(class(), json!({field: {"apiGroup": group, "kind": kind, "name": "s"}})).await;
            assert_eq!(api.event().await, want, "{kind}");
        }
    }

    #[tokio::test]
    async fn class_parameters_are_reported_and_the_volume_is_still_provisioned() {
        let parameters = ["nodePath", "pathPattern"].map(|name| (name.to_owned(), "x".to_owned()));
        let api = provision(StorageClass { parameters: Some(parameters.into()), ..class() }, json!({})).await;
        api.expect("GET /api/v1/nodes/a").await.answer(200, &json!({"metadata": {"name": "a"}})).await;
        let mut events: Vec<String> = Vec::new();
        while !events.last().is_some_and(|event| event.starts_with("Normal ProvisioningSucceeded")) {
            let request = api.request().await;
            if request.line.ends_with("/events") {
                events.push(request.accept_event().await);
            } else if request.line.contains("/localVolumes/") {
                request.answer(200, &json!({"path": "/v/d"})).await;
            } else {
                assert_eq!(request.accept().await["spec"]["local"]["path"], "/v/d");
            }
        }
        events.retain(|event| event.starts_with("Warning"));
        let want = "Warning ParametersIgnored ignoring unsupported parameters of StorageClass \"local-path\": \
            nodePath, pathPattern";
        assert_eq!(events, [want]);
    }

    #[tokio::test]
    async fn a_claim_on_a_node_with_upstreams_kubelet_says_what_it_needs() {
        let api = provision(class(), json!({})).await;
        api.expect("GET /api/v1/nodes/a").await.answer(200, &json!({"metadata": {"name": "a"}})).await;

        let mut event = String::new();
        while !event.starts_with("Warning") {
            let request = api.request().await;
            if request.line.contains("/localVolumes/") {
                request.answer(404, &json!({"code": 404, "message": "404 page not found\n"})).await;
            } else if request.line.ends_with("/events") {
                event = request.accept_event().await;
            } else {
                request.answer(200, &json!({"metadata": {"name": "a"}})).await;
            }
        }

        assert!(event.ends_with("the class needs Isopod's kubelet, and this node runs another"), "{event}");
    }

    #[tokio::test]
    async fn a_directory_is_deleted_only_if_the_live_volume_and_claim_allow_it() {
        const READ: &str = "GET /api/v1/persistentvolumes/v";
        const READ_CLAIM: &str = "GET /api/v1/namespaces/default/persistentvolumeclaims/data";
        let released = |policy: &str, uid: Option<&str>| {
            json!({"metadata": {"name": "v", "annotations": {PROVISIONED_BY: PROVISIONER, VOLUME_NODE: "a"}},
                "spec": {"persistentVolumeReclaimPolicy": policy,
                    "claimRef": {"namespace": "default", "name": "data", "uid": uid}},
                "status": {"phase": "Released"}})
        };
        let cached = released("Delete", Some("u1"));
        let api = FakeApi::with(vec![("persistentvolumes", cached.clone())]).await;
        tokio::spawn(run(api.ctx.clone()));
        for live in [released("Retain", Some("u1")), released("Delete", None)] {
            api.next(READ).await.answer(200, &live).await;
            api.apply("persistentvolumes", &cached);
        }
        api.next(READ).await.answer(200, &cached).await;
        api.next(READ_CLAIM).await.answer(200, &json!(claim(json!({"volumeName": "v"}), json!({})))).await;
        api.apply("persistentvolumes", &cached);
        api.next(READ).await.answer(200, &cached).await;
        api.next(READ_CLAIM).await.missing().await;
        api.next("GET /api/v1/nodes/a").await;
    }

    #[tokio::test]
    async fn a_claim_is_provisioned_when_its_class_appears() {
        let chosen = json!({CLAIM_PROVISIONER: PROVISIONER, SELECTED_NODE: "a"});
        // The refusal of a later claim shows that the first has been synced.
        let mut refused = claim(json!({"storageClassName": "other", "volumeMode": "Block"}), chosen.clone());
        refused.metadata.name = Some("later".to_owned());
        let api = FakeApi::with(vec![
            ("storageclasses", json!({"metadata": {"name": "other"}, "provisioner": PROVISIONER})),
            ("persistentvolumeclaims", json!(claim(json!({}), chosen))),
            ("persistentvolumeclaims", json!(refused)),
        ])
        .await;
        tokio::spawn(run(api.ctx.clone()));
        assert!(api.event().await.starts_with("Warning ProvisioningFailed"));
        api.apply("storageclasses", &json!(class()));
        api.next("GET /api/v1/nodes/a").await;
    }
}
