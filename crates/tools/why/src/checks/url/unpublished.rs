//! A URL with the address of a pod or a cluster IP, which nodes keep other machines from.

use std::net::{IpAddr, SocketAddr};

use application::browser::Url;
use ipnet::IpNet;
use joining::cluster_info::{ALLOW_ROUTING_ANNOTATION, SETTINGS};
use serde_json::Value;

use crate::browser::{Failure, Visit};
use crate::chain::{Chain, broken, doubt};
use crate::facts::{Facts, Flow, Optional, Reply, Request};
use crate::json::{Json, Read};
use crate::kinds::{CONFIG_MAP, NODE, SERVICE, SLICE};

/// Ends the chain if the URL has such an address, and the nodes do not admit this machine.
pub fn check(chain: &mut Chain<'_>, url: &Url, namespace: &str) -> Flow {
    let facts = chain.facts;
    let Some(address) = url.ip() else { return Ok(()) };
    let nodes = facts.list(NODE, "").optional()?.unwrap_or_default();
    let Some(role) = role(facts, nodes, address, namespace)? else { return Ok(()) };

    // The outer `None` is for a caller who may not read the settings. Another network plugin has its own rules.
    let settings = facts.get(CONFIG_MAP, "kube-system", SETTINGS).optional()?;
    let has_flannel =
        |settings: &Value| !settings.text("data.disable").split(',').any(|part| part == "flannel");
    if settings.is_some_and(|settings| !settings.is_some_and(has_flannel)) {
        return Ok(());
    }
    let allowed = settings.flatten().map(allowed_networks).unwrap_or_default();

    let rule = format!(
        "{address} is {role}, which only pods, nodes and the networks in --allow-routing-from may reach"
    );
    let Some(source) = refused_source(facts, url, address, nodes, &allowed)? else {
        chain.skip(url.into(), rule);
        return Ok(());
    };

    let text = format!("This machine ({source}) cannot connect: {rule}.");
    let networks: Vec<String> =
        allowed.iter().chain([&IpNet::from(source)]).map(ToString::to_string).collect();
    let (step, setting) = match settings {
        Some(_) => (
            broken("not-published", url.into(), text),
            format!("run on a server: isopod up --restart --allow-routing-from {}", networks.join(",")),
        ),
        None => (
            doubt("not-published", url.into(), text),
            format!("ask the administrator whether --allow-routing-from has {source}"),
        ),
    };
    step.fix(format!(
        "Use an Ingress, a load balancer, a node port or kubectl port-forward. If you route this range to a node on \
         purpose, {setting}"
    ))
    .end()
}

/// What `address` is within the cluster, as a phrase; `None` if it is neither a cluster IP nor in a node's pod range.
fn role(facts: &Facts, nodes: &[Value], address: IpAddr, namespace: &str) -> Flow<Option<String>> {
    if pod_ranges(nodes).any(|range| range.contains(&address)) {
        return Ok(Some("a pod's address".to_owned()));
    }

    let services = facts.list_widely(SERVICE, namespace).optional()?.unwrap_or_default();
    let service = services.iter().find(|service| has_address(service.texts("spec.clusterIPs"), address));
    Ok(service.map(|service| format!("the cluster IP of {}", service.id())))
}

/// This machine's address, if nodes do not admit it, and an attempt to connect fails too. A machine may be admitted
/// under another address than the one that it knows of.
fn refused_source(
    facts: &Facts,
    url: &Url,
    address: IpAddr,
    nodes: &[Value],
    allowed: &[IpNet],
) -> Flow<Option<IpAddr>> {
    if !facts.options.probe {
        return Ok(None);
    }
    let &Reply::Source(source) = facts.ask(Request::Source(address))? else { return Ok(None) };

    let of_nodes =
        nodes.iter().flat_map(|node| node.list("status.addresses")).map(|entry| entry.text("address"));
    let servers = facts.get(SLICE, "default", "kubernetes").optional()?.flatten();
    let of_servers =
        servers.into_iter().flat_map(|slice| slice.list("endpoints")).flat_map(|e| e.texts("addresses"));
    if has_address(of_nodes.chain(of_servers), source)
        || pod_ranges(nodes).chain(allowed.iter().copied()).any(|network| network.contains(&source))
    {
        return Ok(None);
    }

    let addresses = vec![SocketAddr::new(address, url.port)];
    let outcome = facts.visit(&Visit { url: url.uri.to_string(), addresses, cookie: String::new() })?;
    Ok(matches!(outcome, Err(Failure::Connection(_))).then_some(source))
}

