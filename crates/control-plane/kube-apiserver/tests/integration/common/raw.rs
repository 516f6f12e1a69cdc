//! Requests exactly as they are written, for paths and headers that a typed client would not send.

use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::{Cluster, client};

/// The tokens of the test server's users.
pub const ADMIN: &str = "t";
pub const ALICE: &str = "alice-token";
pub const NODE: &str = "node-token";

pub struct Reply {
    pub code: u16,
    pub headers: http::HeaderMap,
    pub text: String,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap()
    }
}

impl Cluster {
    /// Sends `line`, a method and a path. An empty token is none, a null body is none.
    pub async fn send(&self, token: &str, line: &str, headers: &[(&str, &str)], body: &Value) -> Reply {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = http::Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let client = client(&self.handle, Some(token).filter(|t| !t.is_empty()));
        let (head, body) = client.send(request.body(body.into()).unwrap()).await.unwrap().into_parts();
        let text = String::from_utf8_lossy(&body.collect().await.unwrap().to_bytes()).into_owned();
        Reply { code: head.status.as_u16(), headers: head.headers, text }
    }

    pub async fn code_of(&self, token: &str, line: &str) -> u16 {
        self.send(token, line, &[], &Value::Null).await.code
    }

    /// Creates an object as the administrator, and waits until the caches have it.
    pub async fn add(&self, collection: &str, object: Value) -> Value {
        let reply = self.send(ADMIN, &format!("POST {collection}"), &[], &object).await;
        assert_eq!(reply.code, 201, "{}", reply.text);
        while !self.handle.registry().cache.catch_up().await.unwrap() {}
        reply.json()
    }

    /// Sends a merge patch as the administrator.
    pub async fn merge(&self, path: &str, patch: Value) -> Reply {
        self.send(
            ADMIN,
            &format!("PATCH {path}"),
            &[("content-type", "application/merge-patch+json")],
            &patch,
        )
        .await
    }

    /// The cells of each row that `kubectl get` would show.
    pub async fn rows(&self, collection: &str) -> Vec<Value> {
        let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
        let reply = self.send(ADMIN, &format!("GET {collection}"), &table, &Value::Null).await;
        assert_eq!(reply.code, 200, "{}", reply.text);
        reply.json()["rows"].as_array().unwrap().iter().map(|row| row["cells"].clone()).collect()
    }

    /// Gives alice a role with these rules in the namespace `default`.
    pub async fn grant(&self, rules: Value) {
        let base = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
        let metadata = json!({"generateName": "alice-"});
        let role = self.add(&format!("{base}/roles"), json!({"metadata": metadata, "rules": rules})).await;
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": role["metadata"]["name"]});
        let binding =
            json!({"metadata": metadata, "roleRef": role, "subjects": [{"kind": "User", "name": "alice"}]});
        self.add(&format!("{base}/rolebindings"), binding).await;
    }

    /// Creates a pod on a node, in the namespace `default`.
    pub async fn add_pod(&self, name: &str, node: &str) -> Value {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
        self.add("/api/v1/namespaces/default/pods", json!({"metadata": {"name": name}, "spec": spec})).await
    }
}
