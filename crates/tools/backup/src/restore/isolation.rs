//! Rewrites the copy of a namespace so that it neither reaches nor displaces the original. Pure.

use recovery::object::{Id, is_custom, kind, name, remove};
use recovery::workloads::{POD_SPECS, pod_template};
use serde_json::{Value, json};

/// The NetworkPolicy that keeps a copy's connections within its namespace.
pub const POLICY: &str = "isopod-isolated-copy";
pub const NETWORK_POLICY: (&str, &str) = ("networking.k8s.io", "NetworkPolicy");

/// Returns sentences about what differs from the original.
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
    objects.push(json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": POLICY},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}]}, dns]}}));
    notes.push(format!(
        "networkpolicy/{POLICY} isolates the copy, unless network policies are disabled. For a copy without limits, use --no-isolation"
    ));
    notes
}

/// Leaves the copy only the API server's port on its node. The Ingress proxy there would lead to the original.
pub fn limit_own_node(objects: &mut [Value], api_port: Option<i32>) {
    let ports = api_port.map(|port| port.to_string()).unwrap_or_default();
    for policy in objects.iter_mut().filter(|object| kind(object) == NETWORK_POLICY && name(object) == POLICY)
    {
        policy["metadata"]["annotations"]["isopod.io/own-node-ports"] = ports.as_str().into();
    }
}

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

/// Returns what the user should know, as the rest of a sentence after the object's name.
fn confine(object: &mut Value) -> Option<&'static str> {
    let had_host_ports = remove_host_ports(object);
    let spec = &object["spec"];

    match kind(object) {
        ("batch", "CronJob") => {
            object["spec"]["suspend"] = true.into();
            Some("is suspended")
        }
        // Whatever one policy allows is allowed.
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

/// With a priority, the copy could preempt pods of the original. Returns whether it had one.
fn remove_priority(object: &mut Value) -> bool {
    let has_class = pod_template(object).is_some_and(|pod| pod["spec"]["priorityClassName"].is_string());
    for spec in POD_SPECS.iter().filter(|_| has_class) {
        remove(object, spec, &["priorityClassName", "priority", "preemptionPolicy"]);
    }
    has_class
}

/// Returns whether there were any.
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
        limit_own_node(&mut objects, Some(6443));
        let policy = objects.pop().unwrap();
        assert_eq!(name(&policy), POLICY);
        assert_eq!(policy["metadata"]["annotations"]["isopod.io/own-node-ports"], "6443");
        assert_eq!(
            objects.iter().map(|object| object["spec"].clone()).collect::<Value>(),
            json!([{"containers": [{"ports": [{"containerPort": 80}]}]}, {"type": "ClusterIP"}, {"suspend": true}, {}])
        );
    }
}
