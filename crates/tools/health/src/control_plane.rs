//! Finds a scheduler or controller manager that a server leaves to a replacement, and that does not run.
//!
//! A component runs if the server has it, if it answers the server's probe, or if it holds its Lease. A replacement on
//! another machine without leader election shows none of these signs, so only its work can tell.

use api::value::Read as _;
use client::{ApiError, JsonApi};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use why::{Object, Step};

use crate::findings::Findings;

/// How long a replacement gets to start or to take over. A new candidate waits 15 seconds for the Lease.
const PATIENCE: SignedDuration = SignedDuration::from_secs(30);
const PREFIX: &str = "control-plane/";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

struct Component {
    /// Its name in `kubectl get componentstatuses`. Its Lease and its flag are named after that.
    name: &'static str,
    title: &'static str,
    cause: &'static str,
    consequence: &'static str,
    /// The lists of the objects that it works on.
    lists: &'static [&'static str],
    work_on: fn(&Value) -> Option<Work>,
}

const COMPONENTS: [Component; 2] = [
    Component {
        name: "scheduler",
        title: "scheduler",
        cause: "scheduler-missing",
        consequence: "new pods get no node",
        lists: &["/api/v1/pods"],
        work_on: scheduling,
    },
    Component {
        name: "controller-manager",
        title: "controller manager",
        cause: "controller-manager-missing",
        consequence: "workloads get no new pods, and Services no new endpoints",
        lists: &["/apis/apps/v1/deployments", "/apis/apps/v1/statefulsets", "/apis/apps/v1/daemonsets"],
        work_on: reconciling,
    },
];

/// What one object shows of a component's work.
#[derive(Clone, Copy)]
enum Work {
    DoneAt(Timestamp),
    WaitingSince(Timestamp),
}

pub async fn check(api: &JsonApi) -> Findings {
    let mut findings = Findings::default();
    match add_missing(api, &mut findings).await {
        Ok(()) => {}
        // A monitor's role may not allow these requests.
        Err(error) if error.code() == Some(403) => {
            let text = "The scheduler and the controller manager were not checked, for lack of a permission.";
            findings.unobserved.push(text.to_owned());
        }
        Err(error) => findings.unchecked("scheduler and the controller manager", PREFIX, error),
    }
    findings
}

async fn add_missing(api: &JsonApi, findings: &mut Findings) -> Result<(), ApiError> {
    for component in &COMPONENTS {
        let Component { name, title, .. } = component;
        let probe = api.find(&format!("/api/v1/componentstatuses/{name}")).await?;
        if probe.is_none_or(|probe| probe["conditions"][0]["status"] == "True") {
            continue;
        }

        let lease_end = api.find(&format!("{LEASES}/kube-{name}")).await?.as_ref().and_then(end_of);
        if lease_end.is_some_and(|end| Timestamp::now() < end + PATIENCE) {
            continue;
        }

        let mut work = Vec::new();
        for path in component.lists {
            let mut pages = api.pages(path);
            while let Some(page) = pages.next().await? {
                work.extend(page.iter().filter_map(component.work_on));
            }
        }
        let Some(since) = missed_since(lease_end, &work) else {
            findings.unobserved.push(format!("No {title} holds a Lease, but no work waits for one."));
            continue;
        };

        let is_long_ago = |time: Timestamp| time + PATIENCE < Timestamp::now();
        if is_long_ago(since) && server_start(api).await.is_none_or(is_long_ago) {
            findings.add(format!("{PREFIX}{name}/"), component.problem());
        } else {
            findings.notices.undecided.push(format!("{PREFIX}{name}/"));
        }
    }
    Ok(())
}

impl Component {
    fn problem(&self) -> Step {
        let Component { name, title, cause, consequence, .. } = self;
        let lease = Object::new("Lease", Some("kube-system"), &format!("kube-{name}"));

        Step::broken(cause, lease.clone(), format!("No {title} runs, so {consequence}."))
            .with([format!("Nothing holds the {lease}, and the server's probe gets no answer.")])
            .fix(format!("Start your {title}, or start the servers with --disable-{name}=false."))
    }
}

/// Since when the component should have shown itself, but has not. Work after the end of its Lease means that it now
/// runs without leader election.
fn missed_since(lease_end: Option<Timestamp>, work: &[Work]) -> Option<Timestamp> {
    let mut last_done = Timestamp::MIN;
    let mut expected = Vec::new();
    for work in work {
        match *work {
            Work::DoneAt(time) => last_done = last_done.max(time),
            Work::WaitingSince(time) => expected.push(time),
        }
    }

    expected.extend(lease_end.filter(|end| *end >= last_done));
    Some(expected.into_iter().min()?.max(last_done))
}

fn end_of(lease: &Value) -> Option<Timestamp> {
    let renewed: Timestamp = lease.text("spec.renewTime").parse().ok()?;
    renewed.checked_add(SignedDuration::from_secs(lease.int("spec.leaseDurationSeconds"))).ok()
}

/// A scheduler sets the condition `PodScheduled` even if the pod fits no node.
fn scheduling(pod: &Value) -> Option<Work> {
    if pod.text("spec.schedulerName") != "default-scheduler" || !pod.list("spec.schedulingGates").is_empty() {
        return None;
    }

    match pod.list("status.conditions").iter().find(|condition| condition["type"] == "PodScheduled") {
        Some(condition) => condition.text("lastTransitionTime").parse().ok().map(Work::DoneAt),
        None if pod.has("spec.nodeName") || pod.has("metadata.deletionTimestamp") => None,
        None => pod.text("metadata.creationTimestamp").parse().ok().map(Work::WaitingSince),
    }
}

/// A controller writes each generation of a workload into its status, even if it cannot create the pods.
fn reconciling(workload: &Value) -> Option<Work> {
    let last_write = |is_status: bool| {
        let writes = workload.list("metadata.managedFields").iter();
        let writes = writes.filter(|entry| (entry["subresource"] == "status") == is_status);
        writes.filter_map(|entry| entry.text("time").parse::<Timestamp>().ok()).max()
    };

    if workload.int("status.observedGeneration") >= workload.int("metadata.generation") {
        last_write(true).map(Work::DoneAt)
    } else {
        last_write(false).map(Work::WaitingSince)
    }
}

/// When the API server that answers was started. No replacement could renew its Lease while the server was down.
async fn server_start(api: &JsonApi) -> Option<Timestamp> {
    let metrics = api.text("/metrics").await.ok()?;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix("process_start_time_seconds "))?;
    Timestamp::from_second(seconds.parse::<f64>().ok()? as i64).ok()
}
