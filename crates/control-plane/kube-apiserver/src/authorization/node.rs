//! The Node authorizer: a kubelet may read what the pods on its node need, and no more.
//!
//! There is no stored graph. The watch cache finds the pods of one node without looking at the others, and a kubelet
//! reads each secret and config map rarely.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::FieldSelector;
use apimachinery::user::UserInfo;
use serde_json::Value;

use super::rule::PolicyRule;
use crate::interfaces::{Objects, RequestInfo};

const NODE_USER_PREFIX: &str = "system:node:";
const NODES_GROUP: &str = "system:nodes";
const LOCAL_PATH_NODE_ANNOTATION: &str = "local.path.provisioner/selected-node";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// The node a user is the kubelet of.
pub fn node_name(user: &UserInfo) -> Option<&str> {
    let name = user.name.strip_prefix(NODE_USER_PREFIX)?;
    user.in_group(NODES_GROUP).then_some(name)
}

/// The kinds of objects that a node's pods reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Secret,
    ConfigMap,
    Claim,
    ServiceAccount,
    ResourceClaim,
    Pod,
}

pub struct NodeAuthorizer {
    objects: Arc<dyn Objects>,
    /// What every node may do: the rules of the role `system:node`.
    rules: Vec<PolicyRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Allow,
    /// Another authorizer may still allow the request. The reason may be empty.
    NoOpinion {
        reason: String,
    },
    NotANode,
}

impl NodeAuthorizer {
    pub fn new(objects: Arc<dyn Objects>, rules: Vec<PolicyRule>) -> NodeAuthorizer {
        NodeAuthorizer { objects, rules }
    }

    pub fn authorize(&self, user: &UserInfo, request: &RequestInfo) -> Decision {
        let Some(node) = node_name(user) else { return Decision::NotANode };
        if node.is_empty() {
            return Decision::NoOpinion { reason: format!("unknown node for user {:?}", user.name) };
        }
        match self.decide(node, request) {
            Ok(()) => Decision::Allow,
            Err(reason) => Decision::NoOpinion { reason },
        }
    }

