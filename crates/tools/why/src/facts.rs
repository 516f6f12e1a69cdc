//! What has been read so far, and what the checks still want.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use application::items::SMALL_LIST_MAX;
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
use crate::table::Table;

/// The events of up to this many objects of a namespace are asked for one by one. For more, all events are read once.
const SINGLE_EVENT_REQUESTS_MAX: usize = 8;

/// A pod's namespace and name.
pub type PodName = (String, String);

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Request {
    /// A path.
    Get(String),
    /// All objects in a namespace, or in all.
    List { resource: Resource, namespace: Option<String>, metadata_only: bool },
    /// The pods of all namespaces on a node.
    PodsOn(String),
    /// The events of a namespace about the objects with these UIDs.
    Events { namespace: String, uids: BTreeSet<String> },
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
    /// The address from which this machine sends to an address.
    Source(IpAddr),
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
    /// The list of changes of the application with this namespace and name.
    Changes(String, String),
    /// When the files of a host path were modified, if this machine has them.
    Files(crate::host_files::Mounted),
}

#[derive(Debug)]
pub enum Reply {
    Object(Value),
    List(Box<Table>),
    Events(Vec<Value>),
    /// What a command or a port answered, and whether it succeeded.
    Output(bool, String),
    Report(Box<pod_report::Report>),
    Lookup(Lookup),
    Source(IpAddr),
    Visit(Box<Outcome>),
    Applications(Listing),
    Verdicts(Box<Observation>),
    Unfinished(Vec<Unfinished>),
    Changes(Vec<history::Change>),
    Files(Vec<crate::host_files::Modified>),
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

/// What bounds the work of an overview in a large cluster.
#[derive(Clone, Copy)]
pub struct Bounds {
    /// From this many pods of a list on, the settled pods that have a twin are left out.
    pub thinning_start: usize,
    /// How many settled objects are checked. Each costs about 0.2 ms, and a few requests if the nodes are asked.
    pub settled_max: usize,
    /// How many objects are decoded before they are dropped again. Each takes about 20 kB.
    pub decoded_max: usize,
}

impl Bounds {
    pub const OF_OVERVIEW: Bounds =
        Bounds { thinning_start: SMALL_LIST_MAX, settled_max: 1000, decoded_max: 2000 };
    /// The answer to a question counts pods, so it needs all of them.
    const OF_QUESTION: Bounds = Bounds { thinning_start: usize::MAX, ..Bounds::OF_OVERVIEW };
}

pub struct Facts {
    pub options: Options,
    pub now: Timestamp,
    pub absent: AbsentNodes,
    /// The nodes whose pods get no requests, because they would not answer.
    pub avoided: BTreeSet<String>,
    /// The reply to a connection to such a pod. A timeout would count as a finding about the pod.
    node_is_down: Reply,
    /// True for the checks that servers repeat by themselves. Applications must not notice them, and their readers may
    /// lack the caller's rights.
    pub is_for_others: bool,
    /// Whether `absent` has the nodes whose kubelets cannot be reached, so that no check needs to try them.
    pub has_tried_kubelets: bool,
    pub bounds: Bounds,
    /// Whether a list has had too many objects to decode all of them.
    is_large: bool,
    known: HashMap<Request, Reply>,
    wanted: RefCell<BTreeSet<Request>>,
    /// By the UID of the object that they are about, the newest first.
    events: HashMap<String, Result<Vec<Value>, Unread>>,
    /// UIDs, by the namespace of the events.
    wanted_events: RefCell<BTreeMap<String, BTreeSet<String>>>,
    should_forget: Cell<bool>,
    /// What the components make of all objects.
    pub scheduler: OnceCell<Option<kube_scheduler::snapshot::Snapshot>>,
    pub routing: OnceCell<ingress::explain::Explanation>,
}

impl Facts {
    pub fn new(options: Options) -> Facts {
        Facts {
            options,
            now: Timestamp::now(),
            absent: AbsentNodes::new(),
            avoided: BTreeSet::new(),
            node_is_down: Reply::Failed("its node does not answer".into()),
            is_for_others: false,
            has_tried_kubelets: false,
            bounds: Bounds::OF_QUESTION,
            is_large: false,
            known: HashMap::new(),
            wanted: RefCell::default(),
            events: HashMap::new(),
            wanted_events: RefCell::default(),
            should_forget: Cell::new(false),
            scheduler: OnceCell::new(),
            routing: OnceCell::new(),
        }
    }

    pub fn for_overview(options: Options) -> Facts {
        Facts { bounds: Bounds::OF_OVERVIEW, ..Facts::new(options) }
    }

    pub fn take_wanted(&mut self) -> BTreeSet<Request> {
        let mut wanted = self.wanted.take();
        for (namespace, uids) in self.wanted_events.take() {
            if uids.len() > SINGLE_EVENT_REQUESTS_MAX {
                wanted.insert(Request::Events { namespace, uids });
            } else {
                let single = |uid| Request::Events { namespace: namespace.clone(), uids: [uid].into() };
                wanted.extend(uids.into_iter().map(single));
            }
        }
        wanted
    }

