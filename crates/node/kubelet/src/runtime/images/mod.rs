//! Ensures that images are present, pulling them with a per-image back-off.

pub mod credentials;
pub mod private_ca;
mod stalls;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backoff::Backoff;
use cri::Cri;
use cri::api::{AuthConfig, Image, PodSandboxConfig};
use image_name::ImageName;
use image_sources::access::{Credential, ImageAccess, Pull};
use image_sources::{DockerConfig, ImageSource, Provided};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, ObjectReference, Pod};
use parking_lot::Mutex;

use super::layers::Layers;
use crate::host::clock;
use crate::host::locks::Locks;
use crate::model::events::go_duration;

const BACKOFF: Backoff = Backoff::exact(Duration::from_secs(10), Duration::from_secs(300));
/// How often the node is searched for an image during the back-off of its pull. Other programs, such as `ctr`, import
/// images without telling the kubelet.
const LOOK_AGAIN: SignedDuration = SignedDuration::from_secs(10);
/// How long a pull waits for others without an event.
const QUIET_WAIT: Duration = Duration::from_secs(5);

/// Why there is no image, as a container's waiting reason.
#[derive(Clone, Debug, PartialEq)]
pub struct ImageError {
    pub reason: &'static str,
    pub message: String,
    pub retry_at: Timestamp,
}

/// A pod's last failed pull of an image.
struct Failed {
    delay: Duration,
    until: Timestamp,
    message: String,
    /// The logins of the pod's pull secrets. Other logins end the back-off.
    logins: Vec<AuthConfig>,
    /// Whether this back-off has had its event.
    is_reported: bool,
}

pub struct Images {
    cri: Cri,
    events: client::EventRecorder,
    plugins: credentials::Plugins,
    pub docker_config: DockerConfig,
    pub access: ImageAccess,
    /// `None` with a runtime that Isopod does not manage.
    pub layers: Option<Arc<Layers>>,
    /// `None` with such a runtime too.
    pub private_ca: Option<private_ca::PrivateCa>,
    pub source: Option<Arc<dyn ImageSource>>,
    failed: Mutex<HashMap<String, Failed>>,
    /// Limits the number of parallel pulls.
    slots: tokio::sync::Semaphore,
    /// By image, so that the replicas of one slow image take a single slot.
    turns: Locks,
    /// For a runtime that would wait for ever for a download.
    watchdog: Option<stalls::Watchdog>,
    /// When a pod last asked for an image, which protects it from garbage collection for a while.
    pub used: Mutex<HashMap<String, Timestamp>>,
}

impl Images {
    pub fn new(
        cri: Cri,
        events: client::EventRecorder,
        plugins: credentials::Plugins,
        access: ImageAccess,
        pulls_max: usize,
    ) -> Images {
        Images {
            cri,
            events,
            plugins,
            access,
            docker_config: Default::default(),
            layers: None,
            private_ca: None,
            source: None,
            failed: Mutex::default(),
            slots: tokio::sync::Semaphore::new(pulls_max),
            turns: Locks::new(),
            watchdog: None,
            used: Mutex::default(),
        }
    }

    /// Gives up stalled pulls, unless the runtime with this name and version does so itself.
    pub fn for_runtime(self, name: &str, version: &str) -> Images {
        Images { watchdog: stalls::Watchdog::for_runtime(name, version), ..self }
    }

    /// Returns the container's image, once it is on the node and unpacked.
    pub async fn ensure(
        &self,
        pod: &Pod,
        container: &Container,
        reference: &ObjectReference,
        candidates: credentials::Candidates,
        sandbox: PodSandboxConfig,
    ) -> Result<Image, ImageError> {
        let usual = Box::pin(self.find_or_pull(pod, container, reference, candidates, sandbox));
        let image = self.ask_source_first(pod, container, reference, usual).await?;

        if let Some(layers) = &self.layers
            && let Err(error) = layers.prepare(&image.id).await
        {
            let name = container.image.as_deref().unwrap_or_default();
            let message = format!("Failed to unpack image \"{name}\": {error:#}");
            self.events.warning(reference, "Failed", message.clone());
            return Err(ImageError {
                reason: "CreateContainerError",
                message,
                retry_at: clock::now() + BACKOFF.first,
            });
        }
        Ok(image)
    }