    fn decide(&self, node: &str, request: &RequestInfo) -> Result<(), String> {
        let verb = request.verb.as_str();
        let sub = request.subresource.as_str();
        let no = |reason: &str| Err(reason.to_owned());
        let group_resource = (request.group.as_str(), request.resource.as_str());
        if !request.is_resource {
            return self.by_rules(request);
        }
        match group_resource {
            ("", "secrets" | "configmaps") => {
                let kind = if request.resource == "secrets" { Kind::Secret } else { Kind::ConfigMap };
                self.read(node, kind, request)
            }
            ("", "persistentvolumeclaims") if sub == "status" => match verb {
                "update" | "patch" => self.related(node, Kind::Claim, request),
                _ => no("can only get/update/patch this type"),
            },
            ("", "persistentvolumeclaims") if self.holds_volume_of_group(node, request) => only_get(request),
            ("", "persistentvolumeclaims") => self.get(node, Kind::Claim, request),
            ("resource.k8s.io", "resourceclaims") => self.get(node, Kind::ResourceClaim, request),
            ("", "persistentvolumes") => {
                only_get(request)?;
                named(request)?;
                self.volume_related(node, request).then_some(()).ok_or_else(|| unrelated(node))
            }
            ("storage.k8s.io", "volumeattachments") => {
                only_get(request)?;
                named(request)?;
                let found = self.objects.get("storage.k8s.io", "volumeattachments", "", &request.name);
                let on_node = found.as_deref().and_then(value).is_some_and(|v| v["spec"]["nodeName"] == node);
                on_node.then_some(()).ok_or_else(|| unrelated(node))
            }
            ("", "serviceaccounts") => {
                if verb == "get" && sub.is_empty() {
                    return self.read(node, Kind::ServiceAccount, request);
                }
                if verb != "create" || request.name.is_empty() {
                    return no("can only create tokens for individual service accounts");
                }
                if sub != "token" {
                    return no("can only create token subresource of serviceaccount");
                }
                self.related(node, Kind::ServiceAccount, request)
            }
            ("coordination.k8s.io", "leases") => {
                if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
                    return no("can only get, create, update, patch, or delete a node lease");
                }
                if request.namespace != "kube-node-lease" {
                    return no(r#"can only access leases in the "kube-node-lease" system namespace"#);
                }
                if verb != "create" && request.name != node {
                    return no("can only access node lease with the same name as the requesting node");
                }
                Ok(())
            }
            ("storage.k8s.io", "csinodes") => {
                if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
                    return no("can only get, create, update, patch, or delete a CSINode");
                }
                if !sub.is_empty() {
                    return no("cannot authorize CSINode subresources");
                }
                if verb != "create" && request.name != node {
                    return no("can only access CSINode with the same name as the requesting node");
                }
                Ok(())
            }
            ("resource.k8s.io", "resourceslices") => self.resource_slice(node, request),
            ("certificates.k8s.io", "podcertificaterequests") => self.pod_certificate_request(node, request),
            ("", "nodes") => node_object(node, request),
            ("", "pods") => self.pod(node, request),
            _ => self.by_rules(request),
        }
    }

    fn by_rules(&self, request: &RequestInfo) -> Result<(), String> {
        if self.rules.iter().any(|r| r.allows(request)) { Ok(()) } else { Err(String::new()) }
    }

    fn get(&self, node: &str, kind: Kind, request: &RequestInfo) -> Result<(), String> {
        only_get(request)?;
        self.related(node, kind, request)
    }

    fn read(&self, node: &str, kind: Kind, request: &RequestInfo) -> Result<(), String> {
        if !matches!(request.verb.as_str(), "get" | "list" | "watch") {
            return Err("can only read resources of this type".into());
        }
        if !request.subresource.is_empty() {
            return Err("cannot read subresource".into());
        }
        if request.namespace.is_empty() {
            return Err("can only read namespaced object of this type".into());
        }
        self.related(node, kind, request)
    }

    fn related(&self, node: &str, kind: Kind, request: &RequestInfo) -> Result<(), String> {
        named(request)?;
        if self.pods_refer(node, kind, &request.namespace, &request.name) {
            Ok(())
        } else {
            Err(unrelated(node))
        }
    }

    fn pods_refer(&self, node: &str, kind: Kind, namespace: &str, name: &str) -> bool {
        if kind == Kind::Pod {
            let pod = self.objects.get("", "pods", namespace, name);
            return pod.is_some_and(|p| p.attributes.field("spec.nodeName") == Some(node));
        }

        // The claim of an ephemeral volume has a name that its pod does not spell out.
        let pods = self.objects.pods_on(node, namespace);
        let candidates = pods.iter().filter(|pod| kind == Kind::Claim || mentions(pod, name));
        let direct = candidates
            .filter_map(|pod| value(pod))
            .any(|pod| references(&pod).any(|(k, n)| k == kind && n == name));
        direct || kind == Kind::Secret && self.volume_secret(node, namespace, name)
    }

    /// Whether a volume that a pod of the node uses is a persistent one whose driver needs this secret.
    fn volume_secret(&self, node: &str, namespace: &str, name: &str) -> bool {
        let volumes = self.objects.list("", "persistentvolumes", None);
        volumes.iter().filter(|volume| mentions(volume, name)).filter_map(|v| value(v)).any(|volume| {
            let spec = &volume["spec"];
            node_secrets(spec).any(|secret| secret == (namespace, name)) && self.claim_on_node(node, spec)
        })
    }

    fn claim_on_node(&self, node: &str, volume_spec: &Value) -> bool {
        let claim = &volume_spec["claimRef"];
        match (claim["namespace"].as_str(), claim["name"].as_str()) {
            (Some(namespace), Some(name)) => self.pods_refer(node, Kind::Claim, namespace, name),
            _ => false,
        }
    }

    /// Whether the node has the files of a group's claim. Other groups mount it while no pod of its own does.
    fn holds_volume_of_group(&self, node: &str, request: &RequestInfo) -> bool {
        let volume = || {
            self.objects
                .get("", "namespaces", "", &request.namespace)?
                .attributes
                .label(pod_options::GROUP_LABEL)?;
            let claim = value(&*self.objects.get(
                "",
                "persistentvolumeclaims",
                &request.namespace,
                &request.name,
            )?)?;
            value(&*self.objects.get("", "persistentvolumes", "", claim["spec"]["volumeName"].as_str()?)?)
        };
        volume().is_some_and(|volume| volume["metadata"]["annotations"][LOCAL_PATH_NODE_ANNOTATION] == node)
    }

    fn volume_related(&self, node: &str, request: &RequestInfo) -> bool {
        let volume = self.objects.get("", "persistentvolumes", "", &request.name);
        let Some(volume) = volume.as_deref().and_then(value) else { return false };
        // A kubelet reads a local-path volume before it deletes the directory, when no pod has the claim any more.
        volume["metadata"]["annotations"][LOCAL_PATH_NODE_ANNOTATION] == node
            || self.claim_on_node(node, &volume["spec"])
    }

    fn pod(&self, node: &str, request: &RequestInfo) -> Result<(), String> {
        match (request.subresource.as_str(), request.verb.as_str()) {
            ("", "get") => self.related(node, Kind::Pod, request),
            ("", "list" | "watch") => {
                if selects(request, "spec.nodeName", node) {
                    return Ok(());
                }
                if !request.name.is_empty() {
                    return self.related(node, Kind::Pod, request);
                }
                Err("can only list/watch pods with spec.nodeName field selector".into())
            }
            ("", "create" | "delete") | ("status", "update" | "patch") | ("eviction", "create") => Ok(()),
            _ => Err(String::new()),
        }
    }

    fn pod_certificate_request(&self, node: &str, request: &RequestInfo) -> Result<(), String> {
        // Where the resource is served, the role allows creating and reading it, and none of its subresources.
        self.by_rules(request)?;
        match request.verb.as_str() {
            "create" => Ok(()),
            "get" => {
                named(request)?;
                let found =
                    self.objects.get(&request.group, &request.resource, &request.namespace, &request.name);
                let is_own = found.is_some_and(|found| found.attributes.field("spec.nodeName") == Some(node));
                is_own.then_some(()).ok_or_else(|| unrelated(node))
            }
            "list" | "watch" if selects(request, "spec.nodeName", node) => Ok(()),
            _ => Err("can only list/watch podcertificaterequests with nodeName field selector".into()),
        }
    }

    fn resource_slice(&self, node: &str, request: &RequestInfo) -> Result<(), String> {
        if !request.subresource.is_empty() {
            return Err("cannot authorize ResourceSlice subresources".into());
        }
        match request.verb.as_str() {
            "create" => Ok(()),
            "get" | "update" | "patch" | "delete" => {
                named(request)?;
                let slice = self.objects.get("resource.k8s.io", "resourceslices", "", &request.name);
                let own = slice.as_deref().and_then(value).is_some_and(|s| s["spec"]["nodeName"] == node);
                own.then_some(()).ok_or_else(|| unrelated(node))
            }
            "watch" | "list" | "deletecollection" if selects(request, "spec.nodeName", node) => Ok(()),
            "watch" | "list" | "deletecollection" => {
                Err("can only list/watch/deletecollection resourceslices with nodeName field selector".into())
            }
            _ => Err("only the following verbs are allowed for a ResourceSlice: get, watch, list, create, update, \
                      patch, delete, deletecollection"
                .into()),
        }
    }
}

