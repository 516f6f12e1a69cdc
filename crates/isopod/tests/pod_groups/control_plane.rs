//! An in-process control plane: API server, scheduler and controllers, with fake nodes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::features::Features;
use component::accepted::FeatureGates;
use etcd::{Directory, Engine, Options};
use fixtures::{Certificate, Wait};
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota, ServiceAccount};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

pub const WAIT: Wait = Wait::seconds(60).pausing_millis(5, 50);
/// The controllers and their service accounts. Claim templates are read with the manager's own identity.
const CONTROLLERS: [(&str, &str); 6] = [
    ("device-taint-eviction-controller", "device-taint-eviction-controller"),
    ("job-controller", "job-controller"),
    ("persistentvolume-binder-controller", "persistent-volume-binder"),
    ("podgroup-protection-controller", "podgroup-protection-controller"),
    ("resourceclaim-controller", "admin"),
    ("resourcequota-controller", "resourcequota-controller"),
];

fn connect(address: SocketAddr, token: &str) -> client::Client {
    let mut config = kube::Config::new(format!("https://{address}").parse().unwrap());
    config.accept_invalid_certs = true;
    config.auth_info.token = Some(token.to_owned().into());
    client::Client::from_config(config, "test").unwrap()
}

pub struct ControlPlane {
    pub client: kube::Client,
    pub address: SocketAddr,
    stop: CancellationToken,
    _stop: tokio_util::sync::DropGuard,
    _data: tempfile::TempDir,
}

impl ControlPlane {
    /// Starts with one node that has four CPUs.
    pub async fn start(runtime_config: &[(&str, bool)], features: Features) -> ControlPlane {
        let data = tempfile::tempdir().unwrap();
        let disk = Arc::new(Directory::open(data.path()).unwrap());
        let engine = Engine::open(disk, Options { sync: false, ..Options::default() }).unwrap();
        let own = Certificate::for_hosts(&["127.0.0.1"]);
        let mut config = kube_apiserver::Config::new(Arc::new(engine), own.pem.into(), own.key_pem.into());
        config.bind_address = IpAddr::from([127, 0, 0, 1]);
        config.secure_port = 0;
        config.runtime_config = runtime_config.iter().map(|(name, on)| ((*name).to_owned(), *on)).collect();
        let mut tokens = "admin,admin,1,system:masters\nscheduler,system:kube-scheduler,2\n".to_owned();
        for (_, account) in CONTROLLERS.iter().filter(|(_, account)| *account != "admin") {
            tokens += &format!("{account},system:serviceaccount:kube-system:{account},{account}\n");
        }
        config.security.group_features = features;
        config.security.tokens = Some(tokens);
        config.security.service_account_signing_key = Some(
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem()
                .into_bytes(),
        );
        config.security.advertise_address = IpAddr::from([192, 0, 2, 1]);
        let (handle, prepared) = kube_apiserver::prepare(config).await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(prepared.run(stop.clone()));
        handle.ready().await;
        let address = handle.address();
        let plane = ControlPlane {
            client: connect(address, "admin").kube(),
            address,
            stop: stop.clone(),
            _stop: stop.clone().drop_guard(),
            _data: data,
        };
        plane.create::<ServiceAccount>(json!({"metadata": {"name": "default"}})).await;
        plane.add_node("node", "4", json!({})).await;
        let class = json!({"metadata": {"name": "high"}, "value": 100});
        let classes: Api<PriorityClass> = Api::all(plane.client.clone());
        classes.create(&PostParams::default(), &apimachinery::object::typed(&class).unwrap()).await.unwrap();
        let scheduler = kube_scheduler::Configuration::default();
        tokio::spawn(kube_scheduler::run_configured(scheduler, connect(address, "scheduler"), stop));
        plane
    }

    /// Enabling v1alpha2 serves v1beta1 too, and leaves preemption by groups to `features`.
    pub async fn with_groups(features: Features) -> ControlPlane {
        ControlPlane::start(&[("scheduling.k8s.io/v1alpha2", true)], features).await
    }

    pub async fn add_node(&self, name: &str, cpu: &str, labels: Value) {
        let resources = json!({"cpu": cpu, "memory": "8Gi", "pods": "110"});
        let nodes: Api<Node> = Api::all(self.client.clone());
        let node = json!({"metadata": {"name": name, "labels": labels},
            "status": {"capacity": resources, "allocatable": resources}});
        nodes.create(&PostParams::default(), &apimachinery::object::typed(&node).unwrap()).await.unwrap();
        // New nodes are tainted until a controller sees them ready, and that controller does not run here.
        let untainted = Patch::Merge(json!({"spec": {"taints": null}}));
        nodes.patch(name, &PatchParams::default(), &untainted).await.unwrap();
    }

