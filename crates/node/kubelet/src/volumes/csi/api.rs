//! Messages of CSI v1's node service.

include!(concat!(env!("OUT_DIR"), "/csi.rs"));
