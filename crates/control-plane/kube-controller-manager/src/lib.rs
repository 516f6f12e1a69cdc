//! Isopod's kube-controller-manager: Kubernetes' built-in controllers, with one module for each. A controller computes
//! a plan from the informer caches. A thin layer around it reads keys from a work queue and executes the plan.
//!
//! The layers are `config`, `context` (what a controller is given), `support`, the controllers, and `manager`, which
//! supervises them. `support::deletion` gives deletions their preconditions. `support::pacing` sets the pause between
//! two syncs of an object by the number of objects that a sync visits. `podautoscaler::replicas` and `behavior` are the
//! autoscaler's arithmetic, and `local_path` is the provisioner of the default storage class.
//!
//! # Add a controller
//!
//! 1. Write a module with `pub(crate) async fn run(ctx: Context) -> anyhow::Result<()>`. Subscribe to informers
//!    with `ctx.subscribe`, which ends with the controller, add keys to a `WorkQueue`, and let
//!    `support::workers::run_workers` reconcile each key. `ttlafterfinished.rs` is a short example.
//! 2. Keep the decision in a function from the informer caches to a plan, and test that. Kinds come from
//!    `k8s-openapi`; a kind that it lacks is a struct with serde's traits and `kube::Resource`.
//! 3. Add a line to `CONTROLLERS` in `manager.rs`, by upstream's name. After an error or a panic `run` is called
//!    again; after `Ok` it is not.
//! 4. Send only requests that upstream's RBAC role for the controller allows; the API server's `bootstrap/rbac.txt` has
//!    the roles. Many roles allow updates but no patches. A controller that upstream lacks gets a new role.
//!
//! # Invariants
//!
//! - A cache can be stale. So every deletion carries preconditions, and a deletion that can cost data is first
//!   confirmed by a read from the API server.
//! - No change of a pod makes a controller scan the pod's namespace.

#![forbid(unsafe_code)]

mod attachdetach;
mod bootstrap_tokens;
mod certificates;
mod clusterroleaggregation;
mod config;
mod context;
mod cronjob;
mod daemonset;
pub mod decisions;
mod deployment;
mod devicetainteviction;
mod disruption;
mod endpoints;
mod endpointslice;
mod endpointslicemirroring;
mod ephemeralvolume;
mod garbagecollector;
mod job;
mod local_path;
mod manager;
mod namespace;
mod nodeipam;
mod nodelifecycle;
mod podautoscaler;
mod podgc;
mod podgroupprotection;
mod replicaset;
mod resourceclaim;
mod resourcequota;
mod root_ca;
mod serviceaccount;
mod serviceaccount_token_cleaner;
mod serviceaccount_tokens;
mod servicecidrs;
mod statefulset;
mod storageversionmigrator;
mod support;
mod tainteviction;
mod ttl;
mod ttlafterfinished;
mod volume_metrics;
mod volumebinder;
mod volumeprotection;

pub use config::{
    AutoscalingSettings, Concurrency, Config, Credentials, EndpointSettings, Flags, SignerFiles,
    UnhealthyZones, VolumeSettings,
};
pub(crate) use context::Context;
pub use manager::{run, run_with_metrics};
