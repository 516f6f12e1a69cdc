//! A service while it is converted.

use std::collections::BTreeMap;
use std::time::Duration;

use api::value::Read;
use pod_options::{Options, TmpfsRoot};
use serde_json::{Value, json};

use crate::file::{Project, Service};
use crate::model::{Facts, Finding, Image, Plan, Site};
use crate::names::{PROJECT_LABEL, SERVICE_LABEL, object_name};
use crate::object::Object;

/// Where containers of the user's image find `compose-init`.
pub const HELPER: &str = "/.isopod";
/// The variable that has a replica's number, from 0, if [`Draft::numbers_replicas`] is set.
pub const REPLICA_VARIABLE: &str = "ISOPOD_REPLICA";

pub struct Draft<'a> {
    pub project: &'a Project,
    pub facts: &'a Facts,
    /// As in the file.
    pub name: &'a str,
    pub service: &'a Service,
    /// `None` if the node's image could not be inspected.
    pub image: Option<&'a Image>,
    pub plan: &'a mut Plan,

    pub labels: BTreeMap<String, String>,
    /// The pod's spec, without `container` and `setup`.
    pub pod: Value,
    pub container: Value,
    /// The init container of `compose-init`. It is left out if it gets no steps.
    pub setup: Value,
    pub secrets: Vec<Object>,
    pub writes_data: bool,
    /// Whether its mounts need [`REPLICA_VARIABLE`].
    pub numbers_replicas: bool,
    pub has_health_check: bool,
    /// When Docker would call a container unhealthy whose check has never passed.
    pub health_timeout: Duration,
    pub extras: Options,
    /// By target, for the tmpfs mounts that differ from the default.
    pub tmpfs_roots: BTreeMap<String, TmpfsRoot>,
    /// For something other than the `extras`.
    pub needs_host_access: bool,
    /// It shares the network of a service that is on the host's.
    pub shares_host_network: bool,
    /// Whether an Ingress leads to it.
    pub has_site: bool,
}

pub fn push(list: &mut Value, item: Value) {
    match list {
        Value::Array(items) => items.push(item),
        other => *other = json!([item]),
    }
}

/// Keeps the kubelet from expanding `$(NAME)` and `$$`.
pub fn literal(text: &str) -> String {
    if text.contains("$(") || text.contains("$$") { text.replace('$', "$$") } else { text.to_owned() }
}

pub fn add_step(container: &mut Value, step: &[&str]) {
    step.iter().for_each(|word| push(&mut container["args"], json!(literal(word))));
}

pub fn helper_container(name: &str, step: &[&str]) -> Value {
    let mut container = json!({"name": name, "image": compose_init::IMAGE, "imagePullPolicy": "Never"});
    add_step(&mut container, step);
    container
}

/// A pod that runs one helper container once. `spec` has its further fields.
pub fn helper_pod(namespace: &str, name: &str, container: Value, mut spec: Value) -> Object {
    spec["containers"] = json!([container]);
    spec["restartPolicy"] = json!("Never");
    spec["automountServiceAccountToken"] = json!(false);
    Object::new("v1", "Pod", namespace, name, json!({"spec": spec}))
}

impl<'a> Draft<'a> {
    pub fn new(
        project: &'a Project,
        facts: &'a Facts,
        name: &'a str,
        service: &'a Service,
        plan: &'a mut Plan,
    ) -> Self {
        let image = project.image_of(name);
        let is_local = service.build.is_some() || service.pull_policy == "never";
        let policy = if is_local { "Never" } else { "IfNotPresent" };
        let labels = [(PROJECT_LABEL, project.name.as_str()), (SERVICE_LABEL, name)];
        Draft {
            project,
            facts,
            name,
            service,
            image: facts.image(name, &image),
            plan,
            labels: labels.map(|(key, name)| (key.to_owned(), object_name(name))).into(),
            pod: json!({"enableServiceLinks": false, "automountServiceAccountToken": false}),
            container: json!({"name": object_name(name), "image": image, "imagePullPolicy": policy}),
            setup: helper_container("isopod-setup", &[]),
            secrets: Vec::new(),
            writes_data: false,
            numbers_replicas: false,
            has_health_check: false,
            health_timeout: Duration::ZERO,
            extras: Options::default(),
            tmpfs_roots: BTreeMap::new(),
            needs_host_access: false,
            shares_host_network: false,
            has_site: false,
        }
    }

    pub fn refuse(&mut self, key: &str, text: impl Into<String>) {
        self.report(key, text.into(), true);
    }

    pub fn note(&mut self, key: &str, text: impl Into<String>) {
        self.report(key, text.into(), false);
    }

    fn report(&mut self, key: &str, text: String, is_refusal: bool) {
        let owner = format!("service {}", self.name);
        self.plan.findings.insert(Finding { owner, key: key.into(), text, is_refusal });
    }

    pub fn selector(&self) -> Value {
        json!({SERVICE_LABEL: object_name(self.name)})
    }

    /// Selects the pods at whose addresses the service listens; `None` if they are another project's.
    pub fn network_selector(&self) -> Option<Value> {
        match &self.extras.network_of {
            Some(owner) => owner.project.is_none().then(|| json!({SERVICE_LABEL: owner.service})),
            None => Some(self.selector()),
        }
    }

    pub fn sites(&self) -> Vec<&'a Site> {
        self.facts.sites.iter().filter(|site| site.service == self.name).collect()
    }

    pub fn uses_host_network(&self) -> bool {
        self.service.network_mode == "host" || self.shares_host_network
    }

    /// An object of this service. `body` has its fields besides the metadata.
    pub fn object(&self, api_version: &str, kind: &str, name: &str, body: Value) -> Object {
        let mut object = Object::new(api_version, kind, &self.labels[PROJECT_LABEL], name, body);
        object.set_label(PROJECT_LABEL, &self.labels[PROJECT_LABEL]);
        object.set_label(SERVICE_LABEL, object_name(self.name));
        object
    }

    /// Adds a Secret unless the service has the same one already.
    pub fn add_secret(&mut self, secret: Object) {
        if !self.secrets.contains(&secret) {
            self.secrets.push(secret);
        }
    }

    /// Adds a volume to the pod unless it has one of this name.
    pub fn add_volume(&mut self, name: &str, mut source: Value) {
        if !self.pod.list("volumes").iter().any(|volume| volume["name"] == name) {
            source["name"] = json!(name);
            push(&mut self.pod["volumes"], source);
        }
    }

    /// Provides [`HELPER`], and returns the mount that a container needs for it.
    pub fn helper_mount(&mut self) -> Value {
        let mount = json!({"name": "isopod", "mountPath": HELPER});
        if !self.setup.list("volumeMounts").contains(&mount) {
            self.add_volume("isopod", json!({"emptyDir": {}}));
            push(&mut self.setup["volumeMounts"], mount);
            add_step(&mut self.setup, &["install", HELPER]);
        }
        json!({"name": "isopod", "mountPath": HELPER, "readOnly": true})
    }
}
