//! Finds the tool or controller that deploys an object, and says when it would overwrite a manual change. Pure.
//!
//! A deployer is recognized by its _marks_: the labels, annotations, owner references and field managers that it leaves
//! on objects.

use std::collections::HashMap;
use std::fmt;

use apimachinery::validation::{is_dns1123_label, is_dns1123_subdomain};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_options::GROUP_LABEL;
use serde::Serialize;
use serde_json::Value;

use crate::object_ref::{annotation, label, name_of, namespace_of};

const HELM_CHART: (&str, &str) = ("helm.cattle.io/v1", "HelmChart");
const ARGO_APPLICATION: (&str, &str) = ("argoproj.io/v1alpha1", "Application");
const FLUX_KUSTOMIZATION: (&str, &str) = ("kustomize.toolkit.fluxcd.io/v1", "Kustomization");
const FLUX_RELEASE: (&str, &str) = ("helm.toolkit.fluxcd.io/v2", "HelmRelease");
/// The `apiVersion` and kind of each custom resource by which a well-known controller deploys: k3s' HelmChart, and the
/// resources of Argo CD and Flux.
pub const CONTROLLER_KINDS: [(&str, &str); 4] =
    [HELM_CHART, ARGO_APPLICATION, FLUX_KUSTOMIZATION, FLUX_RELEASE];
/// The namespace in which Argo CD is usually installed. For an Application in Argo CD's own namespace, the labels and
/// annotations on the deployed objects name no namespace.
pub(crate) const ARGO_NAMESPACE: &str = "argocd";

/// The kinds of tools and controllers that create an application's objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum DeployerKind {
    Compose,
    /// A release of Helm's command line, or of a HelmChart that the caller cannot see.
    Helm,
    /// A release of a k3s HelmChart.
    HelmChart,
    ArgoCd,
    FluxKustomization,
    FluxHelmRelease,
    /// The server's manifests directory, whose files the server applies by itself.
    Manifests,
    /// The operator of a custom resource that owns the object.
    Operator {
        api_version: String,
        kind: String,
    },
}

/// The status that a deploying controller, such as Argo CD or Flux, reports in its custom resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeployerStatus {
    /// The controller's current error message, if it has one. The text is untrusted, so escape it for a terminal.
    pub error: Option<String>,
    /// Whether the controller is suspended for this resource, or syncs it only on request.
    pub is_paused: bool,
}

/// The program or controller that creates an application's objects. It is displayed as `the Helm release blog`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Deployer {
    #[serde(flatten)]
    pub kind: DeployerKind,
    /// The name of the Compose project, Helm release or custom resource. `None` for the manifests directory, and if
    /// Argo CD has left no name on the objects.
    pub name: Option<String>,
    /// The namespace of the Compose project, Helm release or custom resource, if it is known.
    pub namespace: Option<String>,
    /// The status in the deployer's custom resource. `None` if the deployer has no such resource, or if the resource
    /// was not read.
    pub status: Option<DeployerStatus>,
}

impl Deployer {
    fn new(kind: DeployerKind, namespace: Option<&str>, name: Option<&str>) -> Deployer {
        Deployer {
            kind,
            name: name.map(str::to_owned),
            namespace: namespace.map(str::to_owned),
            status: None,
        }
    }

    /// Builds a deployer from the names in an object's labels or annotations. `None` unless these are valid Kubernetes
    /// names: whoever may write the object can put any text there, and such text must not pass for a name in advice or
    /// notifications. The namespace is empty for a cluster-scoped object.
    fn from_marks(kind: DeployerKind, namespace: Option<&str>, name: &str) -> Option<Deployer> {
        let is_valid = is_dns1123_subdomain(name)
            && namespace.is_none_or(|namespace| namespace.is_empty() || is_dns1123_label(namespace));
        is_valid.then(|| Deployer::new(kind, namespace, Some(name)))
    }

