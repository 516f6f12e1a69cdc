//! Host ports and bandwidth limits within a call of `flannel`, which saves the runtime two executions for each pod.
//!
//! The runtime passes a pod's ports and limits only to the plugins that declare the capability. What is set up here is
//! exactly what a chain would set up, so either form deletes the pods of the other.

use serde_json::{Value, json};

use crate::request::{Command, Request};
use crate::types::Error;

/// The plugins whose work `flannel` can do, in their order in a chain, each with its capability.
pub const CAPABILITIES: [(&str, &str); 2] = [("portmap", "portMappings"), ("bandwidth", "bandwidth")];

/// Runs the plugins whose capabilities `request` has. `previous` is the result of the pod's attachment.
pub(crate) fn run(command: Command, request: &Request, previous: &Value) -> Result<(), Error> {
    // Another delegate may implement the capabilities itself.
    if request.config["delegate"]["type"].as_str().is_some_and(|kind| kind != "bridge") {
        return Ok(());
    }

    let of_pod = &request.config["runtimeConfig"];
    let chained = request.with_config(json!({
        "cniVersion": request.version(),
        "name": request.network(),
        "runtimeConfig": of_pod,
        "prevResult": previous,
        "cni.dev/valid-attachments": request.config["cni.dev/valid-attachments"],
    }));
    for (plugin, capability) in CAPABILITIES {
        if request.config["capabilities"][capability] == true || !of_pod[capability].is_null() {
            super::invoke(plugin, command, &chained)?;
        }
    }
    Ok(())
}
