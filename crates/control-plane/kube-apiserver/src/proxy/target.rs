//! Resolves a node, pod or service name to an address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::status::Status;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use serde_json::Value;

use super::dial::Target;
use crate::census::Census;
use crate::interfaces::RequestInfo;
use crate::registry::Registry;

async fn read(registry: &Registry, resource: &str, namespace: &str, name: &str) -> Result<Value, Status> {
    let table = registry.table.load_full();
    let entry = table.find("", "v1", resource).ok_or_else(Status::no_such_resource)?;
    let found = registry.read(registry.cache_of(entry)?, &entry.key(namespace, name)).await?;
    let found = found.ok_or_else(|| Status::not_found(resource, "", name))?;
    found.to_value().map_err(Status::internal)
}

/// The pod a request names.
pub async fn pod(registry: &Registry, info: &RequestInfo) -> Result<Value, Status> {
    read(registry, "pods", &info.namespace, &info.name).await
}

fn names<'a>(pod: &'a Value, list: &str) -> Vec<&'a str> {
    pod["spec"][list].as_array().into_iter().flatten().filter_map(|c| c["name"].as_str()).collect()
}

/// The target container: the one named, or the only one.
pub fn container(pod: &Value, named: Option<&str>) -> Result<String, Status> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let (containers, inits, ephemeral) =
        (names(pod, "containers"), names(pod, "initContainers"), names(pod, "ephemeralContainers"));
    if let Some(named) = named {
        let known = [&containers, &inits, &ephemeral].into_iter().any(|l| l.contains(&named));
        return if known {
            Ok(named.to_owned())
        } else {
            Err(Status::bad_request(format!("container {named} is not valid for pod {name}")))
        };
    }
    if let [only] = containers.as_slice() {
        return Ok((*only).to_owned());
    }
    let default = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str();
    if let Some(default) = default.filter(|d| containers.contains(d)) {
        return Ok(default.to_owned());
    }
    let mut message = format!(
        "a container name must be specified for pod {name}, choose one of: [{}]",
        containers.join(" ")
    );
    if !inits.is_empty() {
        message.push_str(&format!(" or one of the init containers: [{}]", inits.join(" ")));
    }
    if !ephemeral.is_empty() {
        message.push_str(&format!(" or one of the ephemeral containers: [{}]", ephemeral.join(" ")));
    }
    Err(Status::bad_request(message))
}

/// Where the kubelet of a pod's node listens. Upstream reports a missing node as if it were a pod.
pub async fn kubelet_of_pod(registry: &Registry, node: &str, types: &[String]) -> Result<Target, Status> {
    let found = kubelet(registry, node, types).await;
    found.map_err(|status| if status.code == 404 { Status::not_found("pods", "", node) } else { status })
}

