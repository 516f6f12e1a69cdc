//! `/volumeCopies`: upgrades a connection to the protocol of the crate `volume-copy`, for backups, restores and moves.

mod hooks;
mod mounts;

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::mounts::{is_same_file, remove_tree};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use image_name::ImageName;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use volume_copy::aside::update_copy;
use volume_copy::{HookOutcome, Images, PROTOCOL, Reserve};

use self::mounts::LentMount;
use super::{Answer, Dependencies, failed, full, refuse};
use crate::host::files::blocking;
use crate::model::pods::PodHandle;
use crate::model::thresholds::Signal;
use crate::volumes::claims::is_holder;
use crate::volumes::{local_path, project_quota};

/// Copies leave this share of a disk free beyond the eviction threshold, for what pods write meanwhile.
const MARGIN_PERCENT: u64 = 2;
const RELAY_BUFFER_BYTES: usize = 256 << 10;
/// How soon a node with copies from before updates notices that their disk is nearly full.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(1);
/// The same for a node that had none. No copy is erased in its first day.
const IDLE_EXPIRY_INTERVAL: Duration = Duration::from_hours(6);

/// Thaws the pods, and deletes the copies, that a killed kubelet has left.
pub fn clean_up(deps: &Dependencies) {
    for trash in deps.volumes.volume_roots.all() {
        clean_up_in(trash.volumes_dir());
    }
}

fn clean_up_in(root: &Path) {
    let left = crate::host::bounded::call_once(root, |root| Ok(volume_copy::clean_up(root)));
    let left =
        left.inspect_err(|error| tracing::warn!(%error, "failed to look for unfinished copies of volumes"));
    for directory in left.unwrap_or_default() {
        std::thread::spawn(move || {
            if let Err(error) = remove_tree(&directory) {
                tracing::warn!(
                    directory = %directory.display(),
                    %error,
                    "failed to delete an unfinished copy of a volume"
                );
            }
        });
    }
}

/// Erases the copies from before updates that are no longer kept, until the kubelet stops.
pub async fn expire_update_copies(deps: Arc<Dependencies>) {
    let expire = async {
        loop {
            let node = ThisNode::new(deps.clone());
            let delay = match blocking(move || update_copy::clean_up(&node)).await {
                Ok(true) => EXPIRY_INTERVAL,
                Ok(false) => IDLE_EXPIRY_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "failed to erase expired copies from before updates; will retry");
                    EXPIRY_INTERVAL
                }
            };
            tokio::time::sleep(delay).await;
        }
    };
    deps.tasks.shutdown.run_until_cancelled(expire).await;
}

