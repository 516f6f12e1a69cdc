//! What has been read so far, and what the checks still want.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap};

use application::verdict::{Depth, Observation, Scope, Unfinished, Verdict};
use application::{Application, Listing};
use client::Resource;
use erased::Sort;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::answer::{Absence, AbsentNodes, Error, Object, Options, Step};
use crate::browser::{Lookup, Outcome, Visit};
use crate::json::{Json, Read};
use crate::kinds::{CONFIG_MAP, DEPLOYMENT, EVENT, Kind, POD, SECRET};

/// A pod's namespace and name.
pub type PodName = (String, String);

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Request {
    /// A path.
    Get(String),
    /// All objects in a namespace, or in all; with `true`, only their metadata.
    List(Resource, Option<String>, bool),
    /// The last lines of a container's log; with `true`, of its previous run.
    Log(PodName, String, bool),
    /// What the node sees of a container.
    Report(PodName, String, pod_report::Query),
    /// A command in a container.
    Exec(PodName, String, Vec<String>),
    /// A connection to a port on the pod's loopback interface, and what to send.
    Forward(PodName, u16, String),
    /// A request from the API server to a port of the pod's address.
    Proxy(PodName, u16),
    /// The addresses of a host, as this machine resolves it.
    Lookup(String),
    /// A request from this machine.
    Visit(Visit),
    /// A request from the API server to the kubelet of a node.
    Kubelet(String),
    /// The applications of a namespace, or of all.
    Applications(Option<String>),
    /// Whether applications answer.
    Verdicts(Scope),
    /// The updates and restores that have not ended.
    Unfinished,
}

#[derive(Debug)]
pub enum Reply {
    Object(Value),
    /// Sorted by [`order`].
    List(Vec<Value>),
    /// What a command or a port answered, and whether it succeeded.
    Output(bool, String),
    Report(Box<pod_report::Report>),
    Lookup(Lookup),
    Visit(Box<Outcome>),
    Applications(Listing),
    Verdicts(Box<Observation>),
    Unfinished(Vec<Unfinished>),
    /// The object, or the program, does not exist.
    Missing,
    /// The port refused the connection.
    Refused,
    TimedOut,
    Forbidden,
    Failed(String),
}

/// Why a chain does not go on.
#[derive(Debug)]
pub enum Stop {
    /// It needs what [`Facts::take_wanted`] returns.
    Wanted,
    Unread(Unread),
    /// Its last step.
    End(Box<Step>),
    Error(Box<Error>),
}

pub type Flow<T = ()> = Result<T, Stop>;

#[derive(Clone, Debug)]
pub struct Unread {
    /// `secrets in shop`.
    pub what: String,
    /// The server's error, unless it is that the caller may not.
    pub error: Option<String>,
}

pub trait Optional<T> {
    /// `None` for what could not be read.
    fn optional(self) -> Flow<Option<T>>;
}

impl<T> Optional<T> for Flow<T> {
    fn optional(self) -> Flow<Option<T>> {
        match self {
            Err(Stop::Unread(_)) => Ok(None),
            other => other.map(Some),
        }
    }
}

/// Events are found by what they are about, other objects by their names.
pub fn order(object: &Value) -> (&str, &str) {
    let about = object.text("involvedObject.uid");
    (object.namespace(), if about.is_empty() { object.name() } else { about })
}

/// The objects of a namespace, or those of them with one name, in a list that is sorted by [`order`].
fn range<'a>(sorted: &'a [Value], namespace: &str, name: Option<&str>) -> &'a [Value] {
    let compare = |object: &Value| {
        let (own_namespace, own_name) = order(object);
        (own_namespace, name.map(|_| own_name)).cmp(&(namespace, name))
    };
    &sorted[sorted.partition_point(|o| compare(o).is_lt())..sorted.partition_point(|o| compare(o).is_le())]
}

pub struct Facts {
    pub options: Options,
    pub now: Timestamp,
    pub absent: AbsentNodes,
    /// True for the checks that servers repeat by themselves. Applications must not notice them, and their readers may
    /// lack the caller's rights.
    pub is_for_others: bool,
    known: HashMap<Request, Reply>,
    wanted: RefCell<BTreeSet<Request>>,
    /// What the components make of all objects.
    pub scheduler: OnceCell<Option<kube_scheduler::snapshot::Snapshot>>,
    pub routing: OnceCell<ingress::explain::Explanation>,
}

impl Facts {
    pub fn new(options: Options) -> Facts {
        let (absent, known, wanted, scheduler, routing) = Default::default();
        Facts {
            options,
            now: Timestamp::now(),
            absent,
            is_for_others: false,
            known,
            wanted,
            scheduler,
            routing,
        }
    }

    pub fn take_wanted(&mut self) -> BTreeSet<Request> {
        self.wanted.take()
    }

    pub fn learn(&mut self, request: Request, reply: Reply) {
        self.known.insert(request, reply);
    }