/// Where a node's kubelet listens.
pub async fn kubelet(registry: &Registry, node: &str, types: &[String]) -> Result<Target, Status> {
    let node_value = read(registry, "nodes", "", node).await?;
    let addresses = node_value["status"]["addresses"].as_array().cloned().unwrap_or_default();
    let host = types
        .iter()
        .find_map(|t| addresses.iter().find(|a| a["type"] == t.as_str())?["address"].as_str())
        .ok_or_else(|| Status::internal(format!("no preferred addresses found for node {node:?}")))?;
    let port = port_in(&node_value["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]);
    Ok(Target::new(true, host, port.unwrap_or(10250)))
}

/// Whether a node's kubelet translates the WebSocket protocols that container runtimes lack. Upstream's does since v1.36.
pub async fn translates_websockets(registry: &Registry, node: &str) -> Result<bool, Status> {
    let node = read(registry, "nodes", "", node).await?;
    let mut features = node["status"]["declaredFeatures"].as_array().into_iter().flatten();
    Ok(features.any(|feature| feature == "ExtendWebSocketsToKubelet"))
}

/// Has the kubelet verified by its node's name if another node has the same address, as nodes behind different routers
/// may. The other node's kubelet would pass a check of the address.
pub fn unambiguous(
    registry: &Registry,
    addresses: &Mutex<Census<String>>,
    node: &str,
    kubelet: &Target,
) -> Result<Target, Status> {
    let Ok(address) = kubelet.host.parse() else { return Ok(kubelet.clone()) };

    let mut nodes = addresses.lock();
    nodes.update(&registry.access()?)?;
    let own = nodes.values_of(node).iter().filter(|own| **own == kubelet.host).count();
    if nodes.holders().get(&kubelet.host).is_none_or(|holders| *holders == own) {
        return Ok(kubelet.clone());
    }

    let checked = vec![SocketAddr::new(address, kubelet.port)];
    Ok(Target { checked, ..Target::new(true, node, kubelet.port) })
}

/// The addresses in a Node's status.
pub(crate) fn addresses_of(node: &Value) -> Vec<String> {
    let addresses = node["status"]["addresses"].as_array().into_iter().flatten();
    addresses.filter_map(|entry| Some(entry["address"].as_str()?.to_owned())).collect()
}

fn port_in(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port != 0)
}

/// Reads `[scheme:]name[:port]` as whether to use TLS, the name and the port.
fn split<'a>(kind: &str, text: &'a str) -> Result<(bool, &'a str, Option<&'a str>), Status> {
    let (scheme, name, port) = match text.split(':').collect::<Vec<_>>()[..] {
        [name] => ("", name, ""),
        [name, port] => ("", name, port),
        [scheme @ ("" | "http" | "https"), name, port] => (scheme, name, port),
        _ => ("", "", ""),
    };
    if name.is_empty() {
        return Err(Status::bad_request(format!("invalid {kind} request {text:?}")));
    }
    Ok((scheme == "https", name, Some(port).filter(|port| !port.is_empty())))
}

fn number(port: &str) -> Result<u16, Status> {
    port.parse().map_err(|_| Status::bad_request(format!("invalid port {port:?}")))
}

/// Whether an address can be a node's or a pod's. Whoever writes their status must not reach what only this machine can.
fn is_global_unicast(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let on_link = match address {
        IpAddr::V4(four) => four.is_link_local() || four.is_broadcast(),
        IpAddr::V6(six) => six.is_unicast_link_local(),
    };
    !(on_link || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

fn not_allowed() -> Status {
    Status::bad_request("address not allowed")
}

/// A port of a node, with the node's name if it is the kubelet's. No other may see this server's client certificate.
pub async fn node(
    registry: &Registry,
    info: &RequestInfo,
    types: &[String],
) -> Result<(Target, Option<String>), Status> {
    let (tls, name, port) = split("node", &info.name)?;
    let (mut target, is_kubelet) =
        on_node(kubelet(registry, name, types).await?, tls, port.map(number).transpose()?);
    let found = tokio::net::lookup_host((target.host.clone(), target.port)).await;
    target.checked =
        found.map_err(|e| Status::bad_request(format!("lookup {}: {e}", target.host)))?.collect();
    // The only node of a cluster may have a loopback address. Its volumes, like its logs, are at a path that callers cannot choose.
    let is_volume = is_kubelet && is_volume_path(&info.route.tail);
    let is_allowed = |address: IpAddr| is_global_unicast(address) || is_volume && address.is_loopback();
    if target.checked.is_empty() || !target.checked.iter().all(|address| is_allowed(address.ip())) {
        return Err(not_allowed());
    }
    Ok((target, is_kubelet.then(|| name.to_owned())))
}

/// Whether a path is one of the kubelet's routes for `local-path` volumes or images, however the kubelet decodes it.
fn is_volume_path(path: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "localVolumes" | "volumeCopies" | "loadedImages"] => true,
        ["", "localVolumes", name] | ["", "localVolumes", name, "restore" | "trash"] => {
            !name.starts_with('.') && name.chars().all(is_plain)
        }
        _ => false,
    }
}

