//! Rewrites the objects of a namespace's copy (`--into`), so that the copy neither reaches nor displaces the original.
//! The functions here do no I/O.

use application::CONTROLLER_KINDS;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use recovery::object::{Id, is_custom, kind, name, remove};
use recovery::workloads::{POD_SPECS, pod_template};
use serde_json::{Value, json};

/// The name of the NetworkPolicy that keeps a copy's connections within its namespace.
pub const POLICY: &str = "isopod-isolated-copy";
/// The API group and kind of a NetworkPolicy.
pub const NETWORK_POLICY: (&str, &str) = ("networking.k8s.io", "NetworkPolicy");

/// The port of each node's DNS server. NetworkPolicy implementations other than Isopod's see a DNS query as going to
/// this port, and not to port 53.
const NODE_DNS_PORT: u16 = 10053;
/// The API groups and kinds of the objects that deploy other objects or change what is deployed, besides
/// [`CONTROLLER_KINDS`].
const OTHER_DEPLOYERS: [(&str, &str); 7] = [
    ("argoproj.io", "ApplicationSet"),
    ("fleet.cattle.io", "GitRepo"),
    ("fluxcd.controlplane.io", "FluxInstance"),
    ("fluxcd.controlplane.io", "ResourceSet"),
    ("image.toolkit.fluxcd.io", "ImageUpdateAutomation"),
    ("kappctrl.k14s.io", "App"),
    ("packaging.carvel.dev", "PackageInstall"),
];

/// Removes the deployers (objects such as an Argo CD Application) from the `objects` of a namespace's copy, which has
/// the deployed objects already. Returns a note for the user about each removed object.
///
/// This applies even without isolation. A deployer's manifests may name the original namespace, and its controller then
/// deletes the original's objects and claims together with the copy.
pub fn omit_deployers(objects: &mut Vec<Value>) -> Vec<String> {
    let omitted = objects.extract_if(.., |object| is_deployer(object));
    omitted
        .map(|object| {
            format!("{} is not copied, because it could change or delete the original", Id::of(&object))
        })
        .collect()
}

fn is_deployer(object: &Value) -> bool {
    let well_known =
        CONTROLLER_KINDS.map(|(version, kind)| (version.split('/').next().unwrap_or_default(), kind));
    well_known.contains(&kind(object)) || OTHER_DEPLOYERS.contains(&kind(object))
}

