//! deployment-controller: rolls ReplicaSets over to the deployment's template.

mod controller;
mod explain;
pub(crate) mod math;
pub(crate) mod progress;
mod replica_sets;
pub(crate) mod template;

pub(crate) use controller::run;
