//! The servers, as the one that answers sees them. None of this needs a quorum.

use std::time::Duration;

use client::{JsonApi, unless_absent};
use jiff::{SignedDuration, Timestamp};
use membership::capacity::{self, Capacity};
use membership::expiries::{self, Expiry};
use membership::members::{self, Server};
use membership::tasks::{self, Task};
use terminal::command;
use tokio::time::{Instant, sleep};
use why::{Object, Step, Verdict};

use crate::clock_reading::Reading;
use crate::expiries::PREFIX;
use crate::findings::{Findings, cluster};
use crate::limits;

const CERTIFICATE_NOTICE: SignedDuration = SignedDuration::from_hours(14 * 24);
/// A server that is behind, and applies nothing for this long, has stalled.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub struct Checked {
    pub findings: Findings,
    pub names: Vec<String>,
    /// False if the Helm controller is disabled.
    pub installs_charts: bool,
    /// `None` if the servers could not be read.
    pub expiries: Option<Vec<Expiry>>,
    pub capacities: Vec<Capacity>,
}

pub async fn check(api: &JsonApi) -> Checked {
    let mut findings = Findings::default();
    let asked = Instant::now();
    let answer = unless_absent(api.get_as::<Vec<Server>>(members::PATH).await);
    let Some(servers) = findings.read("servers", "server/", answer).map(Option::unwrap_or_default) else {
        findings.notices.undecided.extend([PREFIX.into(), limits::PREFIX.into()]);
        return Checked {
            findings,
            names: Vec::new(),
            installs_charts: true,
            expiries: None,
            capacities: Vec::new(),
        };
    };
    findings.clocks = clocks(&servers, asked);

    let mut expiring = Vec::from_iter(servers.iter().flat_map(|server| server.about.expiries.clone()));
    if servers.iter().any(|server| !server.answers) {
        findings.notices.undecided.push(PREFIX.into());
    }
    let mut capacities: Vec<_> = servers.iter().map(|server| server.about.capacity.clone()).collect();

    // With an external datastore, a server knows only of itself.
    if servers.is_empty() {
        let answer = unless_absent(api.get_as::<Vec<Task>>(tasks::PATH).await);
        findings.tasks = findings.read("background tasks", "server/", answer).flatten().unwrap_or_default();
        let answer = unless_absent(api.get_as::<Vec<Expiry>>(expiries::PATH).await);
        expiring = findings.read("credentials", PREFIX, answer).flatten().unwrap_or_default();
        // A monitor's role may not allow this request.
        let answer = unless_absent(api.get_as::<Capacity>(capacity::PATH).await);
        if !answer.as_ref().is_err_and(|error| error.code() == Some(403)) {
            capacities.extend(findings.read("limits of the server", limits::PREFIX, answer).flatten());
        }
    }

    if let Some(step) = lost_quorum(&servers) {
        findings.list(step);
    }
    for server in &servers {
        add_server(&mut findings, server, Timestamp::now());
    }
    add_stalled(api, &mut findings, &servers).await;

    let mut disabled = servers.iter().filter_map(|server| server.about.settings.get("disable"));
    let installs_charts = !disabled.any(|parts| parts.split(',').any(|part| part == "helm-controller"));
    let names = servers.iter().map(|server| name(server).to_owned()).collect();
    Checked { findings, names, installs_charts, expiries: Some(expiring), capacities }
}

/// The clocks in a list of servers that has just arrived.
pub fn clocks(servers: &[Server], asked: Instant) -> Vec<Reading> {
    servers.iter().filter_map(|server| Some(Reading::new(name(server), server.about.time?, asked))).collect()
}

/// A server that has never started has no name.
fn name(server: &Server) -> &str {
    if server.name.is_empty() { &server.url } else { &server.name }
}

fn key(server: &Server, what: &str) -> String {
    format!("server/{}/{what}/", name(server))
}

fn broken(cause: &'static str, server: &Server, predicate: &str) -> Step {
    let object = Object::new("Server", None, name(server));
    Step::broken(cause, object, format!("Server {} {predicate}.", name(server)))
}

pub fn lost_quorum(servers: &[Server]) -> Option<Step> {
    let voters = servers.iter().filter(|server| server.votes).count();
    let silent = Vec::from_iter(servers.iter().filter(|server| server.votes && !server.answers).map(name));
    if silent.is_empty() || silent.len() * 2 < voters {
        return None;
    }

    let text = format!(
        "The cluster has lost its quorum: of {voters} servers, there is no answer from {}.",
        silent.join(" and ")
    );
    Some(Step::broken("no-quorum", cluster(), text).fix(
        "Start them, or repair the network: this server may be the one that is cut off. Only if they are gone for \
         good, continue with one server: isopod server --cluster-reset",
    ))
}

fn add_server(findings: &mut Findings, server: &Server, now: Timestamp) {
    let name = name(server);
    if !server.answers {
        let fix = format!(
            "Start it, or see isopod logs there. If it is gone for good: {}",
            command!("isopod server delete", name)
        );
        findings.add(key(server, "down"), broken("server-down", server, "does not answer").fix(fix));
        findings.notices.undecided.push(format!("server/{name}/"));
        return;
    }

    if !server.votes {
        findings.list(Step { verdict: Verdict::Waiting, ..broken("server-joining", server, "is joining") });
    }
    if !server.problems.is_empty() {
        let step = broken("server-unhealthy", server, "has a problem with its store, link, version or flags");
        findings.add(key(server, "store"), step.with(&server.problems));
    }

    let about = &server.about;
    if about.certificate_expires.is_some_and(|end| end.duration_since(now) < CERTIFICATE_NOTICE) {
        let step =
            broken("server-certificate-expiring", server, "has a certificate that expires within 14 days");
        findings.add(key(server, "certificate"), step.fix("Run sudo isopod certificates check there."));
    }

    findings.tasks.extend(about.tasks.iter().cloned());
    if about.last_snapshot.is_some() || about.snapshot_failure.is_some() {
        findings.tasks.push(Task {
            name: "snapshot".into(),
            server: Some(name.to_owned()),
            // The newest file may be the one whose upload has failed.
            last_success: about.last_snapshot.filter(|_| about.snapshot_failure.is_none()),
            error: about.snapshot_failure.clone(),
            paused: None,
        });
    }
}

async fn add_stalled(api: &JsonApi, findings: &mut Findings, servers: &[Server]) {
    let mut behind = Vec::from_iter(
        servers.iter().filter(|server| server.votes && server.applied.is_some() && server.lag > Some(0)),
    );

    let deadline = Instant::now() + STALLED_AFTER;
    while !behind.is_empty() {
        sleep(POLL_INTERVAL).await;
        let is_last_look = Instant::now() >= deadline;
        let answer = api.get_as::<Vec<Server>>(members::PATH).await;
        let Some(later) = findings.read("servers", "server/", answer) else { return };

        behind.retain(|server| {
            later.iter().any(|same| same.url == server.url && same.applied == server.applied)
        });
        if is_last_look {
            break;
        }
    }

    for server in behind {
        let step = broken("server-stalled", server, "has stalled: it answers, but stores no changes");
        findings
            .add(key(server, "stalled"), step.fix("Check its disk, and its network to the other servers."));
    }
}
