//! The server's own tasks beside add-ons, against a real API server.

use apimachinery::object::typed;
use fixtures::Wait;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Patch, PatchParams, PostParams};
use node::addons::{self, apply_ingress_class, is_marked};
use node::cluster_objects::NodeObjects;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::testing::start_two_servers;
use super::{local_storage, own_node};

const WAIT: Wait = Wait::seconds(30);

#[tokio::test]
async fn a_restart_keeps_the_administrators_default_classes() {
    const INGRESS: &str = "ingressclass.kubernetes.io/is-default-class";
    const STORAGE: &str = "storageclass.kubernetes.io/is-default-class";
    let servers = start_two_servers().await;

    let classes = servers.admin.all::<IngressClass>();
    apply_ingress_class(&servers.admin, true).await.unwrap();
    assert!(is_marked(&classes.get("isopod").await.unwrap().metadata, INGRESS));
    let patch = Patch::Merge(json!({"metadata": {"annotations": {INGRESS: null}}}));
    classes.patch("isopod", &PatchParams::default(), &patch).await.unwrap();
    apply_ingress_class(&servers.admin, true).await.unwrap();
    assert!(!is_marked(&classes.get("isopod").await.unwrap().metadata, INGRESS));

    let classes = servers.admin.all::<StorageClass>();
    let other =
        json!({"metadata": {"name": "other", "annotations": {STORAGE: "true"}}, "provisioner": "a.test/b"});
    classes.create(&PostParams::default(), &typed(&other).unwrap()).await.unwrap();
    local_storage::apply(&servers.admin).await.unwrap();
    assert!(!is_marked(&classes.get("local-path").await.unwrap().metadata, STORAGE));
}

#[tokio::test]
async fn a_new_server_gets_the_role_label_of_the_others() {
    let servers = start_two_servers().await;
    let nodes = servers.admin.all::<Node>();
    let labels = json!({"node-role.kubernetes.io/control-plane": "true"});
    for node in [json!({"metadata": {"name": "a", "labels": labels}}), json!({"metadata": {"name": "b"}})] {
        nodes.create(&PostParams::default(), &typed(&node).unwrap()).await.unwrap();
    }

    tokio::spawn(own_node::keep_role(servers.admin.clone(), "b".into(), CancellationToken::new()));
    WAIT.until("the label", async || json!(nodes.get("b").await.unwrap().metadata.labels) == labels).await;
}

#[tokio::test]
async fn the_address_from_another_load_balancer_stays() {
    let servers = start_two_servers().await;
    let services = servers.admin.namespaced::<Service>("default");
    let config = service_lb::Config { pools: vec!["192.0.2.16/28".parse().unwrap()], ..Default::default() };

    for name in ["enabled", "disabled"] {
        let read = async || json!(services.get(name).await.unwrap());
        let stop = CancellationToken::new();
        let controller = tokio::spawn(service_lb::run(config.clone(), servers.admin.clone(), stop.clone()));
        let service =
            json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "ports": [{"port": 81}]}});
        services.create(&PostParams::default(), &typed(&service).unwrap()).await.unwrap();
        WAIT.until("an address", async || read().await["status"]["loadBalancer"]["ingress"].is_array()).await;
        if name == "disabled" {
            stop.cancel();
            controller.await.unwrap().unwrap();
        }

        let other = PatchParams { field_manager: Some("other".into()), ..PatchParams::default() };
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}}});
        services.patch_status(name, &other, &Patch::Merge(status)).await.unwrap();

        let is_handed_over = async || {
            if name == "disabled"
                && service_lb::release(&servers.admin, &CancellationToken::new()).await.is_err()
            {
                return false;
            }
            read().await["metadata"]["finalizers"][0].is_null()
        };
        WAIT.until("no finalizer", is_handed_over).await;
        assert_eq!(read().await["status"]["loadBalancer"]["ingress"][0]["ip"], "198.51.100.1", "{name}");
        stop.cancel();
    }
}

