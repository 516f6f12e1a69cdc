//! The plugin watcher: identifies sockets in `plugins_registry` and passes each to the handler of its plugin type.

pub mod grpc;
pub mod host_view;
mod paths;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use component::inotify::Watcher;
use nix::sys::inotify::AddWatchFlags;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::grpc::{Plugin, RpcError};
pub(crate) use self::paths::PluginPaths;

const RETRY: Duration = Duration::from_secs(5);
const CHANGES: AddWatchFlags =
    AddWatchFlags::IN_CREATE.union(AddWatchFlags::IN_DELETE).union(AddWatchFlags::IN_MOVED_TO);

include!(concat!(env!("OUT_DIR"), "/plugin_registration.rs"));

pub(crate) type Refusal = Box<dyn std::error::Error + Send + Sync>;

/// Takes up the plugins of one type.
#[async_trait]
pub(crate) trait Handler: Send + Sync {
    async fn register(self: Arc<Self>, info: &PluginInfo) -> Result<(), Refusal>;
    async fn deregister(self: Arc<Self>, info: &PluginInfo);
}

/// By the type that plugins give in their [`PluginInfo`].
pub(crate) type Handlers = BTreeMap<&'static str, Arc<dyn Handler>>;

/// Why a plugin is not registered.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("plugins of type {0:?} are not supported by this kubelet")]
    UnsupportedType(String),
    /// By the handler of its type.
    #[error(transparent)]
    Refused(Refusal),
    #[error(transparent)]
    Call(#[from] RpcError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// A socket in the registry. A plugin that restarts after a crash replaces its socket faster than the directory is read
/// again, so the path alone does not tell that it must register again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Socket {
    path: PathBuf,
    inode: u64,
    /// File systems reuse inode numbers.
    modified: Option<SystemTime>,
}

/// Watches the registry directory until the kubelet stops.
pub(crate) async fn run(paths: PluginPaths, handlers: Handlers, shutdown: CancellationToken) {
    let registry = paths.root.join("plugins_registry");
    let watcher = std::fs::create_dir_all(&registry).and_then(|()| {
        std::fs::create_dir_all(paths.root.join("plugins"))?;
        let watcher = Watcher::new()?;
        watcher.add(&registry, CHANGES)?;
        Ok(watcher)
    });
    let watcher = match watcher {
        Ok(watcher) => watcher,
        Err(error) => {
            tracing::warn!(
                directory = %registry.display(),
                %error,
                "failed to watch the plugin directory; CSI and DRA drivers cannot register"
            );
            return;
        }
    };
    let add = |socket: PathBuf| {
        let (paths, handlers) = (paths.clone(), handlers.clone());
        async move { register(&paths, &handlers, &socket).await }
    };
    let remove = |info: PluginInfo| {
        let handlers = &handlers;
        async move { disconnect(handlers, &info).await }
    };
    let view = async {
        if let Err(error) = host_view::follow_drivers(&paths.root).await {
            tracing::warn!(%error, "failed to watch the directories of CSI drivers; those that mount on the host may fail");
        }
    };
    shutdown.run_until_cancelled(futures::future::join(follow(&registry, &watcher, add, remove), view)).await;
}