fn value(object: &Encoded) -> Option<Value> {
    object.decode_without_managed_fields().ok()
}

/// Whether an object's JSON contains a name, which is much cheaper to find out than to decode the object.
fn mentions(object: &Encoded, name: &str) -> bool {
    memchr::memmem::find(&object.body, name.as_bytes()).is_some()
}

fn unrelated(node: &str) -> String {
    format!("no relationship found between node '{node}' and this object")
}

fn only_get(request: &RequestInfo) -> Result<(), String> {
    if request.verb != "get" {
        return Err("can only get individual resources of this type".into());
    }
    if !request.subresource.is_empty() {
        return Err("cannot get subresource".into());
    }
    Ok(())
}

fn named(request: &RequestInfo) -> Result<(), String> {
    if request.name.is_empty() { Err("No Object name found".into()) } else { Ok(()) }
}

fn selects(request: &RequestInfo, field: &str, want: &str) -> bool {
    let selector = request.field_selector.as_deref().and_then(|text| FieldSelector::parse(text).ok());
    selector
        .is_some_and(|s| s.terms().iter().any(|term| term.equal && term.field == field && term.value == want))
}

/// Namespace and name of the secrets that a node needs to mount a persistent volume. Those of a CSI driver's controller
/// are not among them.
fn node_secrets(spec: &Value) -> impl Iterator<Item = (&str, &str)> {
    const REFERENCES: [&str; 4] =
        ["secretRef", "nodeStageSecretRef", "nodePublishSecretRef", "nodeExpandSecretRef"];
    let sources = spec.as_object().into_iter().flat_map(|spec| spec.values());
    let references = sources
        .flat_map(|source| REFERENCES.map(|field| (&source[field]["namespace"], &source[field]["name"])));
    let azure = (&spec["azureFile"]["secretNamespace"], &spec["azureFile"]["secretName"]);
    references.chain([azure]).filter_map(move |(namespace, name)| {
        let namespace =
            namespace.as_str().filter(|n| !n.is_empty()).or(spec["claimRef"]["namespace"].as_str());
        Some((namespace?, name.as_str()?))
    })
}

