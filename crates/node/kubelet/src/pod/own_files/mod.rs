//! Keeps the files that a member's first container has outside its volumes, for the member's next container on this node.
//!
//! Each start claims a [kept layer](crate::runtime::kept_files): the pod's own, else one that an earlier pod has left,
//! else the container's new one. `sweep` removes the layers that the group's namespace declares obsolete. `rules` has the
//! decisions. The end of a pod removes nothing, because a restart, a stop and an update's backup all end pods.

mod rules;
pub(super) mod sweep;

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use client::Client;
use cri::api::ContainerState;
use cri::writable_layers::NamedLayer;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use pod_options::{GROUP_LABEL, REVISION};
use tokio::sync::{Mutex, Notify};

use self::rules::{Choice, Group, Kept, Replicas, Use};
use super::Dependencies;
use super::operations::PodContext;
use crate::model::api_error::ApiError;
use crate::model::observed::Observed;
use crate::model::pods::PodHandle;
use crate::model::{options, spec};
use crate::runtime::kept_files::{self, Claim, Layer, Owner};

/// What the workers share with `sweep`.
#[derive(Default)]
pub struct OwnFiles {
    /// Held from the listing of the layers until one is claimed or removed.
    turn: Mutex<()>,
    /// Notified when a layer may have become obsolete.
    changed: Arc<Notify>,
}

/// The files with which a container starts.
pub(super) enum Files {
    /// Those of its image. They go with the container.
    Temporary,
    Kept(Box<Layer>),
    /// The container cannot start yet, because the pod with this name still has its files.
    InUseBy(String),
}

/// Why a member's files cannot be kept on this node, however often that is tried.
#[derive(Debug, thiserror::Error)]
enum Unsupported {
    #[error("the runtime {0} is not containerd")]
    Runtime(String),
    #[error("containerd uses the snapshotter {0} for it")]
    Snapshotter(String),
    #[error("the pod has a user namespace")]
    UserNamespace,
    #[error("the kubelet may not list namespaces")]
    Forbidden,
    #[error("its namespace lacks the label {GROUP_LABEL}")]
    NoGroup,
}

fn namespace_reader(deps: &Dependencies) -> &Client {
    deps.config.namespace_reader.as_ref().unwrap_or(&deps.client)
}

/// Reads a namespace past the cache, which may lack the record of the change that has just created a pod.
async fn read_namespace(deps: &Dependencies, name: &str) -> Result<Option<Namespace>> {
    // A node may list namespaces, but not get one.
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    let namespaces = namespace_reader(deps).all::<Namespace>();
    let answer = tokio::time::timeout(cri::DEFAULT_TIMEOUT, namespaces.list(&by_name)).await;
    match answer.context("the API server does not answer")? {
        Ok(list) => Ok(list.items.into_iter().next()),
        Err(kube::Error::Api(status)) if status.code == 403 => bail!(Unsupported::Forbidden),
        Err(error) => Err(ApiError::from(error)).with_context(|| format!("read the namespace {name}")),
    }
}

fn phase(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.phase.as_deref()
}

/// Whether the pod will start no further container.
fn is_ending(handle: &PodHandle) -> bool {
    handle.is_inactive()
        || handle.has_verdict()
        || handle.encoded().attributes.deleting
        || handle.decode().is_some_and(|pod| matches!(phase(&pod), Some("Failed" | "Succeeded")))
}

async fn with_usage(deps: &Dependencies, layers: Vec<Layer>) -> cri::Result<Vec<Kept>> {
    let mut kept = Vec::new();
    for layer in layers {
        kept.push(Kept { usage: usage(deps, &layer).await?, layer });
    }
    Ok(kept)
}

async fn usage(deps: &Dependencies, layer: &Layer) -> cri::Result<Use> {
    let handle = deps.pods.get(&layer.claim.pod_uid);
    if handle.as_deref().is_some_and(|handle| !is_ending(handle)) {
        return Ok(Use::Held);
    }

    let may_be_mounted = match deps.cri.container_status(&layer.user).await {
        Ok(status) => match status.state() {
            ContainerState::Exited => false,
            ContainerState::Created => handle.as_ref().is_some_and(|handle| !handle.cleaned.is_cancelled()),
            ContainerState::Running | ContainerState::Unknown => true,
        },
        Err(error) => error.unless_not_found().map(|()| false)?,
    };
    if may_be_mounted {
        return Ok(Use::Leaving);
    }

    let pod = handle.filter(|handle| !handle.is_gone()).and_then(|handle| handle.decode());
    let has_completed = pod.is_some_and(|pod| {
        rules::is_controlled_by(&pod, "Job")
            && phase(&pod) == Some("Succeeded")
            && pod.metadata.deletion_timestamp.is_none()
    });
    Ok(if has_completed { Use::Completed } else { Use::Free })
}

