//! The rules of Kubernetes' built-in resources, with a module for each API group: defaults, create and update strategy,
//! validation, printer columns and conversions between versions. The API server applies these rules. Objects are JSON
//! values in the version they are stored in. The crate is pure: nothing here does I/O or reads a clock.
//!
//! `value::Read` reads the fields of JSON objects. Field names are strings, so `path_tests` checks every field that
//! this crate, the API server, `why` or `undo` names against the schema tables.
//!
//! # Add a built-in resource
//!
//! 1. Add a row to `tables/resources.tsv` in the crate `apimachinery`: group, version, plural, kind, `N`
//!    (namespaced) or `C`, singular, short names, categories, verbs. Subresources follow as rows that begin with
//!    `/`: name, kind, the kind's group and version where they differ, verbs.
//! 2. Add its types to `types.tsv` there; `build/types.rs` describes the columns. Values of enums and defaults for
//!    OpenAPI documents go into `openapi.tsv`.
//! 3. Add its `Rules` to the module of its group here, with what differs from `DEFAULT`: defaults, validation, how
//!    updates are prepared, fields for selectors. List a new group in `groups.rs`.
//! 4. Add its printer columns in `table`, as an arm of `find` in the file of its group.
//! 5. Test it with a table of cases in the group's module.
//!
//! The API server serves the new resource without further code: discovery, OpenAPI, storage, watch, patches and
//! server-side apply read the tables.
//!
//! # Invariants
//!
//! - A resource has no request handler of its own. It is a `Rules` value that lists what differs from `DEFAULT`.

#![forbid(unsafe_code)]

pub mod admissionregistration_v1;
mod alpha_fields;
pub mod apiextensions_v1;
pub mod apiregistration_v1;
pub mod apps_v1;
pub mod autoscaling_v2;
pub mod batch_v1;
pub mod certificates_v1;
pub mod check;
pub mod convert;
pub mod coordination_v1;
pub mod core_v1;
mod disabled_fields;
pub mod discovery_v1;
pub mod embedded;
pub mod equality;
pub mod events_v1;
pub mod features;
pub mod flowcontrol_v1;
pub mod groups;
pub mod internal_v1alpha1;
pub mod meta;
pub mod networking_v1;
pub mod node_v1;
pub mod path;
#[cfg(test)]
mod path_tests;
pub mod policy_v1;
pub mod rbac_v1;
pub mod resource_v1;
pub mod scale;
pub mod scheduling_v1;
pub mod scheduling_v1alpha2;
pub mod storage_v1;
pub mod storagemigration_v1;
pub mod strategy;
mod sys_admin;
pub mod table;
mod unserved_sources;
pub mod value;
pub mod warnings;
mod well_known;

pub use groups::strategy;