fn node_object(node: &str, request: &RequestInfo) -> Result<(), String> {
    match (request.subresource.as_str(), request.verb.as_str()) {
        ("", "create" | "update" | "patch") | ("status", "update" | "patch") => Ok(()),
        ("", "get" | "list" | "watch") => match request.name.as_str() {
            name if name == node => Ok(()),
            "" => Err(format!("node '{node}' cannot read all nodes, only its own Node object")),
            name => Err(format!("node '{node}' cannot read '{name}', only its own Node object")),
        },
        _ => Err(String::new()),
    }
}

/// The items of an array that may be absent.
fn list(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Everything in its own namespace that a pod refers to.
fn references(pod: &Value) -> impl Iterator<Item = (Kind, String)> {
    let mut out: Vec<(Kind, String)> = Vec::new();
    let spec = &pod["spec"];
    let meta = &pod["metadata"];
    // Mirror pods are created by the kubelet itself; they must not widen what it may read.
    if !meta["annotations"][MIRROR_ANNOTATION].is_null() {
        return out.into_iter();
    }
    let mut add = |kind: Kind, name: &Value| {
        if let Some(name) = name.as_str().filter(|n| !n.is_empty()) {
            out.push((kind, name.to_owned()));
        }
    };
    add(Kind::ServiceAccount, &spec["serviceAccountName"]);
    for secret in list(&spec["imagePullSecrets"]) {
        add(Kind::Secret, &secret["name"]);
    }
    for field in ["containers", "initContainers", "ephemeralContainers"] {
        for container in list(&spec[field]) {
            for env in list(&container["env"]) {
                add(Kind::Secret, &env["valueFrom"]["secretKeyRef"]["name"]);
                add(Kind::ConfigMap, &env["valueFrom"]["configMapKeyRef"]["name"]);
            }
            for env in list(&container["envFrom"]) {
                add(Kind::Secret, &env["secretRef"]["name"]);
                add(Kind::ConfigMap, &env["configMapRef"]["name"]);
            }
        }
    }
    let pod_name = meta["name"].as_str().unwrap_or_default();
    for volume in list(&spec["volumes"]) {
        add(Kind::Secret, &volume["secret"]["secretName"]);
        add(Kind::ConfigMap, &volume["configMap"]["name"]);
        add(Kind::Claim, &volume["persistentVolumeClaim"]["claimName"]);
        if !volume["ephemeral"].is_null() {
            let name = format!("{pod_name}-{}", volume["name"].as_str().unwrap_or_default());
            add(Kind::Claim, &Value::String(name));
        }
        for source in list(&volume["projected"]["sources"]) {
            add(Kind::Secret, &source["secret"]["name"]);
            add(Kind::ConfigMap, &source["configMap"]["name"]);
        }
        for (_, source) in volume.as_object().into_iter().flatten() {
            for reference in ["secretRef", "nodePublishSecretRef"] {
                add(Kind::Secret, &source[reference]["name"]);
            }
        }
        add(Kind::Secret, &volume["azureFile"]["secretName"]);
    }
    for claim in list(&spec["resourceClaims"]) {
        add(Kind::ResourceClaim, &claim["resourceClaimName"]);
        if claim["resourceClaimTemplateName"].is_string() {
            for status in
                list(&pod["status"]["resourceClaimStatuses"]).iter().filter(|s| s["name"] == claim["name"])
            {
                add(Kind::ResourceClaim, &status["resourceClaimName"]);
            }
        }
    }
    add(Kind::ResourceClaim, &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"]);
    out.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::testing::FakeObjects;
    use serde_json::json;

    #[test]
    fn allows_what_the_nodes_pods_need() {
        let objects = FakeObjects::default();
        objects.put(
            "",
            "pods",
            json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {
                "nodeName": "n1", "serviceAccountName": "sa",
                "containers": [{"envFrom": [{"configMapRef": {"name": "cm"}}]}],
                "volumes": [{"secret": {"secretName": "s"}}, {"persistentVolumeClaim": {"claimName": "c"}}]}}),
        );
        let volume = json!({"metadata": {"name": "v"}, "spec": {
            "claimRef": {"namespace": "a", "name": "c"},
            "csi": {"nodePublishSecretRef": {"namespace": "k", "name": "driver"},
                "controllerPublishSecretRef": {"namespace": "k", "name": "controller"},
                "controllerExpandSecretRef": {"namespace": "k", "name": "controller"}}}});
        objects.put("", "persistentvolumes", volume);
        let azure = json!({"metadata": {"name": "azure"}, "spec": {
            "claimRef": {"namespace": "a", "name": "c"}, "azureFile": {"secretName": "share"}}});
        objects.put("", "persistentvolumes", azure);
        let released =
            json!({"metadata": {"name": "released", "annotations": {LOCAL_PATH_NODE_ANNOTATION: "n1"}}});
        objects.put("", "persistentvolumes", released);
        objects.put(
            "",
            "namespaces",
            json!({"metadata": {"name": "shop", "labels": {pod_options::GROUP_LABEL: "shop"}}}),
        );
        for namespace in ["a", "shop"] {
            let claim = json!({"metadata": {"namespace": namespace, "name": "idle"}, "spec": {"volumeName": "released"}});
            objects.put("", "persistentvolumeclaims", claim);
        }
        let authorizer = NodeAuthorizer::new(Arc::new(objects), vec![]);
        let user = |node: &str| UserInfo::new(format!("system:node:{node}"), &["system:nodes"]);
        for (node, verb, resource, sub, ns, name, want) in [
            ("n1", "get", "secrets", "", "a", "s", true),
            ("n1", "get", "secrets", "", "a", "other", false),
            ("n1", "get", "secrets", "", "b", "s", false),
            ("n2", "get", "secrets", "", "a", "s", false),
            ("n1", "get", "secrets", "", "k", "driver", true),
            ("n1", "get", "secrets", "", "k", "controller", false),
            ("n1", "get", "secrets", "", "a", "share", true),
            ("n1", "update", "secrets", "", "a", "s", false),
            ("n1", "list", "secrets", "", "a", "", false),
            ("n1", "watch", "configmaps", "", "a", "cm", true),
            ("n1", "get", "persistentvolumeclaims", "", "a", "c", true),
            ("n1", "get", "persistentvolumeclaims", "", "a", "idle", false),
            ("n1", "get", "persistentvolumeclaims", "", "shop", "idle", true),
            ("n2", "get", "persistentvolumeclaims", "", "shop", "idle", false),
            ("n1", "delete", "persistentvolumeclaims", "", "shop", "idle", false),
            ("n1", "get", "persistentvolumes", "", "", "v", true),
            ("n2", "get", "persistentvolumes", "", "", "v", false),
            ("n1", "get", "persistentvolumes", "", "", "released", true),
            ("n2", "get", "persistentvolumes", "", "", "released", false),
            ("n1", "create", "serviceaccounts", "token", "a", "sa", true),
            ("n1", "create", "serviceaccounts", "token", "a", "default", false),
            ("n1", "get", "nodes", "", "", "n1", true),
            ("n1", "get", "nodes", "", "", "n2", false),
            ("n1", "patch", "nodes", "status", "", "n1", true),
            ("n1", "get", "pods", "", "a", "p", true),
            ("n2", "get", "pods", "", "a", "p", false),
            ("n1", "list", "pods", "", "", "", false),
        ] {
            let request = RequestInfo {
                verb: verb.into(),
                is_resource: true,
                resource: resource.into(),
                subresource: sub.into(),
                namespace: ns.into(),
                name: name.into(),
                ..RequestInfo::default()
            };
            let got = authorizer.authorize(&user(node), &request);
            assert_ne!(got, Decision::NotANode);
            assert_eq!(got == Decision::Allow, want, "{node} {verb} {resource}/{sub} {ns}/{name}: {got:?}");
        }
        let request = RequestInfo {
            verb: "list".into(),
            is_resource: true,
            resource: "pods".into(),
            field_selector: Some("spec.nodeName=n1".into()),
            ..RequestInfo::default()
        };
        assert_eq!(authorizer.authorize(&user("n1"), &request), Decision::Allow);
        std::assert_matches!(authorizer.authorize(&user("n2"), &request), Decision::NoOpinion { .. });
        assert_eq!(authorizer.authorize(&UserInfo::new("x", &[]), &request), Decision::NotANode);
    }

    #[test]
    fn a_status_names_only_claims_that_were_made_from_the_pods_templates() {
        let pod = json!({"spec": {"resourceClaims": [
                {"name": "made", "resourceClaimTemplateName": "t"}, {"name": "given", "resourceClaimName": "a"}]},
            "status": {"resourceClaimStatuses": [
                {"name": "made", "resourceClaimName": "b"}, {"name": "given", "resourceClaimName": "foreign"}]}});
        assert_eq!(references(&pod).map(|(_, name)| name).collect::<Vec<_>>(), ["b", "a"]);
    }
}
