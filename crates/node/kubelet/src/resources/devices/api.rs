//! Messages of the device plugin API, v1beta1.

pub const VERSION: &str = "v1beta1";
pub const HEALTHY: &str = "Healthy";

include!(concat!(env!("OUT_DIR"), "/device_plugin.rs"));
