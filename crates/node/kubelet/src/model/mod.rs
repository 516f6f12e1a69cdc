//! What the other parts share about pods and the node: specs, observed containers, admission, and a handle for each pod.
//! Starts no task and calls neither the runtime nor the API server.

pub mod admission;
pub mod api_error;
pub mod draining;
pub mod env;
pub mod env_file;
pub mod events;
pub mod mounted;
pub mod node;
pub mod observed;
pub mod options;
pub mod outage;
pub mod pods;
pub mod pressure;
pub mod quantity;
pub mod resize_request;
pub mod security_context;
pub mod spec;
pub mod status_patch;
pub mod sysctls;
pub mod thresholds;
pub mod totals;
pub mod verdict;
