//! Questions and answers, as data. Serialized, they are what `isopod why -o json` prints.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The name of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Object {
    /// In answers, as the API spells it: `Deployment`. Questions may use any name that kubectl accepts: `deploy`.
    pub kind: String,
    /// Ignored in a question about a kind without namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
}

impl Object {
    /// Whether the object is an Ingress or an HTTPRoute.
    pub(crate) fn is_route(&self) -> bool {
        matches!(self.kind.as_str(), "Ingress" | "HTTPRoute")
    }

    pub fn new(kind: &str, namespace: Option<&str>, name: &str) -> Object {
        Object { kind: kind.into(), namespace: namespace.map(Into::into), name: name.into() }
    }
}

/// `Service shop/web`, `Node a`.
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Why does this object not work, or not go away?
    Object(Object),
    /// Why does the object, namespace, host or application of this name not work? With `elsewhere`, other namespaces are
    /// searched if `namespace` has none. The name may also be `application/NAME`.
    Name { name: String, namespace: String, elsewhere: bool },
    /// Why does this URL not answer? `namespace` is searched if the caller may not search all.
    Url { url: String, namespace: String },
    /// Why does this pod, or a pod of this workload, not reach `to`? That is `HOST:PORT`, as the pod would write it.
    Connection { from: Object, to: String },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Whether to connect to pods and run commands in them, as far as the caller may. Otherwise objects and logs are only read.
    pub probe: bool,
}

/// How far an overview looks. Each depth includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    Objects,
    /// The pods' logs and the nodes' reports on them, which no application notices.
    Reports,
    /// Connections to the pods on which their node gives no report.
    Connections,
}

impl From<Options> for Depth {
    fn from(options: Options) -> Depth {
        if options.probe { Depth::Connections } else { Depth::Objects }
    }
}

/// Why a node's kubelet is not worth asking.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absence {
    /// Its machine is dead or cut off, even if the Node is still Ready.
    Down,
    /// Requests to it fail with this error, but nothing else shows that its machine is down.
    Unreachable(String),
}

/// By the names of the nodes.
pub type AbsentNodes = BTreeMap<String, Absence>;

/// In rising order of concern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// A check that could not be made, and that the answer does not depend on.
    Skipped,
    /// Turned off on purpose: scaled to zero, or suspended.
    Stopped,
    /// Under way, and nothing is known to hold it up.
    Waiting,
    /// The caller may not read what would decide it, or the evidence does not.
    Unknown,
    Broken,
}

/// One link of the chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Step {
    pub verdict: Verdict,
    /// For scripts: a stable name, such as `wrong-target-port`. Every broken step has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<&'static str>,
    /// One sentence.
    pub text: String,
    /// The object that the step is about; of a broken step, the one to repair. It need not exist.
    pub object: Object,
    /// Further lines: verdicts for nodes, components' messages, the end of a log.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<String>,
    /// The changes between the last healthy state and the failure that bear on the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changed: Option<String>,
    /// What to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// The log that `fix` advises to read. The console shows it, instead of the command that prints it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<Box<Log>>,
    /// The command that undoes unfinished work, or a change after which its application has not answered.
    #[serde(rename = "wayBack", skip_serializing_if = "Option::is_none")]
    pub undo_command: Option<String>,
    /// The command that gives up an unfinished restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abandon: Option<String>,
    /// That change in a few words, such as `changed service/web (port), 2 minutes ago`.
    #[serde(rename = "takesBack", skip_serializing_if = "Option::is_none")]
    pub undoes: Option<Box<str>>,
    /// Who deploys the object to repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployer: Option<Box<DeployedBy>>,
    /// The workload or route that is set to connect to `object`. Its settings may be what is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dependent: Option<Box<Object>>,
    /// When a node that is down stopped reporting, if its condition shows that already.
    #[serde(skip)]
    pub since: Option<jiff::Timestamp>,
}

/// A log of a pod in the namespace of its step's object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Log {
    pub pod: String,
    /// `None` for the pod's default container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    /// Whether it is the log of the container's previous run.
    pub previous: bool,
}

/// The Compose project, Helm release or controller that an object comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeployedBy {
    /// `the Helm release blog`.
    pub name: String,
    /// The name that `isopod why` and `isopod undo` take. The manifests directory gives none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// Where to make a change so that it lasts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

/// The chain from what was asked about to its first broken link. `Display` gives the text of `isopod why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// The worst of the steps; `Skipped` only if all are.
    pub verdict: Verdict,
    pub steps: Vec<Step>,
}

/// One cause, and all that it breaks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    #[serde(flatten)]
    pub step: Step,
    /// Ingresses, routes, Services, workloads, pods, claims and nodes, sorted.
    pub affected: Vec<Object>,
}

/// Everything that is broken now. `Display` gives the text of `isopod why` without an argument.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Overview {
    /// The worst of the problems; at least `Unknown` if something was not read.
    pub verdict: Verdict,
    /// The broken first, and of those the widest; then the unknown and the waiting.
    pub problems: Vec<Problem>,
    /// What the caller may not read, and so was not checked: `nodes`, `secrets in shop`.
    pub unread: Vec<String>,
    /// What was skipped, such as the pods that nodes did not report, a sentence each. It changes no verdict.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unobserved: Vec<String>,
    /// The objects of a large cluster that seem sound, and whose turn for a closer look it was not.
    #[serde(skip)]
    pub skipped: Vec<Object>,
}

/// Why there is no answer at all. What the caller may not read is no error, but an unknown step.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Question(String),
    #[error("{0} does not exist")]
    NotFound(Object),
    #[error("ask the API server: {0}")]
    Api(client::ApiError),
}
