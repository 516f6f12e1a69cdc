//! The part of the status that an API server gives even without a quorum.

use anyhow::{Context, Result};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use membership::members::Server;
use serde::Serialize;

use super::{print_details, print_section};

#[derive(Serialize)]
pub struct ControlPlane {
    pub version: String,
    url: String,
    readyz: String,
    pub members: Vec<Server>,
}

impl ControlPlane {
    /// Without the members, whose list waits for a dead server.
    pub async fn read(config: &kube::Config, is_rehearsal: bool) -> Result<ControlPlane> {
        let client = client::connect(config.clone())?;
        let version = client.apiserver_version().await.context("ask the API server for its version")?;
        let url = config.cluster_url.to_string().trim_end_matches('/').to_owned();

        Ok(ControlPlane {
            version: version.git_version,
            url: if is_rehearsal { url } else { address(&client, url).await },
            readyz: readiness(&client).await?,
            members: Vec::new(),
        })
    }

    pub fn is_ready(&self) -> bool {
        self.readyz == "ok"
    }

    pub fn print(&self, is_verbose: bool) {
        if !self.is_ready() {
            print_section("API server", [format!("not ready, {} at {}", self.version, self.url)]);
            print_section("readyz", [&self.readyz]);
        } else if is_verbose {
            print_section("API server", [format!("ready, {} at {}", self.version, self.url)]);
        }

        let has_leader = self.members.iter().any(|server| server.leads);
        if !is_verbose && has_leader && self.members.iter().all(is_well) {
            return;
        }

        // Leaders and followers mean nothing to the owner of one server.
        if let [only] = &self.members[..]
            && only.answers
            && only.leads
        {
            return print_section("store", health(only));
        }

        for server in &self.members {
            let state = match (server.answers, server.leads, server.votes) {
                (false, ..) => "does not answer",
                (_, true, _) => "leads the store",
                _ if !has_leader => "has no leader",
                (_, _, true) => "follows",
                _ => "joins",
            };
            let name = if server.name.is_empty() { "(new)" } else { &server.name };
            print_section("member", [format!("{name} at {}: {state}", server.url)]);
            print_details(health(server));
        }
    }
}

fn is_well(server: &Server) -> bool {
    let has_problem = !server.problems.is_empty() || server.about.snapshot_failure.is_some();
    server.answers && server.votes && server.about.version.is_some() && !has_problem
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
        let lag = server.lag.filter(|lag| *lag > 0).map(|lag| format!("{lag} changes behind, "));
        format!(
            "version {version}, {}{} MB, last snapshot {}{}",
            lag.unwrap_or_default(),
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
