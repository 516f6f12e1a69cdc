//! The kinds that the controller handles, and the definitions of its own two.

use anyhow::{Context, Result};
use client::{Api, Client};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

pub const GROUP: &str = "helm.cattle.io";
const MANAGER: &str = "isopod-helm";

/// A kind in version `v1` of its group.
#[derive(Clone, Copy)]
pub struct Kind {
    pub group: &'static str,
    pub name: &'static str,
    pub plural: &'static str,
}

pub const CHARTS: Kind = Kind::new(GROUP, "HelmChart", "helmcharts");
pub const CONFIGS: Kind = Kind::new(GROUP, "HelmChartConfig", "helmchartconfigs");
pub const SECRETS: Kind = Kind::new("", "Secret", "secrets");
pub const CONFIG_MAPS: Kind = Kind::new("", "ConfigMap", "configmaps");
pub const CLUSTER_ROLE_BINDINGS: Kind =
    Kind::new("rbac.authorization.k8s.io", "ClusterRoleBinding", "clusterrolebindings");
const DEFINITIONS: Kind =
    Kind::new("apiextensions.k8s.io", "CustomResourceDefinition", "customresourcedefinitions");

impl Kind {
    pub const fn new(group: &'static str, name: &'static str, plural: &'static str) -> Kind {
        Kind { group, name, plural }
    }

    pub fn resource(self) -> ApiResource {
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(self.group, "v1", self.name), self.plural)
    }

    pub fn definition_name(self) -> String {
        format!("{}.{}", self.plural, self.group)
    }

    pub fn all(self, client: &Client) -> Api<DynamicObject> {
        Api::all_with(client.kube(), &self.resource())
    }

    pub fn within(self, client: &Client, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(client.kube(), namespace, &self.resource())
    }

    /// Creates an object of the controller's own, or restores its `fields`.
    pub async fn apply(
        self,
        client: &Client,
        namespace: Option<&str>,
        name: &str,
        fields: Value,
    ) -> Result<DynamicObject> {
        let api = namespace.map_or_else(|| self.all(client), |namespace| self.within(client, namespace));
        let object = DynamicObject::new(name, &self.resource()).data(fields);
        let applied = api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(object)).await;
        applied.with_context(|| format!("apply the {} {name}", self.name))
    }

    /// Sends a merge patch for an object that was read.
    pub async fn patch(self, client: &Client, object: &DynamicObject, patch: Value) -> Result<DynamicObject> {
        let namespace = object.metadata.namespace.as_deref();
        let api = namespace.map_or_else(|| self.all(client), |namespace| self.within(client, namespace));
        let name = object.metadata.name.as_deref().unwrap_or_default();
        let params = PatchParams { field_manager: Some(MANAGER.into()), ..PatchParams::default() };
        api.patch(name, &params, &Patch::Merge(patch))
            .await
            .with_context(|| format!("update the {} {name}", self.name))
    }
}