/// Isolates the copy of a namespace: drops or edits the `objects` that could interfere with the original, and adds a
/// NetworkPolicy that limits egress. Returns notes for the user about how the copy differs from the original.
pub fn isolate(objects: &mut Vec<Value>, namespace: &str) -> Vec<String> {
    let mut notes = Vec::new();
    objects.retain(|object| kind(object) != NETWORK_POLICY || name(object) != POLICY);
    objects.retain_mut(|object| {
        let id = Id::of(object);
        if let Some(why) = reason_to_omit(object) {
            notes.push(format!("{id} is not copied, because {why}"));
            return false;
        }
        notes.extend(confine(object).map(|change| format!("{id} {change}")));
        notes.extend(remove_priority(object).then(|| format!("{id} has no priority class")));
        true
    });

    let dns = json!({"to": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}],
        "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]});
    // This rule names no addresses, because nodes come and go, and Cilium matches no node by its address.
    let node_dns = json!({"ports": [{"port": NODE_DNS_PORT, "protocol": "UDP"}, {"port": NODE_DNS_PORT, "protocol": "TCP"}]});
    objects.push(json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": POLICY},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}]}, dns, node_dns]}}));

    notes.push(format!(
        "networkpolicy/{POLICY} isolates the copy, unless network policies are disabled. For a copy without limits, use --no-isolation"
    ));
    notes
}

/// Adds a rule to an isolated copy's NetworkPolicy that lets the copy reach the API servers. `slices` are the
/// EndpointSlices of the Service `kubernetes`.
///
/// Isopod's NetworkPolicy implementation also lets pods reach their own node, where the Ingress proxy would lead to the
/// original. An annotation on the policy limits that access to the API servers' port.
pub fn allow_api_servers(objects: &mut [Value], slices: &[EndpointSlice]) {
    let mut ports: Vec<i32> =
        slices.iter().flat_map(|slice| slice.ports.iter().flatten()).filter_map(|port| port.port).collect();
    ports.dedup();

    let mut peers = Vec::new();
    for endpoint in slices.iter().flat_map(|slice| slice.endpoints.iter().flatten()) {
        for address in &endpoint.addresses {
            let bits = if address.contains(':') { 128 } else { 32 };
            peers.push(json!({"ipBlock": {"cidr": format!("{address}/{bits}")}}));
        }
    }

    for policy in objects.iter_mut().filter(|object| kind(object) == NETWORK_POLICY && name(object) == POLICY)
    {
        let listed: Vec<String> = ports.iter().map(i32::to_string).collect();
        policy["metadata"]["annotations"]["isopod.io/own-node-ports"] = listed.join(",").into();

        // An empty list of peers or ports would allow all.
        if let Some(rules) = policy["spec"]["egress"].as_array_mut()
            && !peers.is_empty()
            && !ports.is_empty()
        {
            let ports: Value = ports.iter().map(|port| json!({"port": port, "protocol": "TCP"})).collect();
            rules.push(json!({"to": peers, "ports": ports}));
        }
    }
}

/// Says why an isolated copy of a namespace (`--into`, cut off from the original) must not have this object, such as an
/// Ingress. `None` if the object can be copied.
pub fn reason_to_omit(object: &Value) -> Option<&'static str> {
    match kind(object) {
        ("networking.k8s.io", "Ingress")
        | ("gateway.networking.k8s.io" | "traefik.io" | "traefik.containo.us", _) => {
            Some("it could take the original's requests")
        }
        ("helm.cattle.io", _) => Some("Helm would install the original's settings"),
        _ if pod_template(object).is_some_and(|pod| pod["spec"]["hostNetwork"] == true) => {
            Some("it uses the host's network")
        }
        _ => None,
    }
}

/// Edits an object for an isolated copy: removes host ports, external addresses and egress rules, and suspends a
/// CronJob. Returns a note for the user, as the rest of a sentence after the object's name, or `None` if there is
/// nothing to say.
fn confine(object: &mut Value) -> Option<&'static str> {
    let had_host_ports = remove_host_ports(object);
    let spec = &object["spec"];

    match kind(object) {
        ("batch", "CronJob") => {
            object["spec"]["suspend"] = true.into();
            Some("is suspended")
        }
        // Policies add up, so an egress rule of this policy would open the isolation.
        NETWORK_POLICY if spec["egress"].is_array() => {
            remove(object, "/spec", &["egress"]);
            Some("has no egress rules")
        }
        ("", "Service") if spec["type"] == "LoadBalancer" || spec["externalIPs"].is_array() => {
            object["spec"]["type"] = "ClusterIP".into();
            let external = [
                "allocateLoadBalancerNodePorts",
                "externalIPs",
                "externalTrafficPolicy",
                "loadBalancerClass",
                "loadBalancerIP",
                "loadBalancerSourceRanges",
            ];
            remove(object, "/spec", &external);
            remove(
                object,
                "/metadata/annotations",
                &["service.beta.kubernetes.io/load-balancer-source-ranges"],
            );
            Some("has no external address")
        }
        _ if is_custom(object) => Some("is copied, and its operator is not isolated"),
        _ => had_host_ports.then_some("has no host ports"),
    }
}

/// Removes the priority class from the object's pods, with which the copy could preempt pods of the original. Returns
/// whether the object had a priority class.
fn remove_priority(object: &mut Value) -> bool {
    let has_class = pod_template(object).is_some_and(|pod| pod["spec"]["priorityClassName"].is_string());
    for spec in POD_SPECS.iter().filter(|_| has_class) {
        remove(object, spec, &["priorityClassName", "priority", "preemptionPolicy"]);
    }
    has_class
}

