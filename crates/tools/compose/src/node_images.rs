//! The images on a project's node, from any machine. Root on the node uses its container runtime, and everybody else
//! asks the node through the API.

use anyhow::{Context, Result};
use image_transfer::NodeImages;
use k8s_openapi::api::core::v1::PodSpec;
use recovery::pull::{self, Puller};

use crate::cluster::project::{HELPER_NAMESPACE, Namespace};
use crate::login;
use crate::machine::Runtime;
use crate::model::Facts;
use crate::names::digest;

pub struct Images<'a, R> {
    /// The images that the node has.
    pub on_node: NodeImages,
    /// `None` unless this is root on the node. Only the runtime takes images from Docker, and the user's registry login.
    pub runtime: Option<&'a R>,
    namespace: &'a Namespace,
    node: String,
    /// The Secrets that a user has added to the project's workloads, for pulls from private registries.
    pull_spec: PodSpec,
}

impl<'a, R: Runtime> Images<'a, R> {
    /// Fails if the node does not answer, or if this user may not ask it.
    pub async fn open(namespace: &'a Namespace, facts: &Facts, runtime: Option<&'a R>) -> Result<Self> {
        let node = facts.settings.node.clone().context("the cluster has no node")?;
        let on_node = match runtime {
            Some(runtime) => runtime.images(),
            None => NodeImages::through_api(&namespace.api, &node),
        };
        on_node.check().await.with_context(|| format!("ask the node {node} about its images"))?;

        let specs = facts.workloads.iter().filter_map(|workload| workload.template.spec.as_ref());
        let mut secrets: Vec<_> = specs.flat_map(|spec| spec.image_pull_secrets.clone()).flatten().collect();
        secrets.sort_by(|a, b| a.name.cmp(&b.name));
        secrets.dedup();

        let pull_spec = PodSpec { image_pull_secrets: Some(secrets), ..PodSpec::default() };
        Ok(Images { on_node, runtime, namespace, node, pull_spec })
    }

    pub async fn has(&self, image: &str) -> Result<bool> {
        Ok(self.on_node.id(image).await?.is_some())
    }

    /// Has the node pull an image, also if it has one of this name already.
    pub async fn pull(&self, image: &str) -> Result<()> {
        terminal::note!("pulling {image}");
        match self.runtime {
            Some(runtime) => pull_as_user(runtime, image).await,
            None => self.pull_by_pod(image).await,
        }
    }

    async fn pull_by_pod(&self, name: &str) -> Result<()> {
        let api = &self.namespace.api;
        let policy = if self.has(name).await? { "Always" } else { "IfNotPresent" };
        let images = &[pull::Image { name, policy, resources: None }];
        // The same ID each time also removes the pod of an interrupted command.
        let id = &format!("compose-{}", digest(&format!("{} {name}", self.namespace.name)));

        let node = Some(self.node.as_str());
        let mut puller = Puller { namespace: &self.namespace.name, id, spec: &self.pull_spec, node, images };
        let pod = match puller.create(api).await {
            // The project's namespace does not exist yet, or its quota has no room.
            Err(error) if matches!(error.code(), Some(403 | 404)) => {
                puller.namespace = HELPER_NAMESPACE;
                puller.create(api).await
            }
            created => created,
        };

        let pulled = pull::finish(api, &pod.context("create a pod that pulls")?).await;
        pulled.and(pull::release(api, puller.namespace, id).await)
    }
}

/// Pulls with the login that `docker login` or `podman login` has saved for the user, if there is one.
pub async fn pull_as_user(runtime: &impl Runtime, image: &str) -> Result<()> {
    // A locked key store must not keep public images away.
    let login = login::find(image).await.unwrap_or_else(|error| {
        terminal::note!("note: {image} is pulled without a login: {error:#}");
        None
    });
    runtime.pull(image, login).await
}
