//! `isopod status`: reports what is running, from the run directory and the API.

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use membership::members::Server;

use crate::cli::installation::Installation;
use crate::cli::node_check::{self, Finding};
use crate::cli::rehearsal;
use crate::host::output::print_line;
use crate::host::run_dir::{Progress, Record};

const SERVICE_WITHIN: std::time::Duration = std::time::Duration::from_secs(2);

async fn config(path: &std::path::Path) -> Result<kube::Config> {
    let kubeconfig = client::kubeconfig::read(path).map_err(|error| {
        anyhow!("{error}. Is the cluster up (isopod up), and are you allowed to read it?")
    })?;
    Ok(client::kubeconfig::config(kubeconfig).await?)
}

pub fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
}

pub async fn run(installation: &Installation) -> Result<()> {
    let local = installation.local()?;
    let flags = &installation.readable_server_flags()?;
    let record = &local.first().record;
    match local.first().process() {
        Some(pid) => {
            print_line!("server      running (process {pid}, {} MB of anonymous memory)", anonymous_mb(pid));
            if let Some(progress) = Progress::read(&flags.run_dir).filter(|p| p.pid == pid && !p.ready) {
                let step = progress.steps.last().map_or("just started", |step| &step.what);
                print_line!(
                    "starting    {step}{}",
                    progress.warning.map(|w| format!("; {w}")).unwrap_or_default()
                );
            }
        }
        None => print_line!("server      not running (start it with isopod up)"),
    }
    let has_machine_problems = record.as_ref().is_some_and(|record| print_machine(&record.data_dir));
    let is_rehearsal =
        rehearsal::is_marked(record.as_ref().map_or(&flags.data_dir, |record| &record.data_dir));
    if is_rehearsal {
        print_line!("rehearsal   {}", rehearsal::DESCRIPTION);
    }
    let kubeconfig = installation.kubeconfig_path();
    let config =
        if local.is_worker() { config(&kubeconfig).await? } else { installation.kube_config().await? };
    let server = config.cluster_url.to_string().trim_end_matches('/').to_owned();
    let client = client::connect(config.clone())?;
    let version = client.apiserver_version().await.context("ask the API server for its version")?;
    let server = if is_rehearsal { server } else { address(&client, server).await };
    print_line!("API server  {} at {server}", version.git_version);
    print_line!("readyz      {}", readiness(&client).await?);
    let servers = crate::cli::servers::list(&client).await;
    let has_leader = servers.iter().any(|server| server.leads);
    for server in servers {
        let state = match (server.answers, server.leads, server.votes) {
            (false, ..) => "does not answer",
            (_, true, _) => "leads the store",
            _ if !has_leader => "has no leader",
            (_, _, true) => "follows",
            _ => "joins",
        };
        let name = if server.name.is_empty() { "(new)" } else { &server.name };
        print_line!("member      {name} at {}: {state}", server.url);
        for line in health(&server) {
            print_line!("              {line}");
        }
    }

    let nodes = readable_nodes(&client, record.as_ref()).await?;
    let mut findings = Vec::new();
    for node in &nodes {
        let state = if is_ready(node) { "Ready" } else { "NotReady" };
        print_line!("node        {} {state}", node.metadata.name.as_deref().unwrap_or_default());
        for problem in node_check::conditions(node) {
            print_line!("              PROBLEM: {problem}");
        }
        let is_own =
            |record: &&Record| record.node.as_ref().map(|own| &own.name) == node.metadata.name.as_ref();
        // The nodes of --nodes are in namespaces of their own.
        if let Some(record) =
            record.as_ref().filter(is_own).filter(|_| local.plan.is_none() && is_ready(node))
        {
            let tried = node_check::try_pod(flags, record, &client, SERVICE_WITHIN).await;
            if let Some(finding) = tried.unwrap_or_else(|error| Some(Finding::Problem(format!("{error:#}"))))
            {
                print_line!("              {finding}");
                findings.push(finding);
            }
        }
        let kubelet =
            node.status.clone().and_then(|status| status.node_info).unwrap_or_default().kubelet_version;
        if let Some(problem) = membership::version::skew_of_node(&kubelet, &version.git_version) {
            print_line!("              PROBLEM: {problem}");
        }
    }
    let pods = kube::Api::<Pod>::all(client.clone());
    let pods = match (pods.list(&ListParams::default()).await, record.as_ref().and_then(|r| r.node.as_ref()))
    {
        // A worker's identity may only read the pods on its own node.
        (Err(kube::Error::Api(status)), Some(node)) if status.code == 403 => {
            pods.list(&ListParams::default().fields(&format!("spec.nodeName={}", node.name))).await?
        }
        (pods, _) => pods?,
    };
    let is_running = |pod: &&Pod| pod.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Running");
    print_line!(
        "pods        {} ({} running)",
        pods.items.len(),
        pods.items.iter().filter(is_running).count()
    );

    let node_dir = flags.run_dir.clone();
    if let Some(report) = record.as_ref().and_then(|record| node_check::runtime_report(record, &node_dir)) {
        print_line!("runtime     {}", report.summary);
        for warning in &report.warnings {
            print_line!("              {warning}");
        }
    }
    let network = node_check::peers::check(flags, &node_dir, &client, &nodes, &pods.items)
        .await
        .unwrap_or_else(|error| vec![Finding::Unknown(format!("cannot try other nodes: {error:#}"))]);
    for (index, finding) in network.iter().enumerate() {
        print_line!("{}{finding}", if index == 0 { "network     " } else { "              " });
    }
    findings.extend(network);

    crate::cli::trash::print_summary(&client).await;
    crate::cli::backup::print_summary(config).await?;
    crate::cli::why::print_summary(&client, local_summary(has_machine_problems, &findings)).await;
    if let Some(secrets) =
        crate::cli::secrets_encrypt::status(record.as_ref().map_or(&flags.data_dir, |r| &r.data_dir)).await
    {
        print_line!("secrets     {secrets}");
    }
    print_line!("kubeconfig  {}", kubeconfig.display());
    Ok(())
}