    /// Identifies an object's deployer from its marks: its labels, annotations, owners and field managers. This works
    /// for a deleted object too. The deployer's `name` is also the application's name. `None` if the object has no
    /// marks.
    ///
    /// The metadata does not distinguish a HelmChart's release from other Helm releases, and the result has no
    /// `status`. Whoever may write the object may also forge its marks. A mark that is not a valid name is ignored.
    pub fn of(metadata: &ObjectMeta) -> Option<Deployer> {
        // The order matters: operators copy the labels of their resource to the objects that they create, and GitOps
        // controllers run Helm.
        operator(metadata)
            .or_else(|| argo(metadata))
            .or_else(|| flux(metadata, DeployerKind::FluxHelmRelease, "helm.toolkit.fluxcd.io"))
            .or_else(|| flux(metadata, DeployerKind::FluxKustomization, "kustomize.toolkit.fluxcd.io"))
            .or_else(|| helm(metadata))
            .or_else(|| compose(metadata))
            .or_else(|| manifests(metadata))
    }

    /// Identifies the deployer of an object that is given whole, as JSON. See [`Deployer::of`].
    pub fn of_object(object: &Value) -> Option<Deployer> {
        Deployer::of(&apimachinery::object::typed(&object["metadata"]).ok()?)
    }

    /// Whether the deployer will overwrite a manual change to its objects without anybody asking it to. False for a
    /// paused controller, and for Helm and Compose, which do so only when they are run again. A controller whose status
    /// is unknown counts as active.
    pub fn overwrites_changes(&self) -> bool {
        let is_paused = self.status.as_ref().is_some_and(|status| status.is_paused);
        !is_paused && !matches!(self.kind, DeployerKind::Compose | DeployerKind::Helm)
    }

    /// Returns the error that the deploying controller reports in its custom resource. `None` if it reports none, or if
    /// no such resource was read.
    pub fn error(&self) -> Option<&str> {
        self.status.as_ref()?.error.as_deref()
    }

