//! Builds the registry query for each image tag, with the logins that the pods of that tag would pull with.

use std::collections::{BTreeMap, BTreeSet};

use application::versions::Checks;
use application::{Application, Workload};
use client::{JsonApi, Resource};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde::de::DeserializeOwned;

use crate::UserLogins;
use crate::reference::Tag;
use crate::registry::{Query, add_logins};
use crate::survey::Survey;

/// Returns a registry query for each tag of the applications' images that has a running digest to compare, or that
/// names a version. Its logins come from the workloads' pull Secrets, and for Compose projects also from `user`.
/// `checks`, the results of earlier checks, tell which version labels need no download.
pub async fn queries(
    api: &JsonApi,
    user: &impl UserLogins,
    survey: &Survey,
    applications: &[&Application],
    checks: &Checks,
) -> BTreeMap<Tag, Query> {
    let mut queries: BTreeMap<Tag, Query> = BTreeMap::new();
    for application in applications {
        let labels = checks.labels(&application.namespace);
        let labelled: BTreeSet<String> = labels.0.into_iter().map(|label| label.digest).collect();

        let mut secrets = BTreeMap::new();
        for image in survey.images_of(application) {
            let Some(tag) = image.tag_to_ask().cloned().or_else(|| image.version_tag()) else { continue };
            let name = tag.to_string();
            if !secrets.contains_key(&image.workload.object) {
                secrets.insert(image.workload.object.clone(), pull_secrets(api, image.workload).await);
            }

            let secret_data = secrets[&image.workload.object].iter();
            let mut logins =
                Vec::from_iter(secret_data.flat_map(|data| image_sources::logins::in_secret(data, &name)));
            if application.project.is_some() {
                logins.extend(user.find(&name).await);
            }

            let query = queries
                .entry(tag)
                .or_insert_with(|| Query { labelled: labelled.clone(), ..Query::default() });
            query.labelled.retain(|digest| labelled.contains(digest));
            if image.tag_to_ask().is_some() {
                query.running.extend(image.running.iter().cloned());
            }
            add_logins(query.logins.entry(application.namespace.clone()).or_default(), &logins);
        }
    }
    queries
}

/// Returns the data of each of a workload's pull Secrets. If its pod template names none, the Secrets of its
/// ServiceAccount count, because admission adds them to such a pod.
async fn pull_secrets(api: &JsonApi, workload: &Workload) -> Vec<BTreeMap<String, Vec<u8>>> {
    let spec = workload.template.spec.clone().unwrap_or_default();
    let namespace = &workload.object.namespace;
    let mut references = spec.image_pull_secrets.unwrap_or_default();
    if references.is_empty() {
        let name = spec.service_account_name.as_deref().unwrap_or("default");
        let account: Option<ServiceAccount> = read(api, namespace, name).await;
        references = account.and_then(|account| account.image_pull_secrets).unwrap_or_default();
    }

    let mut all = Vec::new();
    for name in BTreeSet::from_iter(references.into_iter().map(|reference| reference.name)) {
        let secret: Option<Secret> = read(api, namespace, &name).await;
        let data = secret.and_then(|secret| secret.data).unwrap_or_default();
        all.push(data.into_iter().map(|(key, value)| (key, value.0)).collect());
    }
    all
}

/// Reads an object from the API. Returns `None` if it does not exist, or, with a warning, if it cannot be read. Without
/// a Secret or ServiceAccount, a private image stays unchecked, but a public image can still be checked.
async fn read<K>(api: &JsonApi, namespace: &str, name: &str) -> Option<K>
where
    K: kube::Resource<DynamicType = ()> + DeserializeOwned,
{
    let path = Resource::of::<K>().object_path(Some(namespace), name).ok()?;
    api.find_as(&path).await.unwrap_or_else(|error| {
        terminal::note!(
            "warning: registries are asked without the {} {namespace}/{name}: {error}",
            K::kind(&())
        );
        None
    })
}