impl PodContext {
    /// Finds the files for the container `id`, which is about to start. It can be repeated.
    pub(super) async fn claim_files(&self, id: &str, name: &str, observed: &Observed) -> Result<Files> {
        if name != options::main_container(&self.pod) || rules::member(&self.pod).is_none() {
            return Ok(Files::Temporary);
        }

        let claiming = async {
            self.keep_last_run(observed).await?;
            self.claim(id, false).await
        };
        match claiming.await {
            Err(error) if error.is::<Unsupported>() => {
                let text =
                    format!("Container {name} loses its files outside volumes when it ends, because {error}");
                tracing::warn!("{text}");
                self.warn("FilesNotKept", text);
                Ok(Files::Temporary)
            }
            outcome => outcome.context("keep the container's files"),
        }
    }

    /// Keeps the files of a container that was started without a kept layer, as by a kubelet of 0.7.0.
    pub(super) async fn adopt_files(&self, observed: &Observed) {
        let has_successor_already = is_ending(&self.handle)
            && !self.handle.encoded().attributes.deleting
            && !rules::is_controlled_by(&self.pod, "Job");
        if rules::member(&self.pod).is_some()
            && !has_successor_already
            && let Err(error) = self.keep_last_run(observed).await
        {
            tracing::warn!(error = format!("{error:#}"), "failed to keep the files of a container");
        }
    }

    async fn keep_last_run(&self, observed: &Observed) -> Result<()> {
        let (cri, main) = (&self.deps.cri, options::main_container(&self.pod));
        let Some(last) = observed.instances.iter().find(|run| run.name == main && run.was_started()) else {
            return Ok(());
        };

        self.check_support()?;
        match cri.named_layer(&last.id).await {
            Ok(NamedLayer::Key(_)) => {}
            Ok(NamedLayer::Detached | NamedLayer::Foreign(_)) => return Ok(()),
            Err(error) => return Ok(error.unless_not_found()?),
        }
        if let Files::Kept(layer) = self.claim(&last.id, true).await? {
            layer.detach(cri).await?;
        }
        Ok(())
    }

    fn check_support(&self) -> Result<(), Unsupported> {
        if self.deps.runtime.name != "containerd" {
            return Err(Unsupported::Runtime(self.deps.runtime.name.clone()));
        }
        // The owners of a layer's files are mapped for one pod.
        if spec::spec(&self.pod).host_users == Some(false) {
            return Err(Unsupported::UserNamespace);
        }
        Ok(())
    }