    /// Starts a further scheduler from the fields of a KubeSchedulerConfiguration.
    pub fn start_scheduler(&self, mut file: Value) {
        file["apiVersion"] = "kubescheduler.config.k8s.io/v1".into();
        file["kind"] = "KubeSchedulerConfiguration".into();
        file["leaderElection"] = json!({"leaderElect": false});
        let configuration =
            kube_scheduler::Configuration::parse(file.to_string().as_bytes(), "test").unwrap();
        let client = connect(self.address, "scheduler");
        tokio::spawn(kube_scheduler::run_configured(configuration, client, self.stop.clone()));
    }

    /// Each controller may do what its own role allows.
    pub fn start_controllers(&self) {
        self.start_controllers_with(FeatureGates::default());
    }

    /// Like [`ControlPlane::start_controllers`], with other feature gates than the default.
    pub fn start_controllers_with(&self, feature_gates: FeatureGates) {
        let address = self.address;
        let config = kube_controller_manager::Config {
            controllers: CONTROLLERS.map(|(name, _)| name.to_owned()).to_vec(),
            leader_elect: false,
            feature_gates,
            credentials: Some(kube_controller_manager::Credentials(Arc::new(move |account| {
                let known = CONTROLLERS.iter().any(|(_, name)| *name == account);
                connect(address, if known { account } else { "admin" })
            }))),
            ..kube_controller_manager::Config::default()
        };
        tokio::spawn(kube_controller_manager::run(config, connect(address, "admin"), self.stop.clone()));
    }

    pub fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), "default")
    }

    pub async fn create<K>(&self, object: Value) -> K
    where
        K: kube::Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + serde::Serialize
            + serde::de::DeserializeOwned,
    {
        self.api()
            .create(&PostParams::default(), &apimachinery::object::typed(&object).unwrap())
            .await
            .unwrap()
    }

    pub async fn create_group(&self, policy: Value) {
        let group = json!({"metadata": {"name": "group"}, "spec": {"schedulingPolicy": policy}});
        self.create::<PodGroup>(group).await;
    }

    /// Creates a pod that requests this many CPUs and is deleted without a grace period.
    pub async fn create_pod(&self, name: &str, cpu: &str, more: Value) -> Pod {
        let mut pod = json!({"metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}]}});
        pod["spec"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.create(pod).await
    }

    pub async fn create_members(&self, names: &[&str]) {
        for name in names {
            let group = json!({"schedulingGroup": {"podGroupName": "group"}, "priorityClassName": "high"});
            self.create_pod(name, "1", group).await;
        }
    }

    /// `name: node`, or `name: why it has none` in one sentence, of all pods.
    pub async fn pods(&self) -> Vec<String> {
        let pods = self.api::<Pod>().list(&ListParams::default()).await.unwrap();
        let line = |pod: Pod| {
            let node = pod.spec.and_then(|spec| spec.node_name);
            let conditions = pod.status.and_then(|status| status.conditions).unwrap_or_default();
            let why = conditions.into_iter().find(|c| c.type_ == "PodScheduled").and_then(|c| c.message);
            let summary = node.or(why).unwrap_or_default();
            let first = summary.split(". ").next().unwrap_or_default();
            format!("{}: {first}", pod.metadata.name.unwrap())
        };
        pods.items.into_iter().map(line).collect()
    }

    pub async fn pods_become(&self, want: &[&str]) {
        WAIT.until(&format!("{want:#?}"), async || {
            let pods = self.pods().await;
            (pods == want, pods)
        })
        .await;
    }

    /// Waits until a quota's usage of each of `limits` is `want`.
    pub async fn usage_becomes(&self, quota: &str, limits: &[&str], want: &str) {
        WAIT.until(&format!("a usage of {want}"), async || {
            let quota = self.api::<ResourceQuota>().get(quota).await.unwrap();
            let used = quota.status.and_then(|status| status.used).unwrap_or_default();
            (limits.iter().all(|name| used.get(*name).is_some_and(|amount| amount.0 == want)), used)
        })
        .await;
    }

    /// Status, reason and message of the PodGroup's condition.
    pub async fn group_becomes(&self, want: [&str; 3]) {
        WAIT.until(&format!("{want:?}"), async || {
            let group = self.api::<PodGroup>().get("group").await.unwrap();
            let conditions = group.status.and_then(|status| status.conditions).unwrap_or_default();
            let found = conditions.into_iter().find(|c| c.type_ == "PodGroupInitiallyScheduled");
            (found.as_ref().is_some_and(|c| [&*c.status, &*c.reason, &*c.message] == want), found)
        })
        .await;
    }
}
