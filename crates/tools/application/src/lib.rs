//! Groups Kubernetes objects into applications, each with its workloads, its addresses, its data and its deployer.
//!
//! [`Objects::read`] gets the objects with the caller's rights, and the pure function [`derive()`] turns them into
//! [`Application`]s. [`list`] and [`find`] do both. Only broken [`links`] are stored, and no Secret is read. [`Listing::unread`] names
//! the resources that could not be read: their objects count as unknown, never as absent.
//!
//! An application is the set of objects that one [`Deployer`], such as a Helm release, has put into one namespace.
//! Without a deployer, it is one workload with its Services, routes and data. An application never spans namespaces,
//! because a deployer is recognized by its marks, which are labels and annotations. With forged marks, the user of one
//! namespace could otherwise add workloads to an application in another namespace.
//!
//! [`verdict`] says whether an application answers, and every command that stops or replaces pods ends through
//! [`check`]. A verdict includes the unfinished work in the [`journal`]. [`items`]
//! streams the lists of a large cluster. [`versions`] reads the results of `isopod update`'s checks for newer images.
//!
//! # Invariants
//!
//! - A deployer's mark that is not a valid name is ignored.
//! - No redirect is followed beyond the application's own addresses.
//! - The server requests no application's page by itself. For a login of the console, it asks only pods, through the
//!   API and with that login's rights: see [`vantage`].

#![forbid(unsafe_code)]

pub mod additions;
mod addresses;
pub mod advice;
pub mod browser;
pub mod check;
pub mod compose;
mod data;
pub mod databases;
pub mod dependencies;
mod deployer;
mod derive;
mod gateway_api;
pub mod image_names;
pub mod image_version;
pub mod items;
mod journalled;
mod label_index;
pub mod links;
mod listing;
mod model;
pub mod newer_tags;
mod object_ref;
mod objects;
pub mod orphans;
mod read;
pub mod references;
pub mod restart;
mod routes;
#[cfg(test)]
mod tests;
pub mod vantage;
pub mod verdict;
pub mod versions;
pub mod without_data;
mod workload;

use client::JsonApi;

pub use addresses::{Address, AddressKind};
pub use data::{Data, Mount, Storage, is_machine_interface};
pub use deployer::{CONTROLLER_KINDS, Deployer, DeployerKind, DeployerStatus};
pub use derive::derive;
pub use gateway_api::{Gateway, HttpRoute};
pub use listing::{FindError, Listing, name_in};
pub use model::Application;
pub use object_ref::ObjectRef;
pub use objects::{Objects, Replica, Unread};
pub use routes::route_addresses;
pub use workload::{ContainerImage, Readiness, Workload};

/// The ConfigMaps in which Isopod keeps its findings about a namespace. Writing them is nobody's change, so the history
/// leaves them out, and no restore recreates them.
pub const OWN_CONFIG_MAPS: [&str; 2] = [versions::CONFIG_MAP, links::CONFIG_MAP];

/// Lists the applications of one namespace, or of all namespaces for `None`. Fails if not even the Deployments can be
/// read.
pub async fn list(api: &JsonApi, namespace: Option<&str>) -> Result<Listing, client::ApiError> {
    Ok(derive(&Objects::read_thinned(api, namespace).await?))
}

/// Finds the only application with this name, in one namespace or, for `None`, in any. Fails if there are none or
/// several. See [`Listing::find`] for the forms of the name.
pub async fn find(api: &JsonApi, namespace: Option<&str>, name: &str) -> Result<Application, FindError> {
    list(api, namespace).await?.find(name).cloned()
}