    /// Says when the deployer overwrites a manual change to its objects, as a clause such as `at its next sync`.
    pub fn when_it_overwrites(&self) -> &'static str {
        match self.kind {
            DeployerKind::Compose => "at the next isopod compose up",
            DeployerKind::Helm => "at the next helm upgrade",
            DeployerKind::HelmChart => "when the chart or its values change",
            DeployerKind::ArgoCd => "at its next sync",
            DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease => "at its next reconciliation",
            DeployerKind::Manifests => "when a file changes or the server starts",
            DeployerKind::Operator { .. } => "as soon as its operator notices",
        }
    }

    /// Advises the user how to make a change that the deployer will not overwrite, in one sentence without its full
    /// stop.
    pub fn advice(&self) -> String {
        let alternative = match self.kind {
            _ if !self.overwrites_changes() => "",
            DeployerKind::ArgoCd => ", or turn off its automated sync first",
            DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease => ", or suspend it first",
            _ => "",
        };
        format!("{}{alternative}", self.where_to_change())
    }

    /// Tells the user where to make a change instead of editing the objects, in one sentence without its full stop.
    /// Unlike [`Deployer::advice`], it does not suggest pausing the controller, so it suits commands that refuse to act
    /// even then.
    pub fn where_to_change(&self) -> String {
        match &self.kind {
            DeployerKind::Compose => "Change the Compose file, and run isopod compose up".into(),
            DeployerKind::Helm => "Change the release with helm upgrade".into(),
            DeployerKind::HelmChart => format!("Change the version or the values in {self}"),
            DeployerKind::ArgoCd | DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease => {
                "Make the change in its repository".into()
            }
            DeployerKind::Manifests => {
                "Change the file in that directory, on every server that has it".into()
            }
            DeployerKind::Operator { .. } => format!("Change {self} instead"),
        }
    }

    /// Returns a short name of the deployer's kind for a table, such as `Argo CD`.
    pub fn title(&self) -> &str {
        match &self.kind {
            DeployerKind::Compose => "Compose",
            DeployerKind::Helm => "Helm",
            DeployerKind::HelmChart => "HelmChart",
            DeployerKind::ArgoCd => "Argo CD",
            DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease => "Flux",
            DeployerKind::Manifests => "manifests directory",
            DeployerKind::Operator { kind, .. } => kind,
        }
    }

    /// Returns the `apiVersion` and kind of the deployer's custom resource. `None` for deployers without one, such as
    /// Helm.
    pub fn resource_kind(&self) -> Option<(&str, &str)> {
        match &self.kind {
            DeployerKind::HelmChart => Some(HELM_CHART),
            DeployerKind::ArgoCd => Some(ARGO_APPLICATION),
            DeployerKind::FluxKustomization => Some(FLUX_KUSTOMIZATION),
            DeployerKind::FluxHelmRelease => Some(FLUX_RELEASE),
            DeployerKind::Operator { api_version, kind } => Some((api_version, kind)),
            DeployerKind::Compose | DeployerKind::Helm | DeployerKind::Manifests => None,
        }
    }

    /// Reads a HelmChart, or a custom resource of Argo CD or Flux. Returns it as a deployer, and the namespace into
    /// which it deploys. `None` for other kinds.
    pub fn of_resource(resource: &Value) -> Option<(Deployer, String)> {
        let (kind, target) =
            match (group_of(string_at(resource, "/apiVersion")?), string_at(resource, "/kind")?) {
                ("helm.cattle.io", "HelmChart") => (DeployerKind::HelmChart, "/spec/targetNamespace"),
                ("argoproj.io", "Application") => (DeployerKind::ArgoCd, "/spec/destination/namespace"),
                ("kustomize.toolkit.fluxcd.io", "Kustomization") => {
                    (DeployerKind::FluxKustomization, "/spec/targetNamespace")
                }
                ("helm.toolkit.fluxcd.io", "HelmRelease") => {
                    (DeployerKind::FluxHelmRelease, "/spec/targetNamespace")
                }
                _ => return None,
            };

        let home = string_at(resource, "/metadata/namespace")?;
        let mut deployer = Deployer::new(kind, Some(home), string_at(resource, "/metadata/name"));
        deployer.status = Some(status_of(&deployer.kind, resource));
        Some((deployer, string_at(resource, target).unwrap_or(home).to_owned()))
    }

    /// Whether `marked`, the deployer that [`Deployer::of`] has read from an object's metadata, has this deployer's
    /// kind and name. A Helm release matches a HelmChart too. Namespaces are not compared.
    pub(crate) fn has_marks_of(&self, marked: &Deployer) -> bool {
        let is_same_kind = self.kind == marked.kind
            || self.kind == DeployerKind::HelmChart && marked.kind == DeployerKind::Helm;
        is_same_kind && self.name.is_some() && self.name == marked.name
    }
}

impl fmt::Display for Deployer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(name) = &self.name else {
            let is_argo = self.kind == DeployerKind::ArgoCd;
            return f.write_str(if is_argo { "Argo CD" } else { "the server's manifests directory" });
        };

        let noun = match &self.kind {
            DeployerKind::Compose => "Compose project",
            DeployerKind::Helm => "Helm release",
            DeployerKind::ArgoCd => "Argo CD Application",
            DeployerKind::FluxKustomization => "Flux Kustomization",
            DeployerKind::FluxHelmRelease => "Flux HelmRelease",
            _ => self.title(),
        };
        match self.namespace.as_ref().filter(|_| self.resource_kind().is_some()) {
            Some(namespace) => write!(f, "the {noun} {namespace}/{name}"),
            None => write!(f, "the {noun} {name}"),
        }
    }
}

fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

fn has_manager(metadata: &ObjectMeta, wanted: &str) -> bool {
    metadata.managed_fields.iter().flatten().any(|entry| entry.manager.as_deref() == Some(wanted))
}

