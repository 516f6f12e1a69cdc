//! Code shared by several controllers.

pub(crate) mod built_in;
pub(crate) mod dates;
pub(crate) mod decoding;
pub(crate) mod deletion;
pub(crate) mod discovery;
pub(crate) mod dynamic;
pub(crate) mod errors;
pub(crate) mod evictions;
pub(crate) mod expectations;
#[cfg(test)]
pub(crate) mod fake_api;
pub(crate) mod logging;
pub(crate) mod nodes;
pub(crate) mod ownership;
pub(crate) mod pacing;
pub(crate) mod pod_control;
pub(crate) mod pod_view;
pub(crate) mod pods;
pub(crate) mod rejections;
pub(crate) mod revisions;
pub(crate) mod selectors;
pub(crate) mod services;
pub(crate) mod status;
pub(crate) mod workers;
