//! The Service fields that determine its addresses.

use apimachinery::status::Status;
use serde_json::Value;

use crate::security::failure;

pub(super) fn kind(service: &Value) -> &str {
    service["spec"]["type"].as_str().filter(|t| !t.is_empty()).unwrap_or("ClusterIP")
}

pub(super) fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|v| v.as_str().map(str::to_owned)).collect()
}

pub(super) fn is_headless(service: &Value) -> bool {
    service["spec"]["clusterIP"] == "None" || service["spec"]["clusterIPs"][0] == "None"
}

pub(super) fn invalid(service: &Value, field: &str, value: &Value, detail: &str) -> Status {
    let name = service["metadata"]["name"].as_str().unwrap_or_default();
    failure::invalid_field("", "Service", name, field, &value.to_string(), detail)
}