fn on_node(kubelet: Target, tls: bool, port: Option<u16>) -> (Target, bool) {
    match port.filter(|port| *port != kubelet.port) {
        Some(port) => (Target { tls, port, ..kubelet }, false),
        None => (kubelet, true),
    }
}

pub async fn pod_port(registry: &Registry, info: &RequestInfo) -> Result<Target, Status> {
    let (tls, name, port) = split("pod", &info.name)?;
    let pod = read(registry, "pods", &info.namespace, name).await?;
    let declared = || {
        let containers = pod["spec"]["containers"].as_array()?;
        containers.iter().find_map(|c| port_in(&c["ports"][0]["containerPort"]))
    };
    let port = match port {
        Some(port) => number(port)?,
        None => declared().unwrap_or(if tls { 443 } else { 80 }),
    };
    let ip = pod["status"]["podIP"].as_str().filter(|ip| !ip.is_empty());
    let ip = ip.ok_or_else(|| Status::bad_request("address not allowed: the pod has no address yet"))?;
    let ip = ip.parse().ok().filter(|ip| is_global_unicast(*ip)).ok_or_else(not_allowed)?;
    Ok(Target::new(tls, ip.to_string(), port))
}

/// An endpoint's address, if it is that of the pod in `namespace` that the endpoint names. Whoever may write endpoints
/// could otherwise send this server to any address.
fn pod_address(endpoint: &Value, namespace: &str, pod: impl Fn(&str) -> Option<Value>) -> Option<IpAddr> {
    let reference = Some(&endpoint["targetRef"]).filter(|reference| reference["namespace"] == namespace)?;
    let (address, pod) = (endpoint["addresses"][0].as_str()?, pod(reference["name"].as_str()?)?);
    let has_it = pod["status"]["podIPs"].as_array()?.iter().any(|own| own["ip"] == address);
    address.parse().ok().filter(|address| has_it && is_global_unicast(*address))
}

