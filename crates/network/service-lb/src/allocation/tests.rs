use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::*;

const ADDRESSES: &str = "metallb.io/loadBalancerIPs";
const SHARE: &str = "metallb.io/allow-shared-ip";
const OLD_ADDRESSES: &str = "metallb.universe.tf/loadBalancerIPs";
const OLD_SHARE: &str = "metallb.universe.tf/allow-shared-ip";

/// An IPv4 Service with TCP port 53, unless `spec` says otherwise.
fn service(name: &str, annotations: Value, spec: Value) -> Service {
    let mut object = json!({"metadata": {"namespace": "ns", "name": name, "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"], "selector": {"app": "dns"}, "ports": [{"port": 53}]}});
    object["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    serde_json::from_value(object).unwrap()
}

fn udp() -> Value {
    json!([{"port": 53, "protocol": "UDP"}])
}

/// Gives the Service a status without conditions.
fn put_at(service: &mut Service, addresses: &[IpAddr]) {
    let ports = ports::wanted(service).into_iter();
    let ports: Vec<Value> =
        ports.map(|(protocol, port)| json!({"port": port, "protocol": protocol})).collect();
    let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip, "ports": ports})).collect();
    service.status = serde_json::from_value(json!({"loadBalancer": {"ingress": ingress}})).unwrap();
}

/// Allocates and stores the outcomes as the controller does, and shows each as "addresses: problem".
fn settle(services: &mut [Service]) -> Vec<String> {
    let pools = ["192.0.2.8-192.0.2.11", "2001:db8::10/127"].map(|pool| pool.parse().unwrap());
    let foreign = [IpAddr::from([192, 0, 2, 11])].into();
    let plan = |services: &[Service]| allocate(&services.iter().collect::<Vec<_>>(), &pools, &foreign);

    let outcomes = plan(services);
    for service in services.iter_mut() {
        let outcome = &outcomes[&key(service)];
        let request = Some(outcome.problem().map_or(Ok(()), |why| Err(why.to_owned())));
        let conditions = Conditions { ports: None, request }.merged(service, &Time(Timestamp::UNIX_EPOCH));
        put_at(service, outcome.addresses());
        service.status.as_mut().unwrap().conditions = Some(conditions);
    }

    for (key, again) in plan(services) {
        assert_eq!(again.addresses(), outcomes[&key].addresses(), "{key} moves again");
    }
    services.iter().map(|service| outcomes[&key(service)].to_string()).collect()
}

fn annotate(service: &mut Service, name: &str, value: &str) {
    service.metadata.annotations.get_or_insert_default().insert(name.into(), value.into());
}

