//! A program outside this repository that uses the components as libraries, in the way that ARCHITECTURE.md promises to keep
//! working. If a change breaks it, it breaks such programs too: add to the API instead of adapting this file.
//!
//! It is a module of the binary's tests because those link every component anyway. It uses nothing of the binary.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::Client;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube_apiserver::{audit, authentication, encryption};
use tokio_util::sync::CancellationToken;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Starts the store, the API server, the controllers and the scheduler, and returns an administrator's client.
async fn start_control_plane(directory: &Path, shutdown: &CancellationToken) -> Result<Client> {
    let mut store = etcd::server::Config::alone(directory.join("store"));
    store.sync = false;
    let store = etcd::server::prepare(store).await?;
    let engine = Arc::new(store.member().engine.clone());
    tokio::spawn(store.run(shutdown.clone()));

    let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let mut api = kube_apiserver::Config::new(engine, cert.pem().into(), signing_key.serialize_pem().into());
    api.bind_address = LOOPBACK;
    api.secure_port = 0;
    api.security.advertise_address = IpAddr::from([192, 0, 2, 1]);
    api.security.tokens = Some("secret,admin,1,system:masters\n".into());
    let (handle, api) = kube_apiserver::prepare(api).await?;
    tokio::spawn(api.run(shutdown.clone()));
    handle.ready().await;

    let mut connection = kube::Config::new(format!("https://{}", handle.address()).parse()?);
    connection.accept_invalid_certs = true;
    connection.auth_info.token = Some("secret".to_owned().into());
    let client = Client::from_config(connection, "outside-program")?;

    let controllers = kube_controller_manager::Config {
        controllers: vec!["serviceaccount-controller".into()],
        leader_elect: false,
        ..Default::default()
    };
    tokio::spawn(kube_controller_manager::run(controllers, client.clone(), shutdown.clone()));
    tokio::spawn(kube_scheduler::run(kube_scheduler::Config::default(), client.clone(), shutdown.clone()));

    Ok(client)
}

#[expect(dead_code, reason = "it only has to compile")]
fn secure(api: &mut kube_apiserver::Config, policy: Vec<u8>, keys: Vec<u8>, webhook: &Path) {
    let mut audit = audit::Config::new(policy);
    audit.log = Some((audit::LogConfig::default(), audit::Options::log()));
    audit.webhook = Some(audit::WebhookConfig::new(webhook.into()));

    api.audit = Some(audit);
    api.encryption = Some(encryption::Config::new(keys));
    api.security.token_webhook = Some(authentication::webhook::Config::new(webhook.into()));
}

#[expect(dead_code, reason = "it only has to compile, since a node changes its machine")]
async fn run_node(data: &Path, run: &Path, client: Client, shutdown: CancellationToken) -> Result<()> {
    let pods: ipnet::Ipv4Net = "10.42.0.0/16".parse()?;

    let mut kubelet = kubelet::Config::new("node", data, run);
    kubelet.node_ips = vec![LOOPBACK];
    let flannel = flannel::Config::new("node", pods);
    let proxy = kube_proxy::Config::new("node", vec![pods.into()], vec!["10.43.0.0/16".parse()?]);
    let policies = network_policy::Config::new("node");
    let dns = cluster_dns::Config::new(vec![SocketAddr::new(LOOPBACK, 53)]);
    let ingress = ingress::Config::new("node", vec![LOOPBACK]);
    let probes = liveness::Config::new("node", 53, run.join("silent.json"), data.join("proven.json"));
    let balancers = service_lb::Config::default();
    let announcer = service_lb::AnnounceConfig::new("node", vec![LOOPBACK], Vec::new());
    let charts =
        helm_controller::Config::new("node", "https://localhost", Arc::new(String::new), data.into());

    tokio::try_join!(
        kubelet::run(kubelet, client.clone(), shutdown.clone()),
        flannel::run(flannel, client.clone(), shutdown.clone()),
        kube_proxy::run(proxy, client.clone(), shutdown.clone()),
        network_policy::run(policies, client.clone(), shutdown.clone()),
        cluster_dns::run(dns, client.clone(), shutdown.clone()),
        ingress::run(ingress, client.clone(), shutdown.clone()),
        liveness::probe(probes, client.clone(), shutdown.clone()),
        service_lb::run(balancers, client.clone(), shutdown.clone()),
        service_lb::announce(announcer, client.clone(), async { false }, shutdown.clone()),
        helm_controller::run(charts, client, shutdown),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_made_from_the_constructors_runs_its_controllers() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let shutdown = CancellationToken::new();
    let _stop = shutdown.clone().drop_guard();
    let client = start_control_plane(directory.path(), &shutdown).await?;

    let accounts = kube::Api::<ServiceAccount>::namespaced(client.kube(), "default");
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while accounts.get_opt("default").await?.is_none() {
        assert!(tokio::time::Instant::now() < deadline, "no controller has made the default service account");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
