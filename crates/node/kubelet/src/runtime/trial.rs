//! Shows whether a runtime handler works: it starts a pod with one confined container, kills it and reports its exit. The
//! pod has the host's network, as no network plugin may be ready yet. Each call has as much time as for any other pod.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cri::api::*;
use cri::{Cri, CriError};

/// Marks the sandboxes of trials. They lack the label with a pod's UID, so the kubelet leaves them alone.
const LABEL: &str = "isopod.io/trial";
/// The label's value here. It is constant, so that the next trial removes what an interrupted one has left.
const PURPOSE: &str = "runtime";
/// A sandbox this old was left by a trial that was interrupted.
const ABANDONED_AFTER: jiff::SignedDuration = jiff::SignedDuration::from_mins(5);
/// The node is not ready meanwhile, and the registry may be out of reach.
const PULL_TIMEOUT: Duration = Duration::from_secs(20);
const MEMORY_LIMIT: i64 = 64 << 20;
/// The exit code after SIGKILL.
const KILLED: i32 = 137;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}", .0.to_string().trim().replace('\n', " "))]
    Runtime(#[from] CriError),
    #[error("its container ended with code {0} instead of {KILLED}")]
    ExitCode(i32),
    #[error("containerd started {0} instead")]
    OtherShim(String),
}

impl Error {
    /// Whether the machine's load or a restart of containerd may be the cause.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Runtime(CriError::Timeout(_) | CriError::Unavailable(_)) => true,
            // One of containerd's own timeouts.
            Error::Runtime(CriError::Failed(message)) => message.contains("deadline exceeded"),
            _ => false,
        }
    }
}

/// What to try.
pub struct Pod<'a> {
    pub handler: &'a str,
    /// The shim that the handler is meant to have, unless it is containerd's.
    pub shim: Option<&'a Path>,
    pub image: &'a str,
    pub cgroup_parent: &'a str,
}

/// Pulls a sandbox image that is not built in.
pub async fn ensure_image(cri: &Cri, image: &str) -> Result<(), Error> {
    let appears = async {
        // CRI learns of an imported image a moment after the import.
        while cri.image_status(image).await?.is_none() {
            if image.starts_with("isopod.local/") {
                tokio::time::sleep(Duration::from_millis(10)).await;
            } else {
                return cri.pull_image(image, None, None).await.map(drop);
            }
        }
        Ok(())
    };
    let outcome = tokio::time::timeout(PULL_TIMEOUT, appears).await;
    Ok(outcome.map_err(|_| CriError::Timeout(format!("waiting for the sandbox image {image}")))??)
}

/// Runs the sandbox image as an ordinary container too: a shim may start sandboxes without the OCI runtime.
pub async fn run(cri: &Cri, pod: Pod<'_>) -> Result<(), Error> {
    let handler = pod.handler;
    let outcome = run_pod(cri, pod).await;
    // What an earlier candidate cannot remove says nothing about this one.
    if let Err(error) = remove_sandboxes(cri, PURPOSE).await {
        tracing::warn!(runtime_handler = handler, %error, "failed to remove the trial pod that tested the container runtime");
    }
    outcome
}

async fn run_pod(cri: &Cri, pod: Pod<'_>) -> Result<(), Error> {
    let mut config = sandbox_config(PURPOSE, pod.cgroup_parent);
    config.hostname.clear();
    config.linux.get_or_insert_default().security_context = Some(LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces()),
        seccomp: Some(default_seccomp()),
        ..Default::default()
    });
    let sandbox = cri.run_sandbox(config.clone(), pod.handler.to_owned()).await?;
    if let (Some(wanted), Some(started)) = (pod.shim, shim_of(cri, &sandbox))
        && wanted != Path::new(&started)
    {
        return Err(Error::OtherShim(started));
    }

    let container = cri.create_container(&sandbox, container_config(pod.image), config).await?;
    cri.start_container(&container).await?;
    cri.stop_container(&container, 0).await?;
    match cri.container_status(&container).await?.exit_code {
        KILLED => Ok(cri.stop_sandbox(&sandbox).await?),
        code => Err(Error::ExitCode(code)),
    }
}

/// The program that the managed containerd has recorded in a sandbox's bundle.
fn shim_of(cri: &Cri, sandbox: &str) -> Option<String> {
    let bundles = cri.socket().with_file_name("state/io.containerd.runtime.v2.task/k8s.io");
    std::fs::read_to_string(bundles.join(sandbox).join("shim-binary-path")).ok()
}

/// A sandbox without a pod in the API, which [`remove_sandboxes`] finds by its `mark`.
pub fn sandbox_config(mark: &str, cgroup_parent: &str) -> PodSandboxConfig {
    let name = "isopod-trial".to_owned();
    let uid = format!("{:032x}", rand::random::<u128>());
    PodSandboxConfig {
        hostname: name.clone(),
        labels: BTreeMap::from([(LABEL.to_owned(), mark.to_owned())]),
        metadata: Some(PodSandboxMetadata { name, uid, namespace: "kube-system".into(), attempt: 0 }),
        linux: Some(LinuxPodSandboxConfig { cgroup_parent: cgroup_parent.to_owned(), ..Default::default() }),
        ..PodSandboxConfig::default()
    }
}

fn container_config(image: &str) -> ContainerConfig {
    let resources = LinuxContainerResources { memory_limit_in_bytes: MEMORY_LIMIT, ..Default::default() };
    let security = LinuxContainerSecurityContext {
        namespace_options: Some(namespaces()),
        seccomp: Some(default_seccomp()),
        readonly_rootfs: true,
        no_new_privs: true,
        ..Default::default()
    };
    ContainerConfig {
        metadata: Some(ContainerMetadata { name: "trial".into(), attempt: 0 }),
        image: Some(ImageSpec { image: image.to_owned(), ..Default::default() }),
        linux: Some(LinuxContainerConfig { resources: Some(resources), security_context: Some(security) }),
        ..Default::default()
    }
}

fn namespaces() -> NamespaceOption {
    NamespaceOption {
        network: NamespaceMode::Node.into(),
        pid: NamespaceMode::Container.into(),
        ..Default::default()
    }
}

fn default_seccomp() -> SecurityProfile {
    SecurityProfile { profile_type: ProfileType::RuntimeDefault.into(), ..Default::default() }
}

/// Removes the sandboxes with this `mark`, which a failed start may have left too, and those of abandoned trials.
pub async fn remove_sandboxes(cri: &Cri, mark: &str) -> cri::Result<()> {
    let mut outcome = Ok(());
    for sandbox in cri.list_sandboxes(None).await? {
        let age =
            jiff::Timestamp::now().duration_since(crate::model::observed::timestamp(sandbox.created_at));
        if sandbox.labels.get(LABEL).is_some_and(|value| value == mark || age.abs() > ABANDONED_AFTER) {
            outcome = outcome.and(cri.stop_sandbox(&sandbox.id).await);
            outcome = outcome.and(cri.remove_sandbox(&sandbox.id).await);
        }
    }
    outcome
}
