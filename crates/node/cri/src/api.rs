//! Messages of the CRI v1 API and of containerd's own services.

include!(concat!(env!("OUT_DIR"), "/cri.rs"));
include!(concat!(env!("OUT_DIR"), "/containerd.rs"));
