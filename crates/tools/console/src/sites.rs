//! The links of the objects on the map.

use std::collections::{BTreeMap, BTreeSet};

use application::Objects;
use client::{ApiError, JsonApi};

use crate::objects::key_to;

/// The URLs of Ingresses and HTTPRoutes, and those of the ports that Services and workloads publish, by the keys of the
/// map. What the user may not read is missing.
pub async fn list(
    cluster: &kube::Client,
    namespace: Option<&str>,
) -> Result<BTreeMap<String, BTreeSet<String>>, ApiError> {
    let objects = match Objects::read_thinned(&JsonApi::new(cluster.clone()), namespace).await {
        Err(ApiError::Refused { code: 403, .. }) => Objects::default(),
        answer => answer?,
    };
    let applications = application::derive(&objects).applications;
    let of_applications = applications.into_iter().flat_map(|application| application.addresses);

    let mut sites: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for address in application::route_addresses(&objects).into_iter().chain(of_applications) {
        sites.entry(key_to(&address.source)).or_default().extend(address.url);
    }
    Ok(sites)
}
