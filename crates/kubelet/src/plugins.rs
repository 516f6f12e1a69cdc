//! The plugin watcher: identifies sockets in `plugins_registry` and passes each to the handler of its plugin type.

use std::collections::{BTreeMap, HashSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nix::sys::inotify::AddWatchFlags;

use crate::grpc::Plugin;
use crate::inotify::Watcher;
use crate::kubelet::Kubelet;
use crate::{csi, devices, dra};

const RETRY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, ::prost::Message)]
pub struct Empty {}

#[derive(Clone, PartialEq, ::prost::Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub r#type: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, ::prost::Message)]
pub struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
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
pub async fn run(kubelet: Arc<Kubelet>) {
    let registry = kubelet.config.root_dir.join("plugins_registry");
    let watcher = std::fs::create_dir_all(&registry).and_then(|()| {
        std::fs::create_dir_all(kubelet.config.root_dir.join("plugins"))?;
        let watcher = Watcher::new()?;
        let flags = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVED_TO;
        watcher.add(&registry, flags)?;
        Ok(watcher)
    });
    let watcher = match watcher {
        Ok(watcher) => watcher,
        Err(error) => {
            tracing::warn!(%error, "plugins cannot register");
            return;
        }
    };
    let mut known: BTreeMap<Socket, PluginInfo> = BTreeMap::new();
    let mut failed: HashSet<PathBuf> = HashSet::new();
    loop {
        let present = sockets(&registry);
        let gone: Vec<Socket> = known.keys().filter(|socket| !present.contains(*socket)).cloned().collect();
        for info in gone.iter().filter_map(|socket| known.remove(socket)) {
            disconnect(&kubelet, &info).await;
        }
        let mut again = false;
        for socket in present.iter().filter(|s| !known.contains_key(*s)).cloned().collect::<Vec<_>>() {
            match register(&kubelet, &socket.path).await {
                Ok(info) => {
                    failed.remove(&socket.path);
                    known.insert(socket, info);
                }
                Err(error) => {
                    // A socket often appears shortly before its plugin is serving.
                    again = true;
                    if !failed.insert(socket.path.clone()) {
                        let socket = socket.path.display();
                        tracing::warn!(%socket, error, "a plugin could not be registered");
                    }
                }
            }
        }
        tokio::select! {
            () = kubelet.shutdown.cancelled() => return,
            () = watcher.changed() => {}
            () = tokio::time::sleep(RETRY), if again => {}
        }
    }
}

fn sockets(registry: &Path) -> HashSet<Socket> {
    let entries = std::fs::read_dir(registry).into_iter().flatten().flatten();
    let socket = |entry: std::fs::DirEntry| {
        let file = entry.metadata().ok().filter(|file| file.file_type().is_socket())?;
        Some(Socket { path: entry.path(), inode: file.ino(), modified: file.modified().ok() })
    };
    entries.filter_map(socket).collect()
}

/// Gets a plugin's info, registers it, and notifies it of the result.
async fn register(kubelet: &Arc<Kubelet>, socket: &Path) -> Result<PluginInfo, String> {
    let registrar = Plugin::new(socket);
    let info = get_info(&kubelet.csi, &registrar, socket).await?;
    let outcome = connect(kubelet, &info).await;
    let status = RegistrationStatus {
        plugin_registered: outcome.is_ok(),
        error: outcome.clone().err().unwrap_or_default(),
    };
    let path = "/pluginregistration.Registration/NotifyRegistrationStatus";
    registrar.call::<_, Empty>(path, status).await?;
    outcome.map(|()| info)
}

/// The endpoint is optional: a plugin that names none serves at its registration socket.
async fn get_info(csi: &csi::Csi, registrar: &Plugin, socket: &Path) -> Result<PluginInfo, String> {
    let mut info: PluginInfo = registrar.call("/pluginregistration.Registration/GetInfo", Empty {}).await?;
    if info.endpoint.is_empty() {
        info.endpoint = csi.as_seen(socket);
    }
    Ok(info)
}

async fn connect(kubelet: &Arc<Kubelet>, info: &PluginInfo) -> Result<(), String> {
    match info.r#type.as_str() {
        "CSIPlugin" => csi::registration::connect(kubelet, info).await,
        "DevicePlugin" => {
            let version = devices::api::VERSION;
            if !info.supported_versions.iter().any(|v| v == version) {
                let versions = info.supported_versions.join(" ");
                return Err(format!(
                    "manager version, {version}, is not among plugin supported versions [{versions}]"
                ));
            }
            let socket = kubelet.csi.host_path(Path::new(&info.endpoint));
            devices::registration::connect(kubelet, &info.name, &socket).await
        }
        "DRAPlugin" => dra::registration::connect(kubelet, info).await,
        other => Err(format!("plugins of type {other:?} are not supported by this kubelet")),
    }
}

async fn disconnect(kubelet: &Arc<Kubelet>, info: &PluginInfo) {
    match info.r#type.as_str() {
        "DevicePlugin" => devices::registration::disconnect(kubelet, &info.name),
        "DRAPlugin" => dra::registration::disconnect(kubelet, info),
        _ => csi::registration::disconnect(kubelet, &info.name).await,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::grpc;

    #[test]
    fn a_replaced_socket_is_a_new_plugin() {
        let registry = tempfile::tempdir().unwrap();
        let [path, next] = ["reg.sock", "next.sock"].map(|name| registry.path().join(name));
        let _old = UnixListener::bind(&path).unwrap();
        let before = sockets(registry.path());
        assert_eq!(sockets(registry.path()), before);
        let _new = UnixListener::bind(&next).unwrap();
        std::fs::rename(&next, &path).unwrap();
        let after = sockets(registry.path());
        assert_eq!(after.len(), 1);
        assert!(after.is_disjoint(&before));
    }

    #[tokio::test]
    async fn a_plugin_without_an_endpoint_serves_at_its_registration_socket() {
        let root = tempfile::tempdir().unwrap();
        let csi = csi::Csi::new(root.path());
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
                info = get_info(&csi, &registrar, &socket) => info.unwrap(),
            };
            assert_eq!(csi.host_path(Path::new(&info.endpoint)), want);
        }
    }
}