    /// Takes the image from the [`ImageSource`] if that knows its name, and otherwise in the `usual` way.
    async fn ask_source_first(
        &self,
        pod: &Pod,
        container: &Container,
        reference: &ObjectReference,
        usual: impl Future<Output = Result<Image, ImageError>>,
    ) -> Result<Image, ImageError> {
        let wanted = container.image.as_deref().unwrap_or_default();
        let (Some(source), Some(name)) = (&self.source, ImageName::new(wanted).full()) else {
            return usual.await;
        };

        let why = match source.provide(&name, must_start(pod)).await {
            Provided::PresentAs(id) => match self.cri.image_status(&id).await {
                Ok(Some(image)) => return Ok(self.use_present(image, wanted, reference)),
                _ => return usual.await,
            },
            Provided::Unknown => return usual.await,
            Provided::Refused(why) => why,
            Provided::Missing { id, why } => match usual.await {
                Ok(image) if image.id == id => return Ok(image),
                _ => why,
            },
            Provided::Present => match self.cri.image_status(&name).await {
                Ok(Some(image)) => return Ok(self.use_present(image, wanted, reference)),
                Ok(None) => "it has just been removed".to_owned(),
                Err(error) => error.to_string(),
            },
        };

        let message = format!("Failed to get the loaded image \"{wanted}\": {why}");
        self.events.warning(reference, "Failed", message.clone());
        Err(ImageError { reason: "ErrImagePull", message, retry_at: clock::now() + BACKOFF.first })
    }

    fn use_present(&self, image: Image, wanted: &str, reference: &ObjectReference) -> Image {
        let message =
            format!("Container image \"{wanted}\" already present on machine and can be accessed by the pod");
        tracing::debug!(image = wanted, "the image is already on the node");
        self.events.normal(reference, "Pulled", message);
        self.used.lock().insert(image.id.clone(), clock::now());
        image
    }

