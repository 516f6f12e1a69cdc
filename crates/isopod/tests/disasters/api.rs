//! Calls the API servers as their administrator.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use tokio::runtime::Runtime;

use crate::machine::Machine;

struct Server {
    url: String,
    kubeconfig: PathBuf,
    /// The user to impersonate.
    user: Option<String>,
    client: RefCell<Option<kube::Client>>,
}

pub struct Api {
    servers: Vec<Server>,
    timeout: Duration,
    runtime: Runtime,
}

impl Api {
    pub fn new(machines: &[Machine], timeout: Duration) -> Api {
        let server = |machine: &Machine| Server {
            url: machine.url(),
            kubeconfig: machine.home.join("kubeconfig"),
            user: None,
            client: RefCell::default(),
        };
        Api::of_servers(machines.iter().map(server).collect(), timeout)
    }

    /// Calls a single address, whose number is 0.
    pub fn at_address(url: String, kubeconfig: PathBuf, timeout: Duration) -> Api {
        Api::of_servers(vec![Server { url, kubeconfig, user: None, client: RefCell::default() }], timeout)
    }

    fn of_servers(servers: Vec<Server>, timeout: Duration) -> Api {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Api { servers, timeout, runtime }
    }

    pub fn acting_as(mut self, user: &str) -> Api {
        for server in &mut self.servers {
            server.user = Some(user.to_owned());
        }
        self
    }

    /// Requests `path` so many times at once, and reads none of the responses while `meanwhile` runs.
    pub fn leaving_unread(self, at: usize, path: &str, count: usize, meanwhile: impl FnOnce()) {
        let client = self.runtime.block_on(self.servers[at].connect()).expect("make a client");
        let (has_begun, begun) = std::sync::mpsc::channel();
        let (end, ended) = tokio::sync::oneshot::channel::<()>();

        for _ in 0..count {
            let request = http::Request::get(path).body(kube::client::Body::empty()).expect("a request");
            let (client, has_begun) = (client.clone(), has_begun.clone());
            self.runtime.spawn(async move {
                let response = client.send(request).await;
                let _ =
                    has_begun.send(response.as_ref().is_ok_and(|response| response.status().is_success()));
                std::future::pending::<()>().await;
            });
        }

        let Api { runtime, timeout, .. } = self;
        let requests = std::thread::spawn(move || drop(runtime.block_on(ended)));
        assert_eq!(begun.recv_timeout(timeout), Ok(true), "the first response");
        meanwhile();

        drop(end);
        requests.join().expect("end the requests");
    }

    pub fn get(&self, at: usize, path: &str) -> Result<Value, String> {
        self.call(at, "GET", path, None)
    }

    /// The answer of one server; text that is no JSON comes as a string. After an error the kubeconfig is read again,
    /// because rotations and restores replace it.
    pub fn call(&self, at: usize, method: &str, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let server = &self.servers[at];
        let cached = server.client.take();
        let request = http::Request::builder().method(method).uri(path);
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = request.header("content-type", kind).body(body).expect("a request");
        let exchange = async {
            let client = match cached {
                Some(client) => client,
                None => server.connect().await?,
            };
            let text = tokio::time::timeout(self.timeout, client.request_text(request)).await??;
            anyhow::Ok((client, text))
        };
        let outcome = self.runtime.block_on(exchange);
        let (client, text) = outcome.map_err(|error| format!("{method} {}{path}: {error:#}", server.url))?;
        server.client.replace(Some(client));
        let parsed = serde_json::from_str::<Value>(&text);
        Ok(parsed.unwrap_or(Value::String(text)))
    }
}

impl Server {
    async fn connect(&self) -> anyhow::Result<kube::Client> {
        let mut config = client::kubeconfig::config(client::kubeconfig::read(&self.kubeconfig)?).await?;
        config.cluster_url = self.url.parse()?;
        config.default_retry = false;
        config.auth_info.impersonate.clone_from(&self.user);
        Ok(kube::Client::try_from(config)?)
    }
}

/// The items of a list.
pub fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map(Vec::as_slice).unwrap_or_default()
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().expect("a name")
}

pub fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