/// Removes the host ports from all containers of the object. Returns whether it had any.
fn remove_host_ports(object: &mut Value) -> bool {
    fn items<'a>(value: &'a mut Value, pointer: &str) -> &'a mut [Value] {
        value.pointer_mut(pointer).and_then(Value::as_array_mut).map(Vec::as_mut_slice).unwrap_or_default()
    }

    let mut had_any = false;
    for list in
        POD_SPECS.iter().flat_map(|spec| [format!("{spec}/containers"), format!("{spec}/initContainers")])
    {
        for port in items(object, &list).iter_mut().flat_map(|container| items(container, "/ports")) {
            had_any |= port["hostPort"].is_number();
            remove(port, "", &["hostPort", "hostIP"]);
        }
    }
    had_any
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_no_deployer_of_any_version_but_keeps_other_custom_resources() {
        let mut objects = [
            "kustomize.toolkit.fluxcd.io/v1 Kustomization a",
            "helm.toolkit.fluxcd.io/v2beta2 HelmRelease b",
            "argoproj.io/v1alpha1 Application c",
            "argoproj.io/v1alpha1 ApplicationSet d",
            "helm.cattle.io/v1 HelmChart e",
            "argoproj.io/v1alpha1 Rollout kept",
            "app.k8s.io/v1beta1 Application kept",
        ]
        .map(|title| recovery::testing::object(title, json!({})))
        .to_vec();

        let notes = omit_deployers(&mut objects);

        assert_eq!(objects.iter().map(name).collect::<Vec<_>>(), ["kept", "kept"]);
        assert!(notes.len() == 5 && notes[0].starts_with("kustomization/a is not copied"), "{notes:?}");
    }

    #[test]
    fn ordinary_rules_let_a_copy_reach_the_nodes_dns_and_the_api_servers() {
        let servers = json!({"addressType": "IPv4", "ports": [{"port": 6443}],
            "endpoints": [{"addresses": ["192.0.2.1"]}, {"addresses": ["2001:db8::1"]}]});
        let mut objects = Vec::new();

        isolate(&mut objects, "copy");
        allow_api_servers(&mut objects, &[serde_json::from_value(servers).unwrap()]);

        let rules = objects[0]["spec"]["egress"].as_array().unwrap();
        assert_eq!(
            rules[2..],
            [
                json!({"ports": [{"port": 10053, "protocol": "UDP"}, {"port": 10053, "protocol": "TCP"}]}),
                json!({"to": [{"ipBlock": {"cidr": "192.0.2.1/32"}}, {"ipBlock": {"cidr": "2001:db8::1/128"}}],
                    "ports": [{"port": 6443, "protocol": "TCP"}]})
            ]
        );
        assert_eq!(objects[0]["metadata"]["annotations"]["isopod.io/own-node-ports"], "6443");
    }

    #[test]
    fn an_api_without_addresses_opens_nothing() {
        let servers = json!({"addressType": "IPv4", "ports": [{"port": 443}], "endpoints": []});
        let mut objects = Vec::new();

        isolate(&mut objects, "copy");
        let before = objects[0]["spec"].clone();
        allow_api_servers(&mut objects, &[serde_json::from_value(servers).unwrap()]);

        assert_eq!(objects[0]["spec"], before);
    }

    #[test]
    fn a_copy_has_no_way_out_and_no_priority_ports_hosts_or_schedules() {
        let object = |version: &str, kind: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "spec": spec});
        let mut objects = vec![
            object(
                "v1",
                "Pod",
                json!({"priorityClassName": "high", "containers": [{"ports": [{"containerPort": 80, "hostPort": 80}]}]}),
            ),
            object("v1", "Service", json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"})),
            object("batch/v1", "CronJob", json!({})),
            object("networking.k8s.io/v1", "NetworkPolicy", json!({"egress": [{}]})),
            object("networking.k8s.io/v1", "Ingress", json!({})),
            object("v1", "Pod", json!({"containers": [], "hostNetwork": true})),
        ];

        isolate(&mut objects, "copy");
        let policy = objects.pop().unwrap();
        assert_eq!(name(&policy), POLICY);
        assert_eq!(
            objects.iter().map(|object| object["spec"].clone()).collect::<Value>(),
            json!([{"containers": [{"ports": [{"containerPort": 80}]}]}, {"type": "ClusterIP"}, {"suspend": true}, {}])
        );
    }
}
