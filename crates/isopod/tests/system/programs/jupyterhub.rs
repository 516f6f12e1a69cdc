//! JupyterHub gives each user a pod and a claim, which it creates and watches through the API. All requests go through
//! its proxy.

use serde_json::json;

use super::{PATIENTLY, Program, Request, images, install, tools};
use crate::cluster::{Cluster, Namespace};

/// As in `jupyterhub_config.py`.
const AUTHORIZATION: &str = "Authorization: token the-owners-token";

pub fn keeps_a_users_file(cluster: &Cluster) {
    let Some((lab, namespace)) = install(cluster, &images::JUPYTERHUB, include_str!("jupyterhub.yaml"))
    else {
        return;
    };
    let settings = json!({"jupyterhub_config.py": include_str!("jupyterhub_config.py")});
    let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "jupyterhub"}, "data": settings});
    namespace.apply(&config.to_string());

    let hub = PATIENTLY.block_until("the hub", || request(&namespace, "GET /hub/api/")?.send());
    println!("JupyterHub {}", hub["version"]);

    start_server(&namespace);
    JupyterHub.write(&namespace, "saved").unwrap();
    let first_pod = namespace.field("pod/jupyter-alice", "{.metadata.uid}");

    stop_server(&namespace);
    start_server(&namespace);
    assert_ne!(namespace.field("pod/jupyter-alice", "{.metadata.uid}"), first_pod);
    assert_eq!(JupyterHub.read(&namespace).unwrap(), ["saved"]);

    tools::work_with(&JupyterHub, &lab, &namespace);
}

fn start_server(namespace: &Namespace<'_>) {
    PATIENTLY.block_until("Alice's server", || JupyterHub.open(namespace));
}

fn stop_server(namespace: &Namespace<'_>) {
    request(namespace, "DELETE /hub/api/users/alice/server").unwrap().send().unwrap();
    PATIENTLY
        .block_until("the end of Alice's pod", || !namespace.kubectl("get pods -o name").contains("alice"));
}

/// A word is a file in Alice's home directory.
struct JupyterHub;

impl Program for JupyterHub {
    /// Starts Alice's server, as her login would.
    fn open(&self, namespace: &Namespace<'_>) -> Result<(), String> {
        let alice = request(namespace, "GET /hub/api/users/alice")?.send()?;
        if alice["server"].is_null() && alice["pending"].is_null() {
            request(namespace, "POST /hub/api/users/alice/server")?.send()?;
        }
        self.read(namespace).map(drop)
    }

    fn write(&self, namespace: &Namespace<'_>, word: &str) -> Result<(), String> {
        let request = request(namespace, &format!("PUT /user/alice/api/contents/{word}"))?;
        request.send_json(&json!({"type": "file", "format": "text", "content": word})).map(drop)
    }

    fn read(&self, namespace: &Namespace<'_>) -> Result<Vec<String>, String> {
        let home = request(namespace, "GET /user/alice/api/contents")?.send()?;
        let files = home["content"].as_array().ok_or_else(|| format!("no directory: {home}"))?;
        Ok(files.iter().map(|file| file["name"].as_str().unwrap().to_owned()).collect())
    }
}

fn request(namespace: &Namespace<'_>, line: &str) -> Result<Request, String> {
    Ok(Request::new(namespace, "proxy", line)?.header(AUTHORIZATION))
}