    pub fn learn(&mut self, request: Request, reply: Reply) {
        if let Request::Events { namespace, uids } = request {
            return self.learn_events(&namespace, uids, reply);
        }
        if let Reply::List(table) = &reply {
            self.is_large |= table.left_out > 0 || table.rows().len() > SMALL_LIST_MAX;
        }
        self.known.insert(request, reply);
    }

    fn learn_events(&mut self, namespace: &str, uids: BTreeSet<String>, reply: Reply) {
        let (start, mut events) = match reply {
            Reply::Events(events) => (Ok(Vec::new()), events),
            Reply::Missing => (Ok(Vec::new()), Vec::new()),
            other => (Err(Unread::new(what(EVENT, namespace), &other)), Vec::new()),
        };
        self.events.extend(uids.into_iter().map(|uid| (uid, start.clone())));

        let version = |event: &Value| event.text("metadata.resourceVersion").parse::<u64>().ok();
        events.order_by_key(|event| std::cmp::Reverse((event_time(event), version(event))));
        for event in events {
            if let Some(Ok(own)) = self.events.get_mut(event.text("involvedObject.uid")) {
                own.push(event);
            }
        }
    }

    /// Asks for [`Facts::forget_if_asked`], which cannot run while a check borrows objects.
    pub fn ask_to_forget(&self) {
        self.should_forget.set(true);
    }

    /// Drops the decoded objects, events, logs and reports, and returns true, if a check has asked for that.
    pub fn forget_if_asked(&mut self) -> bool {
        if !self.should_forget.take() {
            return false;
        }

        self.events.clear();
        self.known.retain(|request, reply| {
            if let Reply::List(table) = reply {
                table.forget();
            }
            !matches!(request, Request::Log(..) | Request::Report(..) | Request::PodsOn(_))
        });
        true
    }

    /// Whether the lists so far have been too long for a check that an overview repeats for many objects to scan them.
    pub fn is_large(&self) -> bool {
        self.is_large
    }

    pub fn ask(&self, request: Request) -> Flow<&Reply> {
        match &request {
            Request::Exec(..) | Request::Forward(..) | Request::Proxy(..) if self.is_for_others => {
                return Ok(&Reply::Forbidden);
            }
            Request::Log(pod, ..) | Request::Report(pod, ..) if self.is_avoided(pod) => {
                return Ok(&Reply::TimedOut);
            }
            Request::Exec(pod, ..) | Request::Forward(pod, ..) | Request::Proxy(pod, ..)
                if self.is_avoided(pod) =>
            {
                return Ok(&self.node_is_down);
            }
            _ => {}
        }

        self.known.get(&request).ok_or_else(|| {
            self.wanted.borrow_mut().insert(request);
            Stop::Wanted
        })
    }

    fn is_avoided(&self, (namespace, name): &PodName) -> bool {
        let single = || match self
            .known
            .get(&Request::Get(POD.resource().object_path(Some(namespace), name).ok()?))?
        {
            Reply::Object(pod) => Some(pod),
            _ => None,
        };
        let pod = self.listed(POD, namespace).and_then(|pods| pods.get(namespace, name)).or_else(single);
        pod.is_some_and(|pod| self.avoided.contains(pod.text("spec.nodeName")))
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
            absent_nodes: self.avoided.clone(),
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

    /// A known list that has the objects of `namespace`, and perhaps those of all others.
    fn listed(&self, kind: Kind<'_>, namespace: &str) -> Option<&Table> {
        [namespace, ""].into_iter().find_map(|scope| match self.known.get(&listing(kind, scope))? {
            Reply::List(table) => Some(&**table),
            _ => None,
        })
    }

    /// A table that has the objects of `namespace`, and perhaps those of all others. `None` if there is no such kind.
    pub fn table(&self, kind: Kind<'_>, namespace: &str) -> Flow<Option<&Table>> {
        if let Some(table) = self.listed(kind, namespace) {
            return Ok(Some(table));
        }
        if !self.is_served(kind)? {
            return Ok(None);
        }
        match self.ask(listing(kind, namespace))? {
            Reply::List(table) => Ok(Some(table)),
            Reply::Missing => Ok(None),
            other => Err(unread(what(kind, namespace), other)),
        }
    }

    /// The objects of a namespace, or all if it is empty. Of Secrets and ConfigMaps, only the metadata.
    ///
    /// This decodes them all. A check that runs for each pod, workload or Service uses an index instead.
    pub fn list(&self, kind: Kind<'_>, namespace: &str) -> Flow<&[Value]> {
        Ok(self.table(kind, namespace)?.map(|table| table.all(namespace)).unwrap_or_default())
    }

    /// The pods, ReplicaSets or Jobs whose controller has this name, whatever its kind.
    pub fn controlled_by(&self, kind: Kind<'_>, namespace: &str, name: &str) -> Flow<Vec<&Value>> {
        let Some(table) = self.table(kind, namespace)? else { return Ok(Vec::new()) };
        Ok(table.controlled_by(namespace, name).iter().map(|position| table.object(*position)).collect())
    }

    /// The pods, ReplicaSets or Jobs that `owner` controls.
    pub fn owned(&self, kind: Kind<'_>, owner: &Value) -> Flow<Vec<&Value>> {
        let mut objects = self.controlled_by(kind, owner.namespace(), owner.name())?;
        objects.retain(|object| object.is_controlled_by(owner));
        Ok(objects)
    }

    /// The pods or EndpointSlices that have all these labels, or the workloads whose pods have. `labels` is a JSON
    /// object, and selects nothing if it is empty.
    pub fn labelled(&self, kind: Kind<'_>, namespace: &str, labels: &Value) -> Flow<Vec<&Value>> {
        let Some(table) = self.table(kind, namespace)? else { return Ok(Vec::new()) };
        let pairs = labels.as_object().into_iter().flatten();
        let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default()));

