//! Decides whether an application answers. All code that shows health, or checks the outcome of a command, gets its
//! [`Verdict`] from [`judge`].
//!
//! An [`Observation`] gathers the evidence: the objects, the replies of the application's `ports` to a few `requests`,
//! and the `unfinished` work of Isopod's commands. The judgement itself is pure. It says which objects and pages fail,
//! and leaves the cause to the crate `why`.
//!
//! A port's _front page_ is the URL of its address, such as `https://blog.example/`.

mod observation;
mod pages;
mod ports;
mod protocols;
mod requests;
mod sites;
#[cfg(test)]
pub(crate) mod tests;
mod unfinished;
mod visit;

use std::fmt;

pub use self::observation::{Depth, Observation, Scope};
pub use self::ports::{Detour, Port, Reply, WorkingPorts};
pub use self::requests::pod_report;
pub use self::unfinished::Unfinished;
pub(crate) use self::visit::PodPage;
use crate::browser::Standing;
use crate::deployer::DeployerKind;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::workload::{Readiness, Workload};

/// The annotation with which a user silences findings of `isopod why` and of health checks on a workload or namespace.
/// Its value is `all`, or names of causes separated by commas.
pub const IGNORE: &str = "isopod.io/why-ignore";
/// The name of the cause "a page fails" in the annotation [`IGNORE`]. The health check examines no port of a workload
/// or namespace that ignores this cause.
pub const PAGE_CAUSE: &str = "application-error";

/// Whether this value of the annotation [`IGNORE`] silences the findings of `cause`, by naming that cause or `all`.
pub fn ignores(annotation: &str, cause: &str) -> bool {
    annotation.split(',').any(|named| ["all", cause].contains(&named.trim()))
}

/// The health of an application, as it is shown to users. The variants are ordered from the worst to the least notable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// An update, restore, move or undo of the application still runs, or was interrupted.
    Unfinished,
    /// The controller that deploys the application, such as Argo CD, reports an error.
    DeployerFailed,
    /// A Job or pod has ended with an error, or a CronJob's last run has.
    Failed,
    NotReady,
    /// The pods are ready, but a page fails with this HTTP status.
    FailsWith(u16),
    /// The pods are ready, but a port is closed, a page gives no answer, or a route leads to no pod.
    NoAnswer,
    /// The pods are ready, but a page could not be requested, as for lack of a permission. That is a fault only for a
    /// port that worked before a command.
    Unchecked,
    /// The application answers in HTTP. The value is the highest status code among the pages at its addresses. It can
    /// be an error, such as 404, that does not count as a failure.
    Answers(u16),
    /// The pods are ready and nothing is known to be wrong, but no HTTP response was seen at any of the application's
    /// addresses, as with a database.
    Running,
    Stopped,
    Completed,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Unfinished => "Unfinished",
            State::DeployerFailed => "Deployer failed",
            State::Failed => "Failed",
            State::NotReady => "Not ready",
            State::FailsWith(status) => return write!(f, "Fails with {status}"),
            State::NoAnswer => "No answer",
            State::Unchecked => "Not checked",
            State::Answers(status @ 400..) => return write!(f, "Answers {status}"),
            State::Answers(_) => "Answers",
            State::Running => "Running",
            State::Stopped => "Stopped",
            State::Completed => "Completed",
        })
    }
}

/// One observed problem with an application's health, such as an unready workload, a closed port or a failing page.
#[derive(Clone, Debug, PartialEq)]
pub struct Fault {
    pub state: State,
    /// The object that has the fault: a workload, a route, or else the application itself.
    pub object: ObjectRef,
    /// A description of the fault, as a sentence without its full stop, such as `deployment/web has 0 of 1 pods ready`.
    pub text: String,
    /// The port whose reply shows the fault. `None` if the fault shows in the objects alone.
    pub port: Option<Port>,
}

impl Fault {
    pub fn new(state: State, object: &ObjectRef, text: String) -> Fault {
        Fault { state, object: object.clone(), text, port: None }
    }
}

