//! Typed objects from the JSON in tests.

use application::Workload;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use crate::file::Project;

pub fn typed<T: serde::de::DeserializeOwned>(json: Value) -> T {
    client::view(&json).unwrap()
}

pub fn project(json: Value) -> Project {
    Project::decode(&json).unwrap()
}

/// A Deployment, unless the JSON names another kind.
pub fn workload(mut json: Value) -> Workload {
    json.as_object_mut().unwrap().entry("kind").or_insert("Deployment".into());
    Workload::decode(&json).unwrap()
}

pub fn claim(name: &str) -> PersistentVolumeClaim {
    typed(json!({"metadata": {"name": name}}))
}