    async fn find_or_pull(
        &self,
        pod: &Pod,
        container: &Container,
        reference: &ObjectReference,
        candidates: credentials::Candidates,
        sandbox: PodSandboxConfig,
    ) -> Result<Image, ImageError> {
        let wanted = container.image.as_deref().unwrap_or_default();
        let (now, mut credentials) = (clock::now(), candidates.list);
        // While the pod's secrets cannot be read, a container restarts with the image that it had.
        let last = crate::model::spec::reported(pod, &container.name).filter(|_| candidates.is_incomplete);
        let had =
            |i: &Image| last.is_some_and(|s| s.image_id == i.id || i.repo_digests.contains(&s.image_id));
        let error = |reason, message, retry_at| ImageError { reason, message, retry_at };
        let Some(name) = ImageName::new(wanted).full() else {
            let message = format!(
                "Failed to apply default image tag \"{wanted}\": couldn't parse image name \"{wanted}\": invalid reference format"
            );
            self.events.warning(reference, "InspectFailed", message.clone());
            return Err(error("InvalidImageName", message, now + BACKOFF.first));
        };
        let policy = container
            .image_pull_policy
            .as_deref()
            .unwrap_or_else(|| if name.ends_with(":latest") { "Always" } else { "IfNotPresent" });
        let is_id = wanted.strip_prefix("sha256:").is_some_and(|id| id.len() == 64);
        let present = match self.cri.image_status(if is_id { wanted } else { name.as_str() }).await {
            Ok(image) => image,
            Err(e) => {
                let message = format!("Failed to inspect image \"{name}\": {e}");
                self.events.warning(reference, "InspectFailed", message.clone());
                return Err(error("ImageInspectError", message, now + BACKOFF.first));
            }
        };
        if policy != "Always" {
            let may_use = |i: &Image| {
                had(i)
                    || self.access.is_open_import(&name, i)
                    || self.access.may_use(&name, &i.id, &credentials)
            };
            // A pod that may not use an image must not learn whether it is present.
            if let Some(image) = present.filter(may_use) {
                return Ok(self.use_present(image, wanted, reference));
            }
            if policy == "Never" {
                let message =
                    format!("Container image \"{wanted}\" is not present with pull policy of Never");
                self.events.warning(reference, "ErrImageNeverPull", message.clone());
                return Err(error("ErrImageNeverPull", message, now + BACKOFF.first));
            }
        }
        let key = format!("{}/{name}", crate::model::spec::uid(pod));
        let logins: Vec<AuthConfig> = credentials.iter().map(|credential| credential.login.clone()).collect();
        // A back-off that has grown was set by a clock that has gone back since.
        if let Some(failed) = self.failed.lock().get_mut(&key)
            && failed.until > now
            && failed.until <= now + failed.delay
            && failed.logins == logins
        {
            let message = format!("Back-off pulling image \"{wanted}\"");
            if !std::mem::replace(&mut failed.is_reported, true) {
                self.events.normal(reference, "BackOff", message.clone());
            }
            let retry_at = failed.until.min(now + LOOK_AGAIN);
            return Err(error("ImagePullBackOff", format!("{message}: {}", failed.message), retry_at));
        }
        let mut of_node = self.docker_config.logins(&name);
        of_node.extend(self.plugins.ask(&name).await);
        credentials.extend(of_node.into_iter().map(|login| Credential { login, secret: None }));
        self.events.normal(reference, "Pulling", format!("Pulling image \"{wanted}\""));
        tracing::debug!(
            image = wanted,
            policy,
            credentials = credentials.len(),
            queued_behind_other_pulls = self.slots.available_permits() == 0,
            "pulling the image"
        );
        let requested = Instant::now();
        let (mut pull, result) = {
            let _turn = self.wait_for_turn(&name, wanted, reference).await;
            let started_at = Instant::now();
            let pull = Pull::begin(&self.access, &name);
            let result = match pull.may_go_ahead {
                true => Box::pin(self.download(&name, &credentials, &sandbox)).await,
                false => Err("the pull cannot be recorded in the kubelet's directory".to_owned()),
            };
            (pull, result.map(|(pulled, credential)| (pulled, credential, started_at.elapsed())))
        };
        let mut image = None;
        if let Ok((pulled, credential, _)) = &result {
            // Recorded even if its status is never read: an image without a record is open to all pods.
            pull.succeed(pulled, *credential);
            image = self.cri.image_status(pulled).await.ok().flatten();
            if let Some(image) = &image {
                pull.succeed(&image.id, *credential);
            }
        }
        drop(pull);
        let pulled = result.and_then(|(pulled, _, took)| {
            Ok((image.ok_or_else(|| format!("image {pulled} is not there after it was pulled"))?, took))
        });
        let span = |d: std::time::Duration| {
            let ms = SignedDuration::from_millis(d.as_millis() as i64);
            go_duration(ms)
        };
        match pulled {
            Ok((image, took)) => {
                tracing::debug!(image = wanted, bytes = image.size, ?took, "pulled the image");
                self.failed.lock().remove(&key);
                self.events.normal(
                    reference,
                    "Pulled",
                    format!(
                        "Successfully pulled image \"{wanted}\" in {} ({} including waiting). Image size: {} bytes.",
                        span(took),
                        span(requested.elapsed()),
                        image.size
                    ),
                );
                self.used.lock().insert(image.id.clone(), clock::now());
                Ok(image)
            }
            Err(message) => {
                if !candidates.missing.is_empty() {
                    let names = candidates.missing.join(", ");
                    let text = format!(
                        "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
                    );
                    self.events.warning(
                        &crate::model::events::pod_reference(pod),
                        "FailedToRetrieveImagePullSecret",
                        text,
                    );
                }

                let now = clock::now();
                let full = format!("failed to pull image \"{wanted}\": {message}");
                self.events.warning(
                    reference,
                    "Failed",
                    format!("Failed to pull image \"{wanted}\": {message}"),
                );
                self.events.warning(reference, "Failed", "Error: ErrImagePull");
                let mut failed = self.failed.lock();
                let delay = BACKOFF.following(failed.get(&key).map_or(Duration::ZERO, |f| f.delay));
                let message = format!("ErrImagePull: {full}");
                failed.insert(key, Failed { delay, until: now + delay, message, logins, is_reported: false });
                // Retry soon, so that the status changes to ImagePullBackOff.
                Err(error("ErrImagePull", full, now + SignedDuration::from_secs(2)))
            }
        }
    }