/// All nodes, or on an agent its own: its identity may read no other.
async fn readable_nodes(client: &kube::Client, record: Option<&Record>) -> Result<Vec<Node>> {
    let nodes = kube::Api::<Node>::all(client.clone());
    match (nodes.list(&ListParams::default()).await, record.and_then(|record| record.node.as_ref())) {
        (Err(kube::Error::Api(status)), Some(own)) if status.code == 403 => {
            Ok(vec![nodes.get(&own.name).await?])
        }
        (listed, _) => Ok(listed?.items),
    }
}

/// What the checks on this machine have to say in the line `broken`.
fn local_summary(has_machine_problems: bool, findings: &[Finding]) -> Option<&'static str> {
    if has_machine_problems {
        Some("this machine's address, as described above")
    } else if findings.iter().any(|finding| matches!(finding, Finding::Problem(_))) {
        Some("this node's pods or their network, as described above")
    } else if findings.iter().any(|finding| matches!(finding, Finding::Unknown(_))) {
        Some("not known: a check above got no answer")
    } else {
        None
    }
}

/// What the server or agent assumes of its machine, and what does not fit. Returns whether it named a problem.
fn print_machine(directory: &std::path::Path) -> bool {
    match machine::Assumptions::load(&directory.join(data_dir::MACHINE)) {
        Ok(Some(assumed)) => {
            print_line!("address     {}", assumed.describe_addresses());
            assumed.problems().for_each(|problem| print_line!("              PROBLEM: {problem}"));
            assumed.problems().count() > 0
        }
        Ok(None) => false,
        Err(error) => {
            print_line!("address     unknown: {error:#}");
            false
        }
    }
}

/// `ok`, or the checks that fail and why.
async fn readiness(client: &kube::Client) -> Result<String> {
    let ask = async |path: &str| {
        anyhow::Ok(match client.request_text(http::Request::get(path).body(Vec::new())?).await {
            Ok(text) => text,
            Err(kube::Error::Api(status)) => status.message,
            Err(error) => error.to_string(),
        })
    };
    let answer = ask("/readyz").await?;
    let mut failures = Vec::new();
    for name in answer.split("[-]").skip(1).filter_map(|rest| rest.split(' ').next()) {
        let why = ask(&format!("/readyz/{name}")).await?;
        let why = why.trim_matches('"').trim_end_matches("\\n").trim_start_matches("internal server error: ");
        failures.push(format!("{name} fails: {}", why.trim()));
    }
    Ok(if failures.is_empty() { answer.trim().to_owned() } else { failures.join("; ") })
}

/// The lines below that of a member.
fn health(server: &Server) -> Vec<String> {
    let about = &server.about;
    let facts = about.version.as_ref().map(|version| {
        let snapshot = about.last_snapshot.map(|at| at.strftime("%F %R UTC").to_string());
        let certificate =
            about.certificate_expires.map(|at| format!(", certificate until {}", at.strftime("%F")));
        format!(
            "version {version}, {} entries behind, {} MB, last snapshot {}{}",
            server.lag.unwrap_or_default(),
            server.bytes.unwrap_or_default().div_ceil(1_000_000),
            snapshot.as_deref().unwrap_or("never"),
            certificate.unwrap_or_default()
        )
    });
    let facts = facts
        .or_else(|| server.answers.then(|| "an earlier version, which does not report its health".into()));
    let snapshot = about.snapshot_failure.as_ref().map(|why| format!("the latest snapshot failed: {why}"));
    facts
        .into_iter()
        .chain(server.problems.iter().chain(&snapshot).map(|problem| format!("PROBLEM: {problem}")))
        .collect()
}

/// The API server's external address, if the kubeconfig has only a local one.
async fn address(client: &kube::Client, server: String) -> String {
    if !["//127.", "//localhost", "//[::1]"].iter().any(|local| server.contains(local)) {
        return server;
    }
    let slices = kube::Api::<EndpointSlice>::namespaced(client.clone(), "default");
    let Ok(slice) = slices.get("kubernetes").await else { return server };
    let address = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses).next();
    let port = slice.ports.iter().flatten().find_map(|port| port.port);
    match (address.and_then(|address| address.parse().ok()), port.and_then(|port| u16::try_from(port).ok())) {
        (Some(address), Some(port)) => format!("https://{}", std::net::SocketAddr::new(address, port)),
        _ => server,
    }
}

fn anonymous_mb(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find(|l| l.starts_with("RssAnon:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kb| kb.parse::<u64>().ok()).unwrap_or(0) / 1024
}