#[test]
fn a_service_gets_the_addresses_that_it_names_or_none() {
    let dual = json!({"ipFamilies": ["IPv6", "IPv4"]});
    let in_spec = |address: &str| json!({"loadBalancerIP": address});
    for (annotations, spec, want) in [
        (json!({}), json!({}), "192.0.2.8"),
        (json!({}), dual.clone(), "2001:db8::10 192.0.2.8"),
        (json!({}), in_spec("192.0.2.9"), "192.0.2.9"),
        (
            json!({}),
            json!({"ipFamilies": ["IPv4", "IPv6"], "loadBalancerIP": "192.0.2.9"}),
            "192.0.2.9 2001:db8::10",
        ),
        (json!({ADDRESSES: "192.0.2.9"}), json!({}), "192.0.2.9"),
        (json!({OLD_ADDRESSES: "192.0.2.9"}), json!({}), "192.0.2.9"),
        (json!({OLD_ADDRESSES: "192.0.2.9", ADDRESSES: "192.0.2.10"}), json!({}), "192.0.2.10"),
        (json!({ADDRESSES: ""}), in_spec(""), "192.0.2.8"),
        (json!({ADDRESSES: "192.0.2.9, 2001:db8::11"}), dual.clone(), "2001:db8::11 192.0.2.9"),
        (json!({ADDRESSES: "192.0.2.9"}), in_spec("192.0.2.9"), "192.0.2.9"),
        (json!({ADDRESSES: "192.0.2.9", "metallb.io/address-pool": "lan"}), json!({}), "192.0.2.9"),
    ] {
        assert_eq!(settle(&mut [service("a", annotations.clone(), spec)]), [want], "{annotations}");
    }

    for (annotations, spec, want) in [
        (json!({ADDRESSES: "192.0.2.1"}), json!({}), ": the address 192.0.2.1 is in none of the pools"),
        (json!({ADDRESSES: "192.0.2.11"}), json!({}), ": the address 192.0.2.11 belongs to a service of"),
        (json!({ADDRESSES: "192.0.2.9,"}), json!({}), ": the requested address \"\" is no IP address"),
        (json!({}), in_spec("web"), ": the requested address \"web\" is no IP address"),
        (json!({}), in_spec("2001:db8::10"), ": the requested address 2001:db8::10 is of none of"),
        (
            json!({ADDRESSES: "192.0.2.9,192.0.2.10"}),
            json!({}),
            ": the annotation loadBalancerIPs lists several",
        ),
        (json!({ADDRESSES: "192.0.2.9"}), dual.clone(), ": the annotation loadBalancerIPs lists no IPv6"),
        (json!({ADDRESSES: "192.0.2.9,2001:db8::1"}), dual, ": the address 2001:db8::1 is in none"),
        (json!({ADDRESSES: "192.0.2.9"}), in_spec("192.0.2.10"), ": the annotation loadBalancerIPs and spec"),
        (json!({"metallb.io/address-pool": "lan"}), json!({}), "192.0.2.8: the annotation address-pool"),
    ] {
        let shown = settle(&mut [service("a", annotations, spec)]).remove(0);
        assert!(shown.starts_with(want), "{shown}");
    }
}

#[test]
fn services_share_an_address_with_one_key_other_ports_and_the_same_local_pods() {
    let local = json!({"externalTrafficPolicy": "Local"});
    let other_pods = json!({"selector": {"app": "web"}});
    let other_local_pods = json!({"externalTrafficPolicy": "Local", "selector": {"app": "web"}});
    let without_selector = json!({"externalTrafficPolicy": "Local", "selector": null});
    let same_port = json!({"ports": [{"port": 53, "protocol": "TCP"}]});
    let (key, plain) = (json!({SHARE: "dns"}), json!({}));

    let taken = ": the address 192.0.2.9 belongs to another service, ns/a";
    let differs = ": the address 192.0.2.9 can be shared with service ns/a only if";
    for (first, second, want) in [
        ((&key, &plain), (&key, &other_pods), "192.0.2.9"),
        ((&key, &plain), (&json!({OLD_SHARE: "dns"}), &plain), "192.0.2.9"),
        ((&key, &local), (&key, &local), "192.0.2.9"),
        ((&key, &without_selector), (&key, &plain), "192.0.2.9"),
        ((&plain, &plain), (&plain, &plain), taken),
        ((&key, &plain), (&plain, &plain), taken),
        ((&plain, &plain), (&key, &plain), taken),
        ((&key, &plain), (&json!({SHARE: "web"}), &plain), taken),
        ((&json!({SHARE: ""}), &plain), (&json!({SHARE: ""}), &plain), taken),
        ((&key, &local), (&key, &plain), differs),
        ((&key, &local), (&key, &other_local_pods), differs),
        (
            (&key, &plain),
            (&key, &same_port),
            ": TCP port 53 of the address 192.0.2.9 belongs to service ns/a",
        ),
    ] {
        let mut spec = second.1.clone();
        spec.as_object_mut().unwrap().entry("ports").or_insert(udp());
        let mut services =
            [service("a", first.0.clone(), first.1.clone()), service("b", second.0.clone(), spec)];
        services.iter_mut().for_each(|service| annotate(service, ADDRESSES, "192.0.2.9"));

        let shown = settle(&mut services);
        assert!(shown[0] == "192.0.2.9" && shown[1].starts_with(want), "{first:?} {second:?}: {shown:?}");
    }
}