    /// Returns the guards of a pull of `name`, which the pod calls `wanted`. A long wait shows in the pod's events.
    async fn wait_for_turn(
        &self,
        name: &str,
        wanted: &str,
        reference: &ObjectReference,
    ) -> (tokio::sync::OwnedMutexGuard<()>, Option<tokio::sync::SemaphorePermit<'_>>) {
        let mut turn =
            std::pin::pin!(async { (self.turns.lock(name).await, self.slots.acquire().await.ok()) });
        if let Ok(guards) = tokio::time::timeout(QUIET_WAIT, &mut turn).await {
            return guards;
        }

        let why = match self.slots.available_permits() {
            0 => "the node has reached its limit of parallel pulls",
            _ => "it is being pulled for another container",
        };
        self.events.normal(reference, "Pulling", format!("Waiting to pull image \"{wanted}\": {why}"));
        let guards = turn.await;
        self.events.normal(reference, "Pulling", format!("Pulling image \"{wanted}\""));
        guards
    }

    /// Returns the runtime's reference of the image, and the credential that the registry accepted.
    async fn download<'a>(
        &self,
        name: &str,
        credentials: &'a [Credential],
        sandbox: &PodSandboxConfig,
    ) -> Result<(String, Option<&'a Credential>), String> {
        let Some(private_ca) = &self.private_ca else { return self.pull(name, credentials, sandbox).await };

        private_ca.before_pull(name).await;
        match self.pull(name, credentials, sandbox).await {
            Err(failure) if private_ca.mends(name, &failure).await => {
                self.pull(name, credentials, sandbox).await
            }
            outcome => outcome,
        }
    }

    async fn pull<'a>(
        &self,
        name: &str,
        credentials: &'a [Credential],
        sandbox: &PodSandboxConfig,
    ) -> Result<(String, Option<&'a Credential>), String> {
        let pull = |cri: Cri| async move {
            first_accepted(credentials, |login| cri.pull_image(name, login, Some(sandbox.clone()))).await
        };
        let pulled = match &self.watchdog {
            Some(watchdog) => watchdog.watch(&self.cri, name, pull).await,
            None => pull(self.cri.clone()).await,
        };
        pulled.map_err(|error| error.to_string())
    }

    /// Clears a pod's pull failures.
    pub fn forget(&self, uid: &str) {
        self.failed.lock().retain(|key, _| !key.starts_with(uid));
    }
}

/// Whether the pod is static, or one of its containers has been created before.
fn must_start(pod: &Pod) -> bool {
    let source = pod.metadata.annotations.as_ref().and_then(|all| all.get("kubernetes.io/config.source"));
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    source.is_some_and(|source| source != "api")
        || lists.flatten().flatten().any(|status| !status.image_id.is_empty())
}

/// Pulls with each credential, and then with none. The error is that of the first, most specific credential: a private
/// registry's answer to strangers says nothing about the image.
async fn first_accepted<T, E, F: Future<Output = Result<T, E>>>(
    credentials: &[Credential],
    pull: impl Fn(Option<AuthConfig>) -> F,
) -> Result<(T, Option<&Credential>), E> {
    let mut first_error = None;
    for credential in credentials {
        match pull(Some(credential.login.clone())).await {
            Ok(pulled) => return Ok((pulled, Some(credential))),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    pull(None).await.map(|pulled| (pulled, None)).map_err(|error| first_error.unwrap_or(error))
}

#[cfg(test)]
mod tests;
