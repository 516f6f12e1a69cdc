//! Real programs that use the Kubernetes API do their job. Then Isopod's tools are pointed at each, in `tools`.

pub mod images;
pub mod jupyterhub;
pub mod patroni;
pub mod prometheus;
mod tools;
pub mod traefik;
pub mod vault;

use std::io::Write;
use std::process::Command;

use fixtures::Wait;
use serde_json::Value;

use self::images::Recipe;
use crate::cluster::{Cluster, Namespace, TIMEOUT};
use crate::lab::Lab;
use crate::machine::try_output;

/// These programs start slowly on a busy machine. A wait that fails shows the program's last answer.
const PATIENTLY: Wait = Wait::at_most(TIMEOUT.saturating_mul(2)).pausing_millis(300, 2000);

/// A program as its users see it. It keeps words, in the original's namespace or in that of a copy.
trait Program {
    /// Does what the program's owner must do by hand after a restore. Fails until the program is up.
    fn open(&self, _namespace: &Namespace<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Stores a word through the namespace's Service. It may be repeated.
    fn write(&self, namespace: &Namespace<'_>, word: &str) -> Result<(), String>;

    /// All stored words, as the namespace's Service gives them.
    fn read(&self, namespace: &Namespace<'_>) -> Result<Vec<String>, String>;
}

/// Starts a node, and applies the program's manifests in a namespace of its name. `None` skips the test.
fn install<'a>(cluster: &'a Cluster, recipe: &Recipe, manifests: &str) -> Option<(Lab<'a>, Namespace<'a>)> {
    let lab = start(cluster, recipe)?;

    let namespace = cluster.namespace(recipe.name);
    namespace.apply(manifests);
    Some((lab, namespace))
}

/// Starts a node, and pushes the program's image. `None` skips the test.
fn start<'a>(cluster: &'a Cluster, recipe: &Recipe) -> Option<Lab<'a>> {
    if let Some(path) = recipe.lack() {
        prerequisites::missing(path);
        return None;
    }
    if !["docker-registry", "restic"].into_iter().all(prerequisites::program) {
        return None;
    }

    let lab = Lab::start(cluster);
    // The sandbox reaches no resolver, which the lookup of a deleted Service would bring to light.
    cluster.kubectl("annotate node node-1 isopod.io/why-ignore=resolvers-unresponsive");
    lab.push_on_busybox(recipe.name, &recipe.archive());
    Some(lab)
}

/// An HTTP request from the node to the cluster IP of a Service, at its first port.
struct Request(Command);

impl Request {
    /// `line` is a method and a path, such as `GET /health`.
    fn new(namespace: &Namespace<'_>, service: &str, line: &str) -> Result<Request, String> {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let fields = "-o=jsonpath={.spec.clusterIP}:{.spec.ports[0].port}";
        let address = try_output(&mut namespace.kubectl_command(&["get", "service", service, fields]))?;

        let mut curl = namespace.cluster.machine.command("curl");
        curl.args(["-gsS", "--fail-with-body", "-m", "30", "-X", method, &format!("http://{address}{path}")]);
        Ok(Request(curl))
    }

    fn header(mut self, header: &str) -> Request {
        self.0.args(["-H", header]);
        self
    }

    /// Returns the answer's JSON, or `null` if it is empty. An error has the status and the answer.
    fn send(mut self) -> Result<Value, String> {
        let answer = try_output(&mut self.0)?;
        if answer.trim().is_empty() {
            return Ok(Value::Null);
        }
        answer.parse().map_err(|error| format!("{error}: {answer}"))
    }

    fn send_json(self, body: &Value) -> Result<Value, String> {
        self.header("Content-Type: application/json").send_bytes(body.to_string().as_bytes())
    }

    fn send_bytes(mut self, body: &[u8]) -> Result<Value, String> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(body).unwrap();

        self.0.arg("--data-binary").arg(format!("@{}", file.path().display()));
        self.send()
    }
}

/// The texts of a JSON array.
fn texts(array: &Value) -> impl Iterator<Item = &str> {
    array.as_array().into_iter().flatten().filter_map(Value::as_str)
}