pub fn serve(deps: &Arc<Dependencies>, request: Request<Incoming>) -> Answer {
    if request.headers().get(header::UPGRADE).is_none_or(|protocol| protocol != PROTOCOL) {
        return Err(refuse(StatusCode::BAD_REQUEST, format!("this path needs an upgrade to {PROTOCOL}")));
    }
    let (blocking, relayed) = UnixStream::pair().map_err(failed)?;
    relayed.set_nonblocking(true).map_err(failed)?;
    let mut relayed = tokio::net::UnixStream::from_std(relayed).map_err(failed)?;

    // The copying ends soon after the relay does, and so with the kubelet.
    deps.tasks.spawn(deps.tasks.shutdown.clone().run_until_cancelled_owned(async move {
        let mut client = TokioIo::new(hyper::upgrade::on(request).await.map_err(io::Error::other)?);
        tokio::io::copy_bidirectional_with_sizes(
            &mut client,
            &mut relayed,
            RELAY_BUFFER_BYTES,
            RELAY_BUFFER_BYTES,
        )
        .await
    }));
    let node = ThisNode::new(deps.clone());
    deps.tasks.spawn(erased::spawn_blocking(move || {
        if let Err(error) = volume_copy::serve(blocking, &node) {
            tracing::warn!(%error, directory = %node.deps.config.local_volumes_dir.display(), "failed to copy volumes or images to or from this node; see the output of the backup, restore or volume move");
        }
    }));

    let mut response = Response::new(full(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    Ok(response)
}

struct ThisNode {
    deps: Arc<Dependencies>,
    runtime: Handle,
    /// The mounts that this connection uses.
    lent: Mutex<Vec<LentMount>>,
}

impl ThisNode {
    fn new(deps: Arc<Dependencies>) -> ThisNode {
        ThisNode { deps, runtime: Handle::current(), lent: Mutex::default() }
    }
}

impl volume_copy::Node for ThisNode {
    fn root(&self) -> &Path {
        &self.deps.config.local_volumes_dir
    }

    fn locate(&self, path: &Path) -> io::Result<PathBuf> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let usual = self.place(&name)?;
        // Outside the present directory of volumes, only what is named like a provisioned volume may be read.
        if !name.starts_with("pvc-") {
            return Ok(usual);
        }
        match self
            .runtime
            .block_on(local_path::locate(&self.deps.volumes.volume_roots, &path.to_string_lossy()))
        {
            Err(local_path::Error::Missing(_) | local_path::Error::InTrash(_)) => Ok(usual),
            located => located.map_err(io::Error::other),
        }
    }

    fn place(&self, name: &str) -> io::Result<PathBuf> {
        // The volume of a class with its own directory is named by its whole path.
        let Some((root, name)) = name.rsplit_once('/') else {
            return local_path::directory(self.deps.volumes.volume_roots.default_dir(), name);
        };
        let path = local_path::directory(Path::new(root), name)?;
        self.deps.volumes.volume_roots.admit(Path::new(root), name)?;
        Ok(path)
    }

    fn mount_of(&self, volume: &str) -> io::Result<Option<PathBuf>> {
        let mount = self.runtime.block_on(LentMount::find(&self.deps, volume))?;
        self.lent.lock().extend(mount.clone());
        Ok(mount.map(|mount| mount.path))
    }

    fn run_worker(&self, server: UnixStream, kubelet: UnixStream) -> io::Result<()> {
        volume_copy::worker::run(server, kubelet, &|| {
            let lent = self.lent.lock().clone();
            lent.iter().try_for_each(|mount| self.runtime.block_on(mount.check()))
        })
    }

    fn mounted_paths(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for pod in self.deps.pods.list() {
            paths.extend(local_paths(&pod));
            let named = pod.decode().and_then(|pod| pod.spec?.volumes).unwrap_or_default();
            paths.extend(named.into_iter().filter_map(|volume| Some(PathBuf::from(volume.host_path?.path))));
        }
        paths
    }

    fn host_path_records(&self) -> PathBuf {
        self.deps.config.admitted_paths_dir.clone()
    }

    fn awaited_path_records(&self) -> PathBuf {
        self.deps.config.awaited_paths_dir.clone()
    }

    fn retry_waiting_pods(&self) {
        let pods = self.deps.pods.list();
        pods.iter().filter(|pod| pod.observed().current().is_none()).for_each(|pod| pod.objects_changed());
    }

    fn find_holder(&self, name: &str) -> io::Result<Option<PathBuf>> {
        let roots = &self.deps.volumes.volume_roots;
        if let Some(trash) = roots.holding(name)? {
            return Ok(Some(trash.volumes_dir().to_owned()));
        }

        for trash in roots.all() {
            if let Some(entry) = trash.entries()?.iter().rfind(|entry| entry.name == name) {
                return Ok(Some(entry.slot().to_owned()));
            }
        }
        Ok(None)
    }

    fn take_from_trash(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.deps.volumes.volume_roots.restore(name)?;
        let holder = path.as_deref().and_then(Path::parent).map(Path::to_owned);
        holder.ok_or_else(|| io::Error::other(format!("{name} is no longer in the trash")))
    }

    fn limit(&self, directory: &Path, capacity: u64) {
        if capacity > 0
            && let Err(error) = project_quota::limit(directory, capacity)
        {
            tracing::warn!(
                directory = %directory.display(),
                %error,
                "a copied volume's size is not limited: setting its project quota failed"
            );
        }
    }

    fn reserve(&self, bytes: u64, inodes: u64) -> Reserve {
        let config = &self.deps.config;
        let thresholds = config.eviction.thresholds(&config.eviction_hard).unwrap_or_default();
        let reserve = |signals: [Signal; 2], total: u64| {
            let relevant = thresholds.iter().filter(|threshold| signals.contains(&threshold.signal));
            relevant.map(|threshold| threshold.value.of(total)).max().unwrap_or(0)
                + total / 100 * MARGIN_PERCENT
        };
        Reserve {
            bytes: reserve([Signal::NodeFs, Signal::ImageFs], bytes),
            inodes: reserve([Signal::NodeFsInodes, Signal::ImageFsInodes], inodes),
        }
    }

    fn images(&self) -> io::Result<Images> {
        let cri = &self.deps.cri;
        let runtime = self.runtime.block_on(cri.version()).map_err(io::Error::other)?.runtime_name;

        let mut images = Images::default();
        for image in self.runtime.block_on(cri.list_images()).map_err(io::Error::other)? {
            for name in image.repo_tags {
                // A pull also records the image under its digest.
                let repository = ImageName::new(&name).repository();
                let was_pulled =
                    image.repo_digests.iter().any(|digest| ImageName::new(digest).repository() == repository);
                let is_built_in =
                    matches!(repository, "isopod.local/pause" | pod_options::INIT_IMAGE_REPOSITORY);
                if was_pulled || runtime != "containerd" || is_built_in {
                    images.others.push(name);
                } else {
                    images.ids.insert(name.clone(), image.id.clone());
                    images.imported.push(name);
                }
            }
        }
        images.imported.sort();
        Ok(images)
    }

    fn sync_images(&self) -> io::Result<()> {
        self.runtime.block_on(cri::ctr::sync_imports(self.deps.cri.socket()))
    }

    fn ctr(&self) -> std::process::Command {
        cri::ctr::command(self.deps.cri.socket())
    }

    fn users(&self, directories: &[PathBuf]) -> Box<dyn volume_copy::Users + '_> {
        let lent = self.lent.lock();
        let local = directories.iter().filter(|path| lent.iter().all(|mount| mount.path != **path));
        Box::new(Users {
            node: self,
            directories: local.cloned().collect(),
            volumes: lent.iter().map(|mount| mount.volume.clone()).collect(),
            hooked: Vec::new(),
            frozen: Vec::new(),
        })
    }
}