#[test]
fn a_service_that_names_no_address_joins_its_key_and_leaves_named_addresses_free() {
    let mut services = [
        service("a", json!({}), json!({})),
        service("b", json!({SHARE: "dns"}), json!({"ports": udp()})),
        service("c", json!({SHARE: "dns", ADDRESSES: "192.0.2.8"}), json!({})),
        service("d", json!({SHARE: "dns"}), json!({})),
        service("e", json!({}), json!({})),
    ];
    let exhausted = ": all addresses of the pools are taken";
    assert_eq!(settle(&mut services), ["192.0.2.9", "192.0.2.8", "192.0.2.8", "192.0.2.10", exhausted]);
}

#[test]
fn an_edit_never_takes_another_services_address() {
    let mut services = [
        service("a", json!({SHARE: "dns"}), json!({"ports": udp()})),
        service("b", json!({SHARE: "dns"}), json!({})),
    ];
    assert_eq!(settle(&mut services), ["192.0.2.8", "192.0.2.8"]);

    let mut without_key = services.clone();
    without_key[0].metadata.annotations = None;
    assert_eq!(settle(&mut without_key), ["192.0.2.9", "192.0.2.8"]);

    services[0].spec = services[1].spec.clone();
    assert_eq!(settle(&mut services), ["192.0.2.9", "192.0.2.8"]);

    annotate(&mut services[0], ADDRESSES, "192.0.2.8");
    let shown = settle(&mut services);
    assert!(shown[0].starts_with(": TCP port 53") && shown[1] == "192.0.2.8", "{shown:?}");
}

#[test]
fn services_swap_addresses_and_keep_them_after_a_malformed_edit() {
    let mut services = ["a", "b"].map(|name| service(name, json!({}), json!({})));
    assert_eq!(settle(&mut services), ["192.0.2.8", "192.0.2.9"]);

    annotate(&mut services[0], ADDRESSES, "192.0.2.9");
    annotate(&mut services[1], ADDRESSES, "192.0.2.8");
    assert_eq!(settle(&mut services), ["192.0.2.9", "192.0.2.8"]);

    annotate(&mut services[0], ADDRESSES, "192.0.2");
    assert!(settle(&mut services)[0].starts_with("192.0.2.9: the requested address \"192.0.2\""));
}

#[test]
fn an_address_that_differs_from_the_annotation_stays_until_the_request_changes() {
    for asked in ["192.0.2.10", "192.0.2.1", "192.0.2.11", "2001:db8::10", "nonsense"] {
        let mut services = [service("a", json!({OLD_ADDRESSES: asked}), json!({}))];
        put_at(&mut services[0], &[[192, 0, 2, 8].into()]);
        let shown = settle(&mut services).remove(0);
        assert!(shown.starts_with("192.0.2.8: ") && shown.contains(asked), "{shown}");

        annotate(&mut services[0], OLD_ADDRESSES, "192.0.2.9");
        assert_eq!(settle(&mut services), ["192.0.2.9"]);
    }

    let mut services = ["a", "b"].map(|name| service(name, json!({SHARE: "dns"}), json!({})));
    services[1].spec.as_mut().unwrap().ports = serde_json::from_value(udp()).unwrap();
    put_at(&mut services[0], &[[192, 0, 2, 8].into()]);
    put_at(&mut services[1], &[[192, 0, 2, 9].into()]);
    assert_eq!(settle(&mut services), ["192.0.2.8", "192.0.2.9"], "a common key moves nothing");
}

#[test]
fn the_stored_advice_of_0_7_0_keeps_an_address_and_moves_it_when_followed() {
    let mut services = [service("a", json!({ADDRESSES: "192.0.2.10"}), json!({}))];
    services[0].status = serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]},
        "conditions": [{"type": "isopod.io/AddressAsRequested", "status": "False", "reason": "NotGranted",
            "message": "192.0.2.10 is in the annotation", "lastTransitionTime": "2027-01-01T00:00:00Z"}]}))
    .unwrap();
    let shown = settle(&mut services).remove(0);
    assert!(
        shown.starts_with("192.0.2.8: ") && shown.ends_with("spec.loadBalancerIP to 192.0.2.10"),
        "{shown}"
    );

    services[0].spec.as_mut().unwrap().load_balancer_ip = Some("192.0.2.10".into());
    assert_eq!(settle(&mut services), ["192.0.2.10"]);
}