/// The result of checking one application's health.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The application's overall state. If there are health problems in `faults`, this is the state of the worst.
    pub state: State,
    /// The application's observed health problems, the worst first. Empty if nothing is wrong.
    pub faults: Vec<Fault>,
    /// The URLs of the pages that could not be requested, and so may be failing.
    pub unchecked_pages: Vec<String>,
    pub ports: Vec<Port>,
    /// The update, restore, move or undo of the application that is unfinished, if there is one.
    pub unfinished: Option<Unfinished>,
}

impl Verdict {
    /// Returns the health problem that was found by examining `port`, such as a failing page, if there is one.
    pub fn fault_of(&self, port: &Port) -> Option<&Fault> {
        self.faults.iter().find(|fault| fault.port.as_ref() == Some(port))
    }
}

/// Decides an application's health from its objects, the replies of its `ports`, and the `unfinished` work of commands.
/// `before` has the ports that worked before a change, and so must still work. It is empty if there is no change to
/// check.
pub fn judge(
    application: &Application,
    ports: Vec<Port>,
    unfinished: &[Unfinished],
    before: &WorkingPorts,
) -> Verdict {
    let whole = application.object();
    let unfinished = unfinished.iter().find(|work| work.concerns(application)).cloned();
    let mut faults = Vec::new();

    if let Some(work) = &unfinished {
        faults.push(Fault::new(State::Unfinished, &whole, work.to_string()));
    }

    if let Some(deployer) = application.deployer.as_ref().filter(|deployer| deployer.error().is_some()) {
        // An operator's resource is not ready during every ordinary start and failover.
        faults.push(match deployer.kind {
            DeployerKind::Operator { .. } => {
                Fault::new(State::NotReady, &whole, format!("{deployer} is not ready"))
            }
            _ => Fault::new(State::DeployerFailed, &whole, format!("{deployer} reports an error")),
        });
    }

    faults.extend(application.workloads.iter().filter_map(workload_fault));
    faults.extend(ports.iter().filter_map(|port| port_fault(application, port, &ports, before)));
    if application.readiness() <= Readiness::Ready {
        let dead_ends = application.dead_ends.iter();
        faults.extend(dead_ends.map(|(route, text)| Fault::new(State::NoAnswer, route, text.clone())));
    }
    faults.sort_by_key(|fault| fault.state);

    // A page inside the cluster proves nothing to a visitor, unless the application has no public address.
    let shown = ports.iter().filter(|port| port.is_published || application.addresses.is_empty());
    let unchecked_pages: Vec<String> =
        shown.clone().filter(|port| port.is_unchecked()).filter_map(|port| port.url.clone()).collect();

    let state = match (faults.first(), application.readiness()) {
        (Some(worst), _) => worst.state,
        (None, Readiness::Ready) if !unchecked_pages.is_empty() => State::Unchecked,
        (None, Readiness::Ready) => {
            let reachable = shown.filter(|port| !port.is_refused());
            reachable.filter_map(Port::status).max().map_or(State::Running, State::Answers)
        }
        (None, Readiness::Stopped) => State::Stopped,
        (None, Readiness::Completed) => State::Completed,
        // A Compose project whose first workloads are still to come.
        (None, _) => State::NotReady,
    };
    Verdict { state, faults, unchecked_pages, ports, unfinished }
}

/// Returns the health problem that a workload's Kubernetes status shows, such as pods that are not ready. `None` if
/// there is none, or if the workload is being deleted.
pub fn workload_fault(workload: &Workload) -> Option<Fault> {
    let Workload { object, ready_pods, desired_pods, .. } = workload;
    let (state, text) = match workload.readiness {
        _ if workload.metadata.deletion_timestamp.is_some() => return None,
        Readiness::Failed => (State::Failed, "has failed".to_owned()),
        Readiness::Ready if workload.has_failed_run => (State::Failed, "has failed its last run".to_owned()),
        Readiness::NotReady if *desired_pods == 0 => (State::NotReady, "has no ready pod".to_owned()),
        Readiness::NotReady if ready_pods < desired_pods => {
            (State::NotReady, format!("has {ready_pods} of {desired_pods} pods ready"))
        }
        Readiness::NotReady => (State::NotReady, "has not replaced its pods".to_owned()),
        _ => return None,
    };
    Some(Fault::new(state, object, format!("{object} {text}")))
}