#[tokio::test]
async fn agents_of_a_server_without_a_node_have_cluster_dns() {
    let servers = start_two_servers().await;
    let config = super::Config::of("--disable-agent").unwrap();
    let objects = NodeObjects::new(&config.node, None).unwrap();
    tokio::spawn(objects.keep(servers.admin.clone(), CancellationToken::new()));

    let agent = json!({"metadata": {"name": "agent", "labels": {"isopod.io/cluster-dns": "true"}},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.7"}]}});
    servers.admin.all::<Node>().create(&PostParams::default(), &typed(&agent).unwrap()).await.unwrap();

    let slices = servers.admin.namespaced::<EndpointSlice>("kube-system");
    let read = async || json!(slices.get("kube-dns-isopod").await.ok());
    WAIT.until("the agent's endpoint", async || read().await["endpoints"][0]["addresses"][0] == "192.0.2.7")
        .await;
}

#[tokio::test]
async fn a_proxy_that_lost_its_ports_is_no_longer_listed() {
    let servers = start_two_servers().await;
    let node = typed(&json!({"metadata": {"name": "a"}})).unwrap();
    servers.admin.all::<Node>().create(&PostParams::default(), &node).await.unwrap();
    let slices = servers.admin.namespaced::<EndpointSlice>("kube-system");
    let node_ips = vec![[192, 0, 2, 1].into()];
    let config = ingress::Config { node_name: "a".into(), node_ips, http_port: 80, https_port: 443 };

    // At a first start there is nothing to withdraw.
    ingress::withdraw(&config, &servers.admin).await;
    ingress::announce(&config, &servers.admin).await;
    assert!(slices.get_opt("ingress-a").await.unwrap().is_some());

    ingress::withdraw(&config, &servers.admin).await;
    assert!(slices.get_opt("ingress-a").await.unwrap().is_none());
}

#[tokio::test]
async fn disabling_cluster_dns_keeps_a_service_that_leads_to_coredns() {
    let servers = start_two_servers().await;
    let services = servers.admin.namespaced::<Service>("kube-system");

    for (selector, stays) in [(json!(null), false), (json!({"k8s-app": "kube-dns"}), true)] {
        addons::apply_dns(&servers.admin, &[[10, 96, 0, 10].into()]).await.unwrap();
        addons::apply_dns_endpoints(&servers.admin, true, &json!([])).await.unwrap();
        let patch = Patch::Merge(json!({"spec": {"selector": selector}}));
        services.patch("kube-dns", &PatchParams::default(), &patch).await.unwrap();

        addons::remove_dns(&servers.admin).await.unwrap();
        assert_eq!(services.get("kube-dns").await.is_ok(), stays);
    }
}

#[tokio::test]
async fn the_administrators_dns_service_is_told_from_the_built_in_one() {
    let servers = start_two_servers().await;
    let services = servers.admin.namespaced::<Service>("kube-system");
    let dns = [[10, 96, 0, 10].into()];

    for (name, address) in [("kube-dns", "10.96.0.11"), ("coredns", "10.96.0.12")] {
        let service =
            json!({"metadata": {"name": name}, "spec": {"clusterIP": address, "ports": [{"port": 53}]}});
        services.create(&PostParams::default(), &typed(&service).unwrap()).await.unwrap();
        assert!(addons::has_other_dns(&servers.admin, &[[10, 96, 0, 12].into()]).await.unwrap(), "{name}");
        services.delete(name, &Default::default()).await.unwrap();
    }

    addons::apply_dns(&servers.admin, &dns).await.unwrap();
    assert!(!addons::has_other_dns(&servers.admin, &dns).await.unwrap());
}

#[tokio::test]
async fn an_address_that_another_load_balancer_assigned_is_not_given_out_again() {
    let servers = start_two_servers().await;
    let services = servers.admin.namespaced::<Service>("default");
    for name in ["theirs", "ours"] {
        let service =
            json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "ports": [{"port": 81}]}});
        services.create(&PostParams::default(), &typed(&service).unwrap()).await.unwrap();
    }
    let other = PatchParams { field_manager: Some("other".into()), ..PatchParams::default() };
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.16"}]}}});
    services.patch_status("theirs", &other, &Patch::Merge(status)).await.unwrap();

    let config = service_lb::Config { pools: vec!["192.0.2.16/28".parse().unwrap()], ..Default::default() };
    tokio::spawn(service_lb::run(config, servers.admin.clone(), CancellationToken::new()));
    let read = async || json!(services.get("ours").await.unwrap().status);
    WAIT.until("the next address", async || read().await["loadBalancer"]["ingress"][0]["ip"] == "192.0.2.17")
        .await;
}
