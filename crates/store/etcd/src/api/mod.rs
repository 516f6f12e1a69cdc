//! The messages of etcd's v3 API. `build.rs` generates them from `proto/etcd.proto`, each with its protobuf codec and
//! its JSON form (int64 as strings, bytes as base64, unset fields left out).

pub mod json;

include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
include!(concat!(env!("OUT_DIR"), "/etcd_json.rs"));