/// Returns the health problem that a port's reply shows, if any. `all` has all ports of the application, and `before`
/// the ports that worked before a change.
///
/// A port without an Ingress or route may be closed or silent, unless it has worked before. Manifests often publish
/// ports that nothing uses, and only a route proves that a port speaks HTTP.
fn port_fault(application: &Application, port: &Port, all: &[Port], before: &WorkingPorts) -> Option<Fault> {
    let Port { workload, number, .. } = port;
    let was_open = before.open.contains(&port.key()) || before.good_status(port).is_some();
    // A program that has opened another port instead was probably told to, and its Service merely lists both.
    let is_successor =
        |other: &Port| other.workload == *workload && other.is_open() && !before.open.contains(&other.key());
    let has_moved = !port.is_published && all.iter().any(is_successor);

    let (state, text) = match port.reply {
        Reply::Closed if port.is_behind_route(application) || was_open && !has_moved => {
            (State::NoAnswer, port.describe_closed())
        }
        Reply::Unknown if was_open => {
            (State::Unchecked, format!("port {number} of {workload} could not be checked"))
        }
        Reply::Closed | Reply::Unknown => return None,
        _ => page_fault(port, before)?,
    };
    Some(Fault { port: Some(port.clone()), ..Fault::new(state, workload, text) })
}

/// Returns the state and the description of a problem with the web page of an open port, such as a server error or a
/// redirect loop, if there is one. A page whose status was below 400 `before` a change must still have such a status,
/// unless the pod alone was asked for a path that the proxy may rewrite.
fn page_fault(port: &Port, before: &WorkingPorts) -> Option<(State, String)> {
    let url = port.url.as_ref()?;
    let page = match &port.redirected_to {
        Some(last) => format!("{url} of {} redirects to {last}, which", port.workload),
        None => format!("{url} of {}", port.workload),
    };
    let is_site = before.had_page(port) || port.redirected_to.is_some() && port.is_published;
    // Behind a prefix, the pod alone may have been asked for a path that the proxy rewrites.
    let good_status = before.good_status(port).filter(|_| !port.has_prefix() || port.is_visitors_reply());

    let symptom = match (port.reply, good_status) {
        (Reply::Status(status), _) if port.standing() == Some(Standing::Fails) => {
            return Some((State::FailsWith(status), format!("{page} fails with {status}")));
        }
        (Reply::Status(status @ 400..), Some(earlier)) => {
            let text = format!("{page} fails with {status}, but answered with {earlier} before");
            return Some((State::FailsWith(status), text));
        }
        (Reply::Misdirected(Detour::Endless), _) if good_status.is_some() || port.is_visitors_reply() => {
            "redirects in a loop"
        }
        // Without a route, the only visitors may be on the machine itself.
        (Reply::Misdirected(Detour::Localhost), _)
            if good_status.is_some() || port.is_routed && port.is_visitors_reply() =>
        {
            "redirects to localhost"
        }
        (Reply::Silent, _) if port.is_routed || is_site => "gives no answer in time",
        (Reply::Open, _) if is_site => "gives no answer in HTTP",
        _ if before.reached.contains(url)
            && matches!(port.reply_of_address, Reply::Closed | Reply::Silent) =>
        {
            let text = format!("{url} no longer answers this machine, although {} does", port.workload);
            return Some((State::NoAnswer, text));
        }
        _ => return None,
    };
    Some((State::NoAnswer, format!("{page} {symptom}")))
}