/// Where a pod's local volumes and host paths are. Looking at a network volume would hang while its server is down.
fn local_paths(pod: &PodHandle) -> Vec<PathBuf> {
    let volumes = pod.volumes();
    let local = volumes
        .values()
        .filter(|volume| ["local-volume", "host-path"].iter().any(|kind| volume.plugin.ends_with(kind)));
    local.map(|volume| volume.path.clone()).collect()
}

struct Users<'a> {
    node: &'a ThisNode,
    directories: Vec<PathBuf>,
    /// The lent volumes are compared by name, because looking at them could hang.
    volumes: Vec<String>,
    /// The pods that are owed their post hooks.
    hooked: Vec<Arc<PodHandle>>,
    frozen: Vec<Arc<PodHandle>>,
}

impl Users<'_> {
    fn pods(&self) -> Vec<Arc<PodHandle>> {
        let is_copied = |path: &Path| self.directories.iter().any(|directory| is_same_file(directory, path));
        let uses_lent = |pod: &PodHandle| {
            self.volumes.iter().any(|volume| mounts::path_in(pod, volume).is_some())
                && !pod.decode().is_some_and(|pod| is_holder(&pod))
        };

        let mut pods = self.node.deps.pods.list();
        pods.retain(|pod| {
            pod.observed().current().is_some()
                && (uses_lent(pod) || local_paths(pod).iter().any(|path| path.ancestors().any(is_copied)))
        });
        pods
    }

    fn run_hooks(&self, phase: hooks::Phase) -> HookOutcome {
        self.node.runtime.block_on(hooks::run(&self.node.deps.cri, &self.hooked, phase))
    }
}

impl volume_copy::Users for Users<'_> {
    fn cgroups(&self) -> Vec<PathBuf> {
        // Without a freezer, the empty path makes the freeze fail, which marks the copy.
        let cgroup = |pod: &PodHandle| self.node.deps.cgroups.pod_dir("freezer", &pod.decode()?);
        self.pods().iter().map(|pod| cgroup(pod).unwrap_or_default()).collect()
    }

    fn has_hooks(&self) -> bool {
        self.pods().iter().filter_map(|pod| pod.decode()).any(|pod| hooks::has_any(&pod))
    }

    fn run_pre_hooks(&mut self) -> HookOutcome {
        self.hooked = self.pods();
        self.run_hooks(hooks::Phase::Pre)
    }

    fn run_post_hooks(&mut self) -> HookOutcome {
        self.run_hooks(hooks::Phase::Post)
    }

    fn set_frozen(&mut self, frozen: bool) {
        if frozen {
            self.frozen = self.pods();
        }
        for pod in &self.frozen {
            pod.freezes_and_thaws.fetch_add(1, Ordering::SeqCst);
        }
    }
}
