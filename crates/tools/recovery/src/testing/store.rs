//! For tests: an API server that stores Leases and ConfigMaps, and refuses outdated writes.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::server::with_api;
use crate::connection::Connection;

pub fn with_store<T>(work: impl FnOnce(&Connection) -> T) -> T {
    let mut objects: BTreeMap<String, Value> = BTreeMap::new();
    let mut revision = 0;

    let answer = move |method: &str, path: &str, body: Value| {
        let path = path.split('?').next().unwrap_or_default();
        let key = match method {
            "POST" => format!("{path}/{}", body["metadata"]["name"].as_str().unwrap()),
            _ => path.to_owned(),
        };
        let expected = &body["metadata"]["resourceVersion"];
        let is_outdated =
            |stored: &Value| !expected.is_null() && *expected != stored["metadata"]["resourceVersion"];

        let mut object = match (method, objects.get(&key)) {
            ("POST", None) => body,
            (_, None) => return Err(404),
            ("GET", Some(stored)) => return Ok(stored.clone()),
            (_, Some(stored)) if method == "POST" || is_outdated(stored) => return Err(409),
            ("PATCH", Some(stored)) => {
                let mut data = stored["data"].as_object().cloned().unwrap_or_default();
                data.extend(body["data"].as_object().cloned().unwrap_or_default());
                data.retain(|_, value| !value.is_null());
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": stored["metadata"], "data": data})
            }
            _ => body,
        };

        revision += 1;
        object["metadata"]["resourceVersion"] = revision.to_string().into();
        objects.insert(key, object.clone());
        Ok(object)
    };
    with_api(answer, work)
}