/// A ready pod of a service, chosen at random.
pub fn service(registry: &Registry, info: &RequestInfo) -> Result<Target, Status> {
    let (tls, name, port) = split("service", &info.name)?;
    let namespace = &info.namespace;
    let table = registry.table.load_full();
    let services = table.find("", "v1", "services").ok_or_else(Status::no_such_resource)?;
    let no_endpoints = || Status::service_unavailable(format!("no endpoints available for service {name:?}"));
    // Upstream reads the Service only to find the name of a port that is given by its number.
    let has_number = port.is_some_and(|port| port.parse::<i64>().is_ok());
    let missing = || if has_number { Status::not_found("services", "", name) } else { no_endpoints() };
    let service = registry
        .cache_of(services)?
        .get(&services.key(namespace, name))
        .ok_or_else(missing)?
        .to_value()
        .map_err(Status::internal)?;
    let ports = service["spec"]["ports"].as_array().cloned().unwrap_or_default();
    // The port by number or name; without one, the only one or the unnamed one.
    let wanted = match port {
        Some(p) => ports
            .iter()
            .find(|s| s["port"].as_u64().is_some_and(|n| n.to_string() == p) || s["name"] == p)
            .ok_or_else(|| {
                Status::service_unavailable(format!("no service port {p:?} found for service {name:?}"))
            })?,
        None if ports.len() == 1 => &ports[0],
        None => ports
            .iter()
            .find(|s| s["name"].as_str().unwrap_or_default().is_empty())
            .ok_or_else(no_endpoints)?,
    };
    let wanted_name = wanted["name"].as_str().unwrap_or_default();
    let slices = table.find("discovery.k8s.io", "v1", "endpointslices").ok_or_else(no_endpoints)?;
    let of_service = |o: &&Arc<Encoded>| o.attributes.label("kubernetes.io/service-name") == Some(name);
    let all = registry.cache_of(slices)?.snapshot(&format!("{namespace}/"), None)?.items;
    let mut ready = Vec::new();
    for slice in all.iter().filter(of_service) {
        let slice = slice.to_value().map_err(Status::internal)?;
        let list = |field: &str| slice[field].as_array().into_iter().flatten();
        let port = list("ports").find(|p| p["name"].as_str().unwrap_or_default() == wanted_name);
        let Some(port) = port.and_then(|p| port_in(&p["port"])) else { continue };
        ready.extend(
            list("endpoints").filter(|e| e["conditions"]["ready"] != false).map(|e| (e.clone(), port)),
        );
    }
    ready.shuffle(&mut rand::rng());
    let pods = table.find("", "v1", "pods").ok_or_else(no_endpoints)?;
    let cache = registry.cache_of(pods)?;
    let pod = |name: &str| cache.get(&pods.key(namespace, name))?.to_value().ok();
    let found =
        ready.iter().find_map(|(endpoint, port)| Some((pod_address(endpoint, namespace, pod)?, *port)));
    let (address, port) = found.ok_or_else(no_endpoints)?;
    Ok(Target::new(tls, address.to_string(), port))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn splits_scheme_name_and_port() {
        for (text, want) in [
            ("a", Some((false, "a", None))),
            ("a:80", Some((false, "a", Some("80")))),
            ("https:a:web", Some((true, "a", Some("web")))),
            ("http:a:", Some((false, "a", None))),
            ("ftp:a:21", None),
            (":80", None),
            ("http:a:80:b", None),
        ] {
            assert_eq!(split("pod", text).ok(), want);
        }
    }

    #[test]
    fn only_global_unicast_addresses_are_proxied_to() {
        let allowed = |text: &str| is_global_unicast(text.parse().unwrap());
        for text in ["10.0.0.1", "192.0.2.1", "fd00::1"] {
            assert!(allowed(text), "{text}");
        }
        for text in
            ["127.0.0.2", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "169.254.0.1", "fe80::1", "224.0.0.1"]
        {
            assert!(!allowed(text), "{text}");
        }
    }

    #[test]
    fn only_the_kubelets_port_gets_the_client_certificate_and_always_over_tls() {
        for (tls, port, want) in [
            (false, None, (true, true)),
            (false, Some(10250), (true, true)),
            (true, Some(6443), (true, false)),
        ] {
            let (target, is_kubelet) = on_node(Target::new(true, "n", 10250), tls, port);
            assert_eq!((target.tls, is_kubelet), want, "{port:?}");
        }
    }

    #[test]
    fn a_service_is_proxied_only_to_pods_of_its_namespace() {
        let pod = |name: &str| (name == "p").then(|| json!({"status": {"podIPs": [{"ip": "10.0.0.1"}]}}));
        for (address, reference, want) in [
            ("10.0.0.1", json!({"namespace": "a", "name": "p"}), true),
            ("10.0.0.2", json!({"namespace": "a", "name": "p"}), false),
            ("10.0.0.1", json!({"namespace": "b", "name": "p"}), false),
            ("10.0.0.1", json!({"namespace": "a", "name": "gone"}), false),
            ("10.0.0.1", Value::Null, false),
        ] {
            let endpoint = json!({"addresses": [address], "targetRef": reference});
            assert_eq!(pod_address(&endpoint, "a", pod).is_some(), want, "{endpoint}");
        }
    }

    #[test]
    fn finds_the_container() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
        let two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}],
            "initContainers": [{"name": "i"}]}});
        assert_eq!(container(&one, None).unwrap(), "a");
        assert_eq!(container(&two, Some("i")).unwrap(), "i");
        assert_eq!(
            container(&two, None).unwrap_err().message,
            "a container name must be specified for pod p, choose one of: [a b] or one of the init containers: [i]"
        );
        assert_eq!(container(&one, Some("x")).unwrap_err().message, "container x is not valid for pod p");
    }
}