    pub fn ask(&self, request: Request) -> Flow<&Reply> {
        match &request {
            Request::Exec(..) | Request::Forward(..) | Request::Proxy(..) if self.is_for_others => {
                return Ok(&Reply::Forbidden);
            }
            Request::Log(pod, ..) | Request::Report(pod, ..) if self.is_on_absent_node(pod) => {
                return Ok(&Reply::TimedOut);
            }
            _ => {}
        }

        self.known.get(&request).ok_or_else(|| {
            self.wanted.borrow_mut().insert(request);
            Stop::Wanted
        })
    }

    fn is_on_absent_node(&self, (namespace, name): &PodName) -> bool {
        let pods = range(self.listed(POD, namespace).unwrap_or_default(), namespace, Some(name));
        pods.iter().any(|pod| self.absent.contains_key(pod.text("spec.nodeName")))
    }

    /// Whether the caller has found this node's machine to be down.
    pub fn is_down(&self, node: &str) -> bool {
        self.absent.get(node) == Some(&Absence::Down)
    }

    pub fn lookup(&self, host: &str) -> Flow<&Lookup> {
        match self.ask(Request::Lookup(host.to_owned()))? {
            Reply::Lookup(lookup) => Ok(lookup),
            other => Err(unread(format!("the address of {host}"), other)),
        }
    }

    pub fn visit(&self, visit: &Visit) -> Flow<&Outcome> {
        match self.ask(Request::Visit(visit.clone()))? {
            Reply::Visit(outcome) => Ok(outcome.as_ref()),
            other => Err(unread(visit.url.clone(), other)),
        }
    }

    /// The applications of a namespace, or all if it is empty.
    pub fn applications(&self, namespace: &str) -> Flow<&Listing> {
        let scope = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
        match self.ask(Request::Applications(scope))? {
            Reply::Applications(listing) => Ok(listing),
            other => Err(unread(what(DEPLOYMENT, namespace), other)),
        }
    }

    /// Whether verdicts include the applications' pages. A server that checks by itself requests none.
    pub fn requests_pages(&self) -> bool {
        self.options.probe && !self.is_for_others
    }