/// Creates the definitions that are missing. Those that k3s made stay as they are.
pub async fn create(client: &Client) -> Result<()> {
    let api = DEFINITIONS.all(client);
    for (kind, short_name, version) in [(CONFIGS, "hcc", config_version()), (CHARTS, "hc", chart_version())] {
        let name = kind.definition_name();
        if api.get_metadata_opt(&name).await?.is_some() {
            continue;
        }

        let names = json!({"kind": kind.name, "plural": kind.plural, "shortNames": [short_name]});
        let spec = json!({"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]});
        let definition = DynamicObject::new(&name, &DEFINITIONS.resource()).data(json!({"spec": spec}));
        match api.create(&PostParams::default(), &definition).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            created => created.map(drop).with_context(|| format!("create the definition {name}"))?,
        }
    }
    Ok(())
}

/// Whether objects of the two kinds disappear because a definition does.
pub async fn are_being_deleted(client: &Client) -> Result<bool> {
    for kind in [CHARTS, CONFIGS] {
        let definition = DEFINITIONS.all(client).get_metadata_opt(&kind.definition_name()).await?;
        if definition.is_some_and(|definition| definition.metadata.deletion_timestamp.is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn object(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn field(kind: &str, description: &str) -> Value {
    json!({"type": kind, "description": description})
}

fn version(properties: Value) -> Value {
    json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": object(properties)}})
}

fn shared_fields() -> Value {
    let secret = object(json!({
        "name": field("string", "A Secret in this namespace."),
        "keys": {"type": "array", "items": field("string", "A key whose value is YAML.")},
        "ignoreUpdates": field("boolean", "The Secret may be missing, and its changes start no upgrade."),
    }));
    json!({
        "valuesContent": field("string", "Values, as YAML text."),
        "values": {"x-kubernetes-preserve-unknown-fields": true, "description": "Values that override valuesContent."},
        "valuesSecrets": {"type": "array", "items": secret},
        "failurePolicy": {"type": "string", "enum": ["abort", "reinstall", "retry"]},
        "serverSide": {"type": "string", "enum": ["true", "false", "auto"]},
        "forceConflicts": field("boolean", "Server-side apply takes fields from other managers."),
    })
}

fn config_version() -> Value {
    version(json!({"spec": object(shared_fields())}))
}

fn chart_fields() -> Value {
    let mut fields = shared_fields();
    for (name, kind, description) in [
        ("chart", "string", "A chart's name in repo, the URL of an archive, or an oci:// reference."),
        ("repo", "string", "The URL of the chart repository."),
        ("version", "string", "A version or a range; the newest by default."),
        ("chartContent", "string", "A chart archive in base64, in place of chart."),
        ("targetNamespace", "string", "The release's namespace; this object's by default."),
        ("createNamespace", "boolean", "Creates the release's namespace."),
        ("repoCA", "string", "CA certificates of the repository, as PEM."),
        ("authPassCredentials", "boolean", "Sends the credentials to other hosts that the repository names."),
        ("insecureSkipTLSVerify", "boolean", "Accepts any certificate of the repository."),
        ("plainHTTP", "boolean", "Reaches an OCI registry without TLS."),
        ("takeOwnership", "boolean", "Takes existing objects into the release."),
        ("timeout", "string", "How long Helm waits for each hook; 5m by default."),
        ("backOffLimit", "integer", "How often a failure is retried; 1000 by default."),
        ("helmVersion", "string", "Empty or v3."),
        ("bootstrap", "boolean", "Always met: Helm needs no node or pod network."),
        ("jobImage", "string", "Has no effect: Helm runs in no pod."),
    ] {
        fields[name] = field(kind, description);
    }

    for name in ["authSecret", "dockerRegistrySecret", "repoCAConfigMap"] {
        fields[name] = object(json!({"name": field("string", "An object in this namespace.")}));
    }
    for name in ["podSecurityContext", "securityContext"] {
        fields[name] = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    }
    fields["set"] = json!({"type": "object", "additionalProperties": {"x-kubernetes-int-or-string": true}});
    fields["driver"] = json!({"type": "string", "enum": ["secret", "configmap"], "default": "secret",
        "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "cannot be changed"}]});
    fields
}

fn chart_version() -> Value {
    let text = json!({"type": "string"});
    let condition = object(json!({"type": text, "status": text, "reason": text, "message": text}));
    let status = object(json!({"jobName": text, "conditions": {"type": "array", "items": condition}}));
    let columns = [
        ("Chart", "string", ".spec.chart"),
        ("Version", "string", ".spec.version"),
        ("Target", "string", ".spec.targetNamespace"),
        ("Status", "string", ".status.conditions[?(@.type==\"Ready\")].reason"),
        ("Age", "date", ".metadata.creationTimestamp"),
    ];

    let mut version = version(json!({"spec": object(chart_fields()), "status": status}));
    version["subresources"] = json!({"status": {}});
    version["additionalPrinterColumns"] = columns
        .iter()
        .map(|(name, kind, path)| json!({"name": name, "type": kind, "jsonPath": path}))
        .collect();
    version
}