fn allowed_networks(settings: &Value) -> Vec<IpNet> {
    let list = settings["metadata"]["annotations"][ALLOW_ROUTING_ANNOTATION].as_str().unwrap_or_default();
    list.split(',').filter_map(|network| network.parse().ok()).collect()
}

fn pod_ranges(nodes: &[Value]) -> impl Iterator<Item = IpNet> {
    nodes.iter().flat_map(|node| node.texts("spec.podCIDRs")).filter_map(|range| range.parse().ok())
}

fn has_address<'a>(texts: impl IntoIterator<Item = &'a str>, address: IpAddr) -> bool {
    texts.into_iter().any(|text| text.parse::<IpAddr>() == Ok(address))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::answer::{Options, Step, Verdict};
    use crate::browser::Page;
    use crate::facts::Stop;
    use crate::table::Table;

    #[derive(Clone, Copy)]
    struct Case {
        name: &'static str,
        url: &'static str,
        source: &'static str,
        connects: bool,
        /// The value of `--disable`; `None` if the caller may not read the settings.
        disabled: Option<&'static str>,
        want: Option<Verdict>,
    }

    fn reply(case: Case, request: &Request) -> Reply {
        let list = |kind: &str, object: Value| Reply::List(Table::of_values("v1", kind, vec![object]).into());
        match request {
            Request::List { resource, .. } if resource.plural == "nodes" => list(
                "Node",
                json!({"metadata": {"name": "one"}, "spec": {"podCIDRs": ["10.244.0.0/24"]},
                    "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]}}),
            ),
            Request::List { .. } => list(
                "Service",
                json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": {"clusterIPs": ["10.96.0.5"]}}),
            ),
            Request::Get(path) if path.ends_with(SETTINGS) => {
                case.disabled.map_or(Reply::Forbidden, |disabled| {
                    let annotations = json!({ALLOW_ROUTING_ANNOTATION: "198.51.100.0/24"});
                    Reply::Object(
                        json!({"metadata": {"annotations": annotations}, "data": {"disable": disabled}}),
                    )
                })
            }
            Request::Get(_) => Reply::Object(json!({"endpoints": [{"addresses": ["192.0.2.3"]}]})),
            Request::Source(_) => Reply::Source(case.source.parse().unwrap()),
            Request::Visit(_) if case.connects => Reply::Visit(Box::new(Ok(Page::default()))),
            _ => Reply::Visit(Box::new(Err(Failure::Connection("timed out".into())))),
        }
    }

    fn finding(case: Case) -> Option<Step> {
        let mut facts = Facts::new(Options::default());
        facts.options.probe = true;
        loop {
            let flow = check(&mut Chain::new(&facts), &Url::parse(case.url).unwrap(), "shop");
            match flow {
                Ok(()) => return None,
                Err(Stop::End(step)) => return Some(*step),
                Err(Stop::Wanted) => {}
                Err(other) => panic!("{}: {other:?}", case.name),
            }
            for request in facts.take_wanted() {
                let reply = reply(case, &request);
                facts.learn(request, reply);
            }
        }
    }

    #[test]
    fn the_setting_is_named_only_to_a_machine_that_nodes_refuse() {
        let neighbour = Case {
            name: "a neighbour",
            url: "http://10.96.0.5:5432/",
            source: "192.0.2.1",
            connects: false,
            disabled: Some(""),
            want: Some(Verdict::Broken),
        };
        let fix = finding(neighbour).unwrap().fix.unwrap();
        assert!(fix.ends_with("--allow-routing-from 198.51.100.0/24,192.0.2.1/32"), "{fix}");

        for case in [
            neighbour,
            Case { name: "to a pod", url: "http://10.244.0.7/", ..neighbour },
            Case { name: "unread settings", disabled: None, want: Some(Verdict::Unknown), ..neighbour },
            Case { name: "to a node port", url: "http://192.0.2.2:30080/", want: None, ..neighbour },
            Case { name: "a node", source: "192.0.2.2", want: None, ..neighbour },
            Case { name: "a server", source: "192.0.2.3", want: None, ..neighbour },
            Case { name: "a pod", source: "10.244.0.9", want: None, ..neighbour },
            Case { name: "an allowed network", source: "198.51.100.7", want: None, ..neighbour },
            Case { name: "admitted behind NAT", connects: true, want: None, ..neighbour },
            Case { name: "another plugin", disabled: Some("ingress,flannel"), want: None, ..neighbour },
        ] {
            assert_eq!(finding(case).map(|step| step.verdict), case.want, "{}", case.name);
        }
    }
}