/// Calls `add` for sockets that appear and `remove` for those that go. Each `add` is a task of its own, so that a plugin
/// that hangs delays no other.
async fn follow<A, R>(
    registry: &Path,
    watcher: &Watcher,
    add: impl Fn(PathBuf) -> A,
    remove: impl Fn(PluginInfo) -> R,
) where
    A: Future<Output = Result<PluginInfo, Error>> + Send + 'static,
    R: Future<Output = ()>,
{
    let mut known: BTreeMap<Socket, PluginInfo> = BTreeMap::new();
    let mut failed: HashSet<PathBuf> = HashSet::new();
    let mut attempts = JoinSet::new();
    let mut running: HashMap<tokio::task::Id, Socket> = HashMap::new();
    let mut retry_at: HashMap<Socket, Instant> = HashMap::new();
    loop {
        let present = sockets(registry, watcher);
        let gone: Vec<Socket> = known.keys().filter(|socket| !present.contains(*socket)).cloned().collect();
        for info in gone.iter().filter_map(|socket| known.remove(socket)) {
            remove(info).await;
        }
        retry_at.retain(|_, at| *at > Instant::now());
        for socket in present {
            // By path: a plugin must be removed before the one that replaced its socket is added.
            let is_running = running.values().any(|other| other.path == socket.path);
            if !is_running && !known.contains_key(&socket) && !retry_at.contains_key(&socket) {
                running.insert(attempts.spawn(add(socket.path.clone())).id(), socket);
            }
        }
        let retry = retry_at.values().min().copied();
        let (id, outcome) = tokio::select! {
            Some(ended) = attempts.join_next_with_id() => ended.unwrap_or_else(|e| (e.id(), Err(e.into()))),
            () = watcher.changed() => {
                retry_at.clear();
                continue;
            }
            () = tokio::time::sleep_until(retry.unwrap_or_else(Instant::now)), if retry.is_some() => continue,
        };
        let Some(socket) = running.remove(&id) else { continue };
        match outcome {
            Ok(info) => {
                failed.remove(&socket.path);
                known.insert(socket, info);
            }
            Err(error) => {
                // A socket often appears shortly before its plugin is serving.
                if !failed.insert(socket.path.clone()) {
                    let socket = socket.path.display();
                    tracing::warn!(%socket, %error, "failed to register a kubelet plugin");
                }
                retry_at.insert(socket, Instant::now() + RETRY);
            }
        }
    }
}

/// The sockets in and below the registry. Each directory is watched before it is read, so that no socket is missed.
fn sockets(registry: &Path, watcher: &Watcher) -> HashSet<Socket> {
    let mut found = HashSet::new();
    let mut directories = vec![registry.to_owned()];
    while let Some(directory) = directories.pop() {
        if let Err(error) = watcher.add(&directory, CHANGES) {
            tracing::warn!(%error, directory = %directory.display(), "failed to watch a plugin directory; CSI and DRA drivers in it may not be registered");
        }
        for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            if file.file_type().is_socket() {
                found.insert(Socket {
                    path: entry.path(),
                    inode: file.ino(),
                    modified: file.modified().ok(),
                });
            } else if file.is_dir() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
                directories.push(entry.path());
            }
        }
    }
    found
}

/// Gets a plugin's info, registers it, and notifies it of the result.
async fn register(paths: &PluginPaths, handlers: &Handlers, socket: &Path) -> Result<PluginInfo, Error> {
    let registrar = Plugin::new(socket);
    let info = get_info(paths, &registrar, socket).await?;
    let outcome = connect(handlers, &info).await;
    let status = RegistrationStatus {
        plugin_registered: outcome.is_ok(),
        error: outcome.as_ref().err().map(ToString::to_string).unwrap_or_default(),
    };
    let path = "/pluginregistration.Registration/NotifyRegistrationStatus";
    if let Err(error) = registrar.call::<_, Empty>(path, status).await {
        // The retry connects again.
        if outcome.is_ok() {
            disconnect(handlers, &info).await;
        }
        return Err(error.into());
    }
    outcome.map(|()| info)
}

/// The endpoint is optional: a plugin that names none serves at its registration socket.
async fn get_info(paths: &PluginPaths, registrar: &Plugin, socket: &Path) -> Result<PluginInfo, Error> {
    let mut info: PluginInfo = registrar.call("/pluginregistration.Registration/GetInfo", Empty {}).await?;
    // A plugin that runs on the host has created its endpoint there.
    host_view::update(&paths.root, host_view::Scope::Node);
    if info.endpoint.is_empty() {
        info.endpoint = paths.as_seen(None, socket);
    }
    Ok(info)
}