        let has_all = |object: &&Value| {
            let templates = [object.at("spec.template"), object.at("spec.jobTemplate.spec.template")];
            let holder = templates.into_iter().find(|template| !template.is_null()).unwrap_or(object);
            pairs.clone().all(|(key, value)| holder.labels()[key] == value)
        };
        let candidates = table.labelled(namespace, pairs.clone()).iter();
        Ok(candidates.map(|position| table.object(*position)).filter(has_all).collect())
    }

    /// The objects of all namespaces that are not settled by their own fields.
    pub fn unsettled(&self, kind: Kind<'_>) -> Flow<Vec<&Value>> {
        let Some(table) = self.table(kind, "")? else { return Ok(Vec::new()) };
        let positions = table.positions("").filter(|position| !table.rows()[*position].is_settled);
        Ok(positions.map(|position| table.object(position)).collect())
    }

    /// All pods on a node, even those that an overview has left out.
    pub fn pods_on(&self, node: &str) -> Flow<&[Value]> {
        match self.ask(Request::PodsOn(node.to_owned()))? {
            Reply::List(table) => Ok(table.all("")),
            Reply::Missing => Ok(&[]),
            other => Err(unread(what(POD, ""), other)),
        }
    }

    /// As [`Facts::get`], but `None` for a settled pod that an overview has left out in favour of its twin.
    pub fn kept_pod(&self, namespace: &str, name: &str) -> Flow<Option<&Value>> {
        match self.listed(POD, namespace) {
            Some(pods) => Ok(pods.get(namespace, name)),
            None => self.get(POD, namespace, name),
        }
    }

    /// The objects of all namespaces if the caller may list them, else those of one.
    pub fn list_widely(&self, kind: Kind<'_>, namespace: &str) -> Flow<&[Value]> {
        self.list(kind, "").optional()?.map_or_else(|| self.list(kind, namespace), Ok)
    }

    /// Asks for several lists at once.
    pub fn prefetch<'k>(&self, kinds: impl IntoIterator<Item = Kind<'k>>, namespace: &str) -> Flow {
        let wanted =
            kinds.into_iter().filter(|kind| matches!(self.table(*kind, namespace), Err(Stop::Wanted)));
        if wanted.count() > 0 { Err(Stop::Wanted) } else { Ok(()) }
    }

    pub fn get(&self, kind: Kind<'_>, namespace: &str, name: &str) -> Flow<Option<&Value>> {
        if let Some(table) = self.listed(kind, namespace).filter(|_| !lists_names(kind)) {
            let found = table.get(namespace, name);
            if found.is_some() || table.left_out == 0 {
                return Ok(found);
            }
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
    pub fn events(&self, object: &Value) -> Flow<&[Value]> {
        match self.events.get(object.uid()) {
            Some(Ok(events)) => Ok(events),
            Some(Err(unread)) => Err(Stop::Unread(unread.clone())),
            None => {
                let namespace = if object.namespace().is_empty() { "default" } else { object.namespace() };
                let mut wanted = self.wanted_events.borrow_mut();
                wanted.entry(namespace.to_owned()).or_default().insert(object.uid().to_owned());
                Err(Stop::Wanted)
            }
        }
    }

    /// The newest event with one of these reasons, if events may be read.
    pub fn event(&self, object: &Value, reasons: &[&str]) -> Flow<Option<&Value>> {
        let events = self.events(object).optional()?.unwrap_or_default();
        Ok(events.iter().find(|event| reasons.contains(&event.text("reason"))))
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
    let namespace = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
    Request::List { resource: kind.resource(), namespace, metadata_only: lists_names(kind) }
}

fn what(kind: Kind<'_>, namespace: &str) -> String {
    if namespace.is_empty() { kind.plural.to_owned() } else { format!("{} in {namespace}", kind.plural) }
}

fn unread(what: String, reply: &Reply) -> Stop {
    Stop::Unread(Unread::new(what, reply))
}

impl Unread {
    fn new(what: String, reply: &Reply) -> Unread {
        let error = match reply {
            Reply::Forbidden => None,
            Reply::Failed(error) => Some(error.clone()),
            _ => Some("no answer in time".to_owned()),
        };
        Unread { what, error }
    }
}