    /// The verdicts on the applications of a namespace, or of all if it is empty. `name` selects one application.
    pub fn verdicts(&self, namespace: &str, name: Option<&str>) -> Flow<&Observation> {
        let scope = Scope {
            namespace: Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty()),
            application: name.map(str::to_owned),
            depth: if self.requests_pages() { Depth::Pages } else { Depth::Objects },
            absent_nodes: self.absent.keys().cloned().collect(),
        };
        match self.ask(Request::Verdicts(scope))? {
            Reply::Verdicts(observation) => Ok(observation),
            other => Err(unread(what(DEPLOYMENT, namespace), other)),
        }
    }

    /// `None` if the application has just been deleted.
    pub fn verdict(&self, application: &Application) -> Flow<Option<&Verdict>> {
        let kind = |one: &Application| one.deployer.as_ref().map(|deployer| deployer.kind.clone());
        let mut namesakes = self.verdicts(&application.namespace, Some(&application.name))?.verdicts();
        Ok(namesakes.find(|(found, _)| kind(found) == kind(application)).map(|(_, verdict)| verdict))
    }

    pub fn unfinished(&self) -> Flow<&[Unfinished]> {
        match self.ask(Request::Unfinished)? {
            Reply::Unfinished(work) => Ok(work),
            other => Err(unread(what(CONFIG_MAP, "kube-system"), other)),
        }
    }

    /// The applications of all namespaces if the caller may list them, else those of one, or else none.
    pub fn applications_widely(&self, namespace: &str) -> Flow<Option<&Listing>> {
        match self.applications("").optional()? {
            Some(listing) => Ok(Some(listing)),
            None => self.applications(namespace).optional(),
        }
    }

    /// The time since a field's timestamp; zero without one.
    pub fn since(&self, object: &Value, path: &str) -> SignedDuration {
        object.time(path).map(|time| self.now.duration_since(time)).unwrap_or_default()
    }

    /// The document at a path; `None` if there is none.
    pub fn path(&self, path: &str) -> Flow<Option<&Value>> {
        match self.ask(Request::Get(path.to_owned()))? {
            Reply::Object(object) => Ok(Some(object)),
            Reply::Missing => Ok(None),
            other => Err(unread(path.to_owned(), other)),
        }
    }

    /// RBAC refuses a request before the server looks for its resource, so discovery tells whether there is one.
    fn is_served(&self, kind: Kind<'_>) -> Flow<bool> {
        if !kind.is_custom() {
            return Ok(true);
        }
        let group = self.path(&format!("/apis/{}/{}", kind.group, kind.version))?;
        Ok(group.is_some_and(|group| group.list("resources").iter().any(|r| r["name"] == kind.plural)))
    }

    fn listed(&self, kind: Kind<'_>, namespace: &str) -> Option<&[Value]> {
        [namespace, ""].into_iter().find_map(|scope| match self.known.get(&listing(kind, scope))? {
            Reply::List(all) if scope == namespace => Some(all.as_slice()),
            Reply::List(all) => Some(range(all, namespace, None)),
            _ => None,
        })
    }

    /// The objects of a namespace, or all if it is empty. Of Secrets and ConfigMaps, only the metadata.
    pub fn list(&self, kind: Kind<'_>, namespace: &str) -> Flow<&[Value]> {
        if let Some(objects) = self.listed(kind, namespace) {
            return Ok(objects);
        }
        if !self.is_served(kind)? {
            return Ok(&[]);
        }
        match self.ask(listing(kind, namespace))? {
            Reply::List(objects) => Ok(objects),
            Reply::Missing => Ok(&[]),
            other => Err(unread(what(kind, namespace), other)),
        }
    }

    /// The objects of all namespaces if the caller may list them, else those of one.
    pub fn list_widely(&self, kind: Kind<'_>, namespace: &str) -> Flow<&[Value]> {
        self.list(kind, "").optional()?.map_or_else(|| self.list(kind, namespace), Ok)
    }

    /// Asks for several lists at once.
    pub fn prefetch<'k>(&self, kinds: impl IntoIterator<Item = Kind<'k>>, namespace: &str) -> Flow {
        let wanted =
            kinds.into_iter().filter(|kind| matches!(self.list(*kind, namespace), Err(Stop::Wanted)));
        if wanted.count() > 0 { Err(Stop::Wanted) } else { Ok(()) }
    }

    pub fn get(&self, kind: Kind<'_>, namespace: &str, name: &str) -> Flow<Option<&Value>> {
        if let Some(objects) = self.listed(kind, namespace).filter(|_| !lists_names(kind) && kind != EVENT) {
            return Ok(range(objects, namespace, Some(name)).first());
        }
        let path = kind.resource().object_path(Some(namespace).filter(|n| !n.is_empty()), name);
        let Ok(path) = path else { return Ok(None) };
        if !self.is_served(kind)? {
            return Ok(None);
        }
        match self.ask(Request::Get(path))? {
            Reply::Object(object) => Ok(Some(object)),
            Reply::Missing => Ok(None),
            other => Err(unread(what(kind, namespace), other)),
        }
    }

    /// An object's history, the newest first. It is empty if there is none, or the caller may not read it.
    pub fn history(&self, object: &Object, only: &[history::Category]) -> Flow<Vec<history::Entry>> {
        let limit = if only == [history::Category::Changes] { 20 } else { 1000 };
        let about = history::Query::object(
            &object.kind,
            object.namespace.as_deref().unwrap_or_default(),
            &object.name,
        );
        let query = history::Query { only: only.to_vec(), limit, ..about };
        let page = self.path(&format!("{}?{}", history::PATH, query.encode())).optional()?.flatten();
        let page: Option<history::Page> = page.and_then(|page| serde::Deserialize::deserialize(page).ok());
        Ok(page.unwrap_or_default().entries)
    }

    /// An object's events, the newest first.
    pub fn events(&self, object: &Value) -> Flow<Vec<&Value>> {
        let namespace = if object.namespace().is_empty() { "default" } else { object.namespace() };
        let all = self.list(EVENT, namespace)?;
        let mut events: Vec<&Value> = range(all, namespace, Some(object.uid())).iter().collect();
        let version = |event: &Value| event.text("metadata.resourceVersion").parse::<u64>().ok();
        events.order_by_key(|event| std::cmp::Reverse((event_time(event), version(event))));
        Ok(events)
    }

    /// The newest event with one of these reasons, if events may be read.
    pub fn event(&self, object: &Value, reasons: &[&str]) -> Flow<Option<&Value>> {
        let events = self.events(object).optional()?.unwrap_or_default();
        Ok(events.into_iter().find(|event| reasons.contains(&event.text("reason"))))
    }
}

pub fn event_time(event: &Value) -> Option<Timestamp> {
    ["series.lastObservedTime", "lastTimestamp", "eventTime"].into_iter().find_map(|path| event.time(path))
}

pub fn pod_name(pod: &Value) -> PodName {
    (pod.namespace().to_owned(), pod.name().to_owned())
}

fn lists_names(kind: Kind<'_>) -> bool {
    kind == SECRET || kind == CONFIG_MAP
}

fn listing(kind: Kind<'_>, namespace: &str) -> Request {
    Request::List(kind.resource(), Some(namespace.to_owned()).filter(|n| !n.is_empty()), lists_names(kind))
}

fn what(kind: Kind<'_>, namespace: &str) -> String {
    if namespace.is_empty() { kind.plural.to_owned() } else { format!("{} in {namespace}", kind.plural) }
}

fn unread(what: String, reply: &Reply) -> Stop {
    let error = match reply {
        Reply::Forbidden => None,
        Reply::Failed(error) => Some(error.clone()),
        _ => Some("no answer in time".to_owned()),
    };
    Stop::Unread(Unread { what, error })
}