/// Returns the operator whose custom resource owns the object. An owner counts as custom if its API group has a dot,
/// because the built-in kinds that own workloads are all in groups without a dot.
fn operator(metadata: &ObjectMeta) -> Option<Deployer> {
    let owners = metadata.owner_references.iter().flatten();
    let custom = owners.filter(|owner| {
        group_of(&owner.api_version).contains('.') && is_dns1123_label(&owner.kind.to_lowercase())
    });
    let owner = custom.min_by_key(|owner| owner.controller != Some(true))?;

    let kind = DeployerKind::Operator { api_version: owner.api_version.clone(), kind: owner.kind.clone() };
    Deployer::from_marks(kind, metadata.namespace.as_deref(), &owner.name)
}

fn argo(metadata: &ObjectMeta) -> Option<Deployer> {
    // The form is APPLICATION:GROUP/KIND:NAMESPACE/NAME. A copy on an object of another name means nothing.
    let tracked = annotation(metadata, "argocd.argoproj.io/tracking-id")
        .filter(|id| id.rsplit('/').next() == Some(name_of(metadata)))
        .and_then(|id| id.split(':').next());
    let marked = tracked
        .and_then(argo_application)
        .or_else(|| argo_application(label(metadata, "argocd.argoproj.io/instance")?));
    if marked.is_some() || !has_manager(metadata, "argocd-controller") {
        return marked;
    }

    // Most charts set this label too, so it counts only if Argo CD has written the object.
    let named = label(metadata, "app.kubernetes.io/instance").and_then(argo_application);
    named.or(Some(Deployer::new(DeployerKind::ArgoCd, None, None)))
}

/// Parses Argo CD's reference to an Application. `instance` is NAME, or NAMESPACE_NAME for an Application outside of
/// Argo CD's own namespace.
fn argo_application(instance: &str) -> Option<Deployer> {
    match instance.split_once('_') {
        Some((namespace, name)) => Deployer::from_marks(DeployerKind::ArgoCd, Some(namespace), name),
        None => Deployer::from_marks(DeployerKind::ArgoCd, None, instance),
    }
}

fn flux(metadata: &ObjectMeta, kind: DeployerKind, group: &str) -> Option<Deployer> {
    let name = label(metadata, &format!("{group}/name"))?;
    let namespace = label(metadata, &format!("{group}/namespace")).unwrap_or(namespace_of(metadata));
    Deployer::from_marks(kind, Some(namespace), name)
}

fn helm(metadata: &ObjectMeta) -> Option<Deployer> {
    // Helm's records of a release have labels instead of the annotations.
    let recorded = label(metadata, "name").filter(|_| label(metadata, "owner") == Some("helm"));
    let name = annotation(metadata, "meta.helm.sh/release-name").or(recorded)?;
    let namespace = annotation(metadata, "meta.helm.sh/release-namespace").unwrap_or(namespace_of(metadata));
    Deployer::from_marks(DeployerKind::Helm, Some(namespace), name)
}

fn compose(metadata: &ObjectMeta) -> Option<Deployer> {
    let project = label(metadata, GROUP_LABEL)?;
    Deployer::from_marks(DeployerKind::Compose, Some(project), project)
}

fn manifests(metadata: &ObjectMeta) -> Option<Deployer> {
    has_manager(metadata, "isopod-manifests").then(|| Deployer::new(DeployerKind::Manifests, None, None))
}

/// Returns the string at a JSON pointer, or `None` if it is missing or empty. Custom resources have no types here,
/// because every operator has its own.
fn string_at<'a>(object: &'a Value, pointer: &str) -> Option<&'a str> {
    object.pointer(pointer)?.as_str().filter(|text| !text.is_empty())
}

fn status_of(kind: &DeployerKind, resource: &Value) -> DeployerStatus {
    let is_paused = match kind {
        DeployerKind::ArgoCd => {
            let automated = &resource["spec"]["syncPolicy"]["automated"];
            automated.is_null() || automated["enabled"] == false
        }
        DeployerKind::FluxKustomization | DeployerKind::FluxHelmRelease => {
            resource["spec"]["suspend"] == true
        }
        DeployerKind::HelmChart => {
            resource["metadata"]["annotations"]["helmcharts.helm.cattle.io/unmanaged"].is_string()
        }
        _ => false,
    };
    DeployerStatus { error: error_of(kind, resource).map(str::to_owned), is_paused }
}

