//! Messages of the pod-resources API, v1.

include!(concat!(env!("OUT_DIR"), "/pod_resources.rs"));