    /// Makes the container `id` the user of a kept layer. A container that `has_run` has its files in its own layer.
    async fn claim(&self, id: &str, has_run: bool) -> Result<Files> {
        let (deps, cri) = (&self.deps, &self.deps.cri);
        self.check_support()?;
        let own_key = match cri.named_layer(id).await? {
            NamedLayer::Key(key) => Some(key),
            NamedLayer::Detached => None,
            NamedLayer::Foreign(snapshotter) => bail!(Unsupported::Snapshotter(snapshotter)),
        };
        let mut claim = self.draft_claim(id).await?;

        // A restart within the pod must work while the API is unavailable.
        if !has_run && let Some(layer) = self.take_own_layer(id, &claim).await? {
            return Ok(Files::Kept(Box::new(layer)));
        }

        let group = self.read_group().await?;
        claim.owner.namespace_uid = group.uid.clone();
        claim.generation = group.generation(&claim.owner.member);

        let _turn = deps.own_files.turn.lock().await;
        let mut layers = kept_files::list(cri).await?;
        layers.retain(|layer| layer.claim.owner.namespace_uid == group.uid);
        layers.retain(|layer| layer.claim.owner.member == claim.owner.member);
        let kept = with_usage(deps, layers).await?;

        let replicas = Replicas::of(&self.pod);
        let choice =
            if has_run { Choice::BeginEmpty } else { rules::choose(&kept, &claim, &group, replicas) };
        let key = match (choice, own_key) {
            (Choice::Await(layer), _) => return Ok(Files::InUseBy(layer.claim.pod.clone())),
            (Choice::Take(layer), _) => layer.key.clone(),
            (Choice::BeginEmpty, Some(key)) => key,
            (Choice::BeginEmpty, None) => {
                cri.remove_container(id).await?;
                bail!("its layer has been removed, so it is created again");
            }
        };
        // The pod's successor may have its layer already.
        if !has_run && is_ending(&self.handle) {
            bail!("the pod is terminating");
        }

        let layer = Layer { key, user: id.to_owned(), claim };
        layer.save(cri).await?;
        // A pod has one layer. It may have had another, as for an earlier image.
        for Kept { layer: earlier, .. } in &kept {
            if earlier.claim.pod_uid == self.handle.uid && earlier.key != layer.key {
                earlier.remove(cri).await?;
            }
        }
        deps.own_files.changed.notify_one();
        Ok(Files::Kept(Box::new(layer)))
    }

    /// The claim of the container `id`, without what only its namespace knows.
    async fn draft_claim(&self, id: &str) -> Result<Claim> {
        let containers = self.deps.cri.list_containers(Some(&self.handle.uid)).await?;
        let container = containers.into_iter().find(|own| own.id == id).context("the container is gone")?;
        let revision = self.pod.metadata.annotations.as_ref().and_then(|all| all.get(REVISION));

        let owner = Owner {
            namespace: self.handle.namespace.clone(),
            member: options::member(&self.pod).unwrap_or_default().to_owned(),
            revision: revision.cloned().unwrap_or_default(),
            // The kubelet asks the runtime for each image by its ID.
            image_id: container.image.context("the container has no image")?.image,
            ..Owner::default()
        };
        let (pod, pod_uid) = (self.handle.name.clone(), self.handle.uid.clone());
        Ok(Claim { owner, pod, pod_uid, used_at: container.created_at, ..Claim::default() })
    }

    /// Passes the layer that this pod has for the same image on to the container `id`.
    async fn take_own_layer(&self, id: &str, wanted: &Claim) -> Result<Option<Layer>> {
        let _turn = self.deps.own_files.turn.lock().await;
        let layers = kept_files::list(&self.deps.cri).await?;
        let Some(mut layer) = layers.into_iter().find(|Layer { claim, .. }| {
            claim.pod_uid == wanted.pod_uid && claim.owner.image_id == wanted.owner.image_id
        }) else {
            return Ok(None);
        };

        (layer.user, layer.claim.used_at) = (id.to_owned(), wanted.used_at);
        layer.save(&self.deps.cri).await?;
        Ok(Some(layer))
    }

    async fn read_group(&self) -> Result<Group> {
        let name = &self.handle.namespace;
        let namespace = read_namespace(&self.deps, name).await?.ok_or(Unsupported::NoGroup)?;
        if namespace.metadata.labels.as_ref().and_then(|labels| labels.get(GROUP_LABEL)) != Some(name) {
            bail!(Unsupported::NoGroup);
        }
        Ok(Group::of(&namespace))
    }

    /// Lets go of the files of a pod that has stopped. A pod that was evicted for exceeding its limit of
    /// `ephemeral-storage` loses them, or each successor would be evicted too.
    pub(super) async fn release_files(&self) -> cri::Result<()> {
        if rules::member(&self.pod).is_none() {
            return Ok(());
        }

        let limits = spec::spec(&self.pod)
            .containers
            .first()
            .and_then(|main| main.resources.as_ref()?.limits.as_ref());
        if self.handle.has_exceeded_own_limit()
            && limits.is_some_and(|limits| limits.contains_key("ephemeral-storage"))
        {
            let _turn = self.deps.own_files.turn.lock().await;
            for layer in kept_files::list(&self.deps.cri).await? {
                if layer.claim.pod_uid == self.handle.uid {
                    layer.remove(&self.deps.cri).await?;
                }
            }
        }
        self.deps.own_files.changed.notify_one();
        Ok(())
    }
}