async fn connect(handlers: &Handlers, info: &PluginInfo) -> Result<(), Error> {
    let handler =
        handlers.get(info.r#type.as_str()).ok_or_else(|| Error::UnsupportedType(info.r#type.clone()))?;
    handler.clone().register(info).await.map_err(Error::Refused)
}

async fn disconnect(handlers: &Handlers, info: &PluginInfo) {
    if let Some(handler) = handlers.get(info.r#type.as_str()) {
        handler.clone().deregister(info).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::grpc;
    use super::*;

    #[tokio::test]
    async fn a_replaced_socket_is_a_new_plugin() {
        let watcher = Watcher::new().unwrap();
        let registry = tempfile::tempdir().unwrap();
        let [path, next] = ["reg.sock", "next.sock"].map(|name| registry.path().join(name));
        let _old = UnixListener::bind(&path).unwrap();
        let before = sockets(registry.path(), &watcher);
        assert_eq!(sockets(registry.path(), &watcher), before);
        let _new = UnixListener::bind(&next).unwrap();
        std::fs::rename(&next, &path).unwrap();
        let after = sockets(registry.path(), &watcher);
        assert_eq!(after.len(), 1);
        assert!(after.is_disjoint(&before));
    }

    #[tokio::test]
    async fn a_plugin_without_an_endpoint_serves_at_its_registration_socket() {
        let root = tempfile::tempdir().unwrap();
        let paths = PluginPaths { root: root.path().into() };
        let socket = root.path().join("plugins_registry/reg.sock");
        for (endpoint, want) in [("", socket.as_path()), ("/run/own.sock", Path::new("/run/own.sock"))] {
            let answer = move |request| {
                let info = PluginInfo { endpoint: endpoint.into(), ..PluginInfo::default() };
                grpc::unary(request, move |_: Empty| async move { Ok(info) })
            };
            let server = grpc::serve(grpc::listen(&socket).unwrap(), CancellationToken::new(), answer);
            let registrar = Plugin::new(&socket);
            let info = tokio::select! {
                () = server => unreachable!("nothing stops the server"),
                info = get_info(&paths, &registrar, &socket) => info.unwrap(),
            };
            assert_eq!(paths.host_path(Path::new(&info.endpoint)), want);
        }
    }

    #[tokio::test]
    async fn plugins_come_and_go_in_subdirectories_while_another_hangs() {
        let registry = tempfile::tempdir().unwrap();
        let [hung, nested] = ["hung.sock", "a/b/reg.sock"].map(|name| registry.path().join(name));
        let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
        let add = |socket: PathBuf| {
            let name = socket.file_name().unwrap().to_str().unwrap().to_owned();
            sender.send(format!("add {name}")).unwrap();
            async move {
                if name == "hung.sock" {
                    std::future::pending::<()>().await;
                }
                Ok(PluginInfo { name, ..PluginInfo::default() })
            }
        };
        let remove = |info: PluginInfo| {
            sender.send(format!("remove {}", info.name)).unwrap();
            std::future::ready(())
        };
        let plugins = async {
            let _hung = UnixListener::bind(&hung).unwrap();
            assert_eq!(calls.recv().await.unwrap(), "add hung.sock");
            std::fs::create_dir_all(nested.parent().unwrap()).unwrap();
            let _nested = UnixListener::bind(&nested).unwrap();
            assert_eq!(calls.recv().await.unwrap(), "add reg.sock");
            std::fs::remove_file(&nested).unwrap();
            assert_eq!(calls.recv().await.unwrap(), "remove reg.sock");
            let _again = UnixListener::bind(&nested).unwrap();
            assert_eq!(calls.recv().await.unwrap(), "add reg.sock");
        };
        let watcher = Watcher::new().unwrap();
        tokio::select! {
            () = follow(registry.path(), &watcher, add, remove) => unreachable!("it follows for ever"),
            () = plugins => {}
        }
    }
}