fn error_of<'a>(kind: &DeployerKind, resource: &'a Value) -> Option<&'a str> {
    let is_failure = |condition: &&Value| {
        let name = string_at(condition, "/type").unwrap_or_default();
        match kind {
            // Argo CD's conditions have no status.
            DeployerKind::ArgoCd => name.ends_with("Error"),
            // A HelmChart is not ready while it is being installed, either.
            DeployerKind::HelmChart => name == "Failed" && condition["status"] == "True",
            _ => matches!(
                (name, string_at(condition, "/status")),
                ("Ready", Some("False")) | ("Failed" | "Stalled", Some("True"))
            ),
        }
    };

    let conditions = resource["status"]["conditions"].as_array();
    if let Some(failure) = conditions.into_iter().flatten().find(is_failure) {
        return string_at(failure, "/message")
            .or(string_at(failure, "/reason"))
            .or(Some("it gives no reason"));
    }

    // Argo CD keeps the outcome of a failed sync even after the repository and the cluster agree again.
    let has_failed_sync =
        matches!(string_at(resource, "/status/operationState/phase"), Some("Failed" | "Error"))
            && string_at(resource, "/status/sync/status") != Some("Synced");
    string_at(resource, "/status/operationState/message").filter(|_| has_failed_sync)
}

/// An index of the custom resources that deploy applications. The key is the API group, kind and name, and the value
/// has the resources of that name in all namespaces.
pub(crate) struct DeployerResources<'a>(HashMap<(&'a str, &'a str, &'a str), Vec<&'a Value>>);

impl<'a> DeployerResources<'a> {
    pub fn new(resources: &'a [Value]) -> DeployerResources<'a> {
        let mut index: HashMap<_, Vec<&Value>> = HashMap::new();
        for resource in resources {
            let [api_version, kind, name] = ["/apiVersion", "/kind", "/metadata/name"]
                .map(|pointer| string_at(resource, pointer).unwrap_or_default());
            index.entry((group_of(api_version), kind, name)).or_default().push(resource);
        }
        DeployerResources(index)
    }

    /// Identifies an object's deployer as [`Deployer::of`] does, and adds the status and namespace from the deployer's
    /// custom resource, if that was read.
    pub fn deployer_of(&self, metadata: &ObjectMeta) -> Option<Deployer> {
        let marked = Deployer::of(metadata)?;
        Some(self.with_resource_details(&marked).unwrap_or(marked))
    }

    /// Returns `marked`, the deployer that an object's metadata names, with the status and namespace from its custom
    /// resource. A Helm release becomes the HelmChart that has installed it. `None` if that resource is not in the
    /// index.
    fn with_resource_details(&self, marked: &Deployer) -> Option<Deployer> {
        let is_helm = marked.kind == DeployerKind::Helm;
        let (api_version, kind) = if is_helm { HELM_CHART } else { marked.resource_kind()? };
        let namesakes = self.0.get(&(group_of(api_version), kind, marked.name.as_deref()?))?;

        if is_helm {
            let mut charts = namesakes.iter().filter_map(|chart| Deployer::of_resource(chart));
            return charts
                .find(|(_, target)| Some(target) == marked.namespace.as_ref())
                .map(|(chart, _)| chart);
        }

        let home = marked.namespace.as_deref().unwrap_or(ARGO_NAMESPACE);
        let is_at_home = |resource: &&Value| {
            string_at(resource, "/metadata/namespace").is_none_or(|namespace| namespace == home)
        };
        let resource = match namesakes[..] {
            [only] if marked.namespace.is_none() => only,
            _ => namesakes.iter().copied().find(is_at_home)?,
        };

        Some(Deployer {
            namespace: string_at(resource, "/metadata/namespace").map(str::to_owned),
            status: Some(status_of(&marked.kind, resource)),
            ..marked.clone()
        })
    }
}
