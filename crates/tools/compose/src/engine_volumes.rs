//! Finds the volumes that Docker and Podman have on this machine, and what keeps each from being copied.
//!
//! An engine that answers is asked. The directory of any other engine is searched, so that a stopped Docker's volumes
//! are not overlooked.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use api::value::Read;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use crate::engine::Engine;
use crate::sudo;

const PROJECT_LABEL: &str = "com.docker.compose.project";

/// The directories in which root's engines keep their data by default. Each has a directory `volumes`.
pub const DATA_DIRECTORIES: [(Engine, &str); 3] = [
    (Engine::DOCKER, "/var/lib/docker"),
    (Engine::DOCKER, "/var/snap/docker/common/var-lib-docker"),
    (Engine::PODMAN, "/var/lib/containers/storage"),
];
/// The same for rootless engines, below a user's home.
const HOME_DIRECTORIES: [(Engine, &str); 2] =
    [(Engine::DOCKER, ".local/share/docker"), (Engine::PODMAN, ".local/share/containers/storage")];

/// A volume to look for.
pub enum Wanted<'a> {
    Named(&'a str),
    /// The volumes that the containers of a project's service have at `target`.
    Anonymous {
        project: &'a str,
        service: &'a str,
        target: &'a str,
    },
}

/// A volume of Docker's or Podman's.
#[derive(Clone, Debug)]
pub struct EngineVolume {
    pub engine: Engine,
    pub name: String,
    pub directory: PathBuf,
    /// The replica whose anonymous volume it is, from 0. It is 0 for a named volume.
    pub replica: u32,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    Idle,
    InUse,
    /// Its engine does not answer, so a container may use it.
    Unanswered,
    /// Its files have other owners on the machine than in a container.
    Rootless,
    /// A plugin or a mounted device has its files.
    NoDirectory,
    /// It is not on the project's node.
    Elsewhere,
}

impl std::fmt::Display for EngineVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}'s volume {}", self.engine, self.name)
    }
}

impl EngineVolume {
    pub fn is_in_use(&self) -> Result<bool> {
        Ok(!self.engine.output(&["ps", "--quiet", "--filter", &format!("volume={}", self.name)])?.is_empty())
    }

    /// Whether a file that this user can see has changed after `time`.
    pub fn has_changed_since(&self, time: Timestamp) -> bool {
        let mut unvisited = vec![self.directory.clone()];
        while let Some(path) = unvisited.pop() {
            let Ok(metadata) = path.symlink_metadata() else { continue };
            if Timestamp::new(metadata.ctime(), metadata.ctime_nsec() as i32).is_ok_and(|at| at > time) {
                return true;
            }
            if metadata.is_dir() {
                unvisited.extend(path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        false
    }
}

/// Where the volumes of one engine can be looked up.
enum Store {
    /// An engine that answers, with the names of its volumes.
    Answering { engine: Engine, volumes: Vec<String> },
    /// The data directory of an engine that does not answer, or that belongs to another user.
    Directory { engine: Engine, path: PathBuf },
    /// An engine that runs, but neither answers nor has its data in a known place.
    Hidden { reason: String },
}

/// What a search has found.
#[derive(Default)]
pub struct Search {
    /// For each engine that has the volume: that volume, or the volumes of the replicas in their order.
    pub found: Vec<Vec<EngineVolume>>,
    /// Why an engine, which may have the volume, could not be searched.
    pub failure: Option<anyhow::Error>,
}

/// The engines on this machine.
pub struct Engines(Vec<Store>);

impl Engines {
    pub fn survey() -> Engines {
        let mut stores = Vec::new();
        for engine in Engine::ALL {
            let error = match engine.output(&["volume", "ls", "--quiet"]) {
                Ok(names) => {
                    stores
                        .push(Store::Answering { engine, volumes: names.lines().map(Into::into).collect() });
                    continue;
                }
                Err(error) => error,
            };

            let own = directories_of(engine);
            if own.is_empty() && engine.seems_to_run(&error) {
                stores.push(Store::Hidden { reason: format!("{error:#}") });
            }
            stores.extend(own.into_iter().map(|path| Store::Directory { engine, path }));
        }

        if let Some(home) = sudo::caller().map(|caller| caller.dir).or_else(std::env::home_dir) {
            for (engine, path) in HOME_DIRECTORIES {
                let path = home.join(path);
                stores.extend(path.exists().then_some(Store::Directory { engine, path }));
            }
        }
        Engines(stores)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn search(&self, wanted: &Wanted<'_>) -> Search {
        let mut search = Search::default();
        for store in &self.0 {
            match store.find(wanted) {
                Ok(volumes) => {
                    // The command `docker` may be Podman's.
                    let mut known = search.found.iter().flatten();
                    let first = volumes.first().map(|volume| &volume.directory);
                    if first.is_some_and(|first| known.all(|other| other.directory != *first)) {
                        search.found.push(volumes);
                    }
                }
                Err(error) => search.failure = Some(error),
            }
        }
        search
    }
}

/// The data directories that root's `engine` has on this machine, also if this user cannot enter them.
fn directories_of(engine: Engine) -> Vec<PathBuf> {
    let defaults = DATA_DIRECTORIES.iter().filter(|(owner, _)| *owner == engine);
    let mut paths: Vec<PathBuf> = defaults.map(|(_, path)| path.into()).collect();
    if engine == Engine::DOCKER
        && let Ok(bytes) = std::fs::read("/etc/docker/daemon.json")
        && let Ok(settings) = serde_json::from_slice::<Value>(&bytes)
        && let Some(path) = settings["data-root"].as_str()
    {
        paths = vec![path.into()];
    }

    paths.retain(|path| path.try_exists().unwrap_or(true));
    paths
}

impl Store {
    fn find(&self, wanted: &Wanted<'_>) -> Result<Vec<EngineVolume>> {
        let names = match *wanted {
            Wanted::Named(name) => BTreeMap::from([(0, name.to_owned())]),
            Wanted::Anonymous { project, service, target } => {
                let containers = self.containers(project)?;
                containers.iter().filter_map(|container| container.volume(project, service, target)).collect()
            }
        };

        let mut volumes = Vec::new();
        for (replica, name) in names {
            volumes.extend(self.volume(name)?.map(|volume| EngineVolume { replica, ..volume }));
        }
        Ok(volumes)
    }

    /// The containers of `project`, running or not, and perhaps others.
    fn containers(&self, project: &str) -> Result<Vec<Container>> {
        match self {
            Store::Answering { volumes, .. } if volumes.is_empty() => Ok(Vec::new()),
            Store::Answering { engine, .. } => {
                let filter = format!("label={PROJECT_LABEL}={project}");
                let ids = engine.output(&["ps", "--all", "--quiet", "--filter", &filter])?;
                if ids.is_empty() {
                    return Ok(Vec::new());
                }

                let arguments: Vec<&str> = ["inspect"].into_iter().chain(ids.lines()).collect();
                serde_json::from_str(&engine.output(&arguments)?).context("read the project's containers")
            }
            Store::Directory { path, .. } => {
                let path = path.join("containers");
                let entries = match path.read_dir() {
                    Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                    entries => entries.with_context(|| format!("read {}", path.display()))?,
                };
                let files = entries.flatten().map(|entry| std::fs::read(entry.path().join("config.v2.json")));
                Ok(files.flatten().filter_map(|bytes| serde_json::from_slice(&bytes).ok()).collect())
            }
            Store::Hidden { reason } => Err(anyhow!("{reason}")),
        }
    }

    fn volume(&self, name: String) -> Result<Option<EngineVolume>> {
        let mut volume = match self {
            Store::Answering { volumes, .. } if !volumes.contains(&name) => return Ok(None),
            Store::Answering { engine, .. } => inspect(*engine, name)?,
            Store::Directory { engine, path } => {
                let directory = path.join("volumes").join(&name).join("_data");
                if !directory.try_exists().with_context(|| format!("read {}", path.display()))? {
                    return Ok(None);
                }
                EngineVolume { engine: *engine, name, directory, replica: 0, state: State::Unanswered }
            }
            Store::Hidden { reason } => return Err(anyhow!("{reason}")),
        };

        if matches!(volume.state, State::Idle | State::Unanswered) && is_rootless(&volume.directory) {
            volume.state = State::Rootless;
        }
        Ok(Some(volume))
    }
}

fn inspect(engine: Engine, name: String) -> Result<EngineVolume> {
    let described: Value = serde_json::from_str(&engine.output(&["volume", "inspect", "--", &name])?)?;
    let described = &described[0];
    let directory = described.text("Mountpoint").into();
    let mut volume = EngineVolume { engine, name, directory, replica: 0, state: State::Idle };

    if volume.is_in_use()? {
        volume.state = State::InUse;
    } else if described["Driver"] != "local" || described.has("Options.device") {
        volume.state = State::NoDirectory;
    } else if volume.directory.try_exists().is_ok_and(|exists| !exists) {
        // The engine runs on another machine, or in a virtual one.
        volume.state = State::Elsewhere;
    }
    Ok(volume)
}

/// Whether the engine that has made the directory around a volume's files runs as another user than root.
fn is_rootless(directory: &Path) -> bool {
    directory.parent().and_then(|parent| parent.metadata().ok()).is_some_and(|parent| parent.uid() != 0)
}

/// A container, as `inspect` prints it or as Docker stores it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Container {
    config: ContainerConfig,
    /// As printed.
    mounts: Option<Vec<Mount>>,
    /// As stored.
    mount_points: Option<BTreeMap<String, Mount>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContainerConfig {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Mount {
    /// Empty unless it is a volume.
    name: String,
    destination: String,
}

impl Container {
    fn label(&self, key: &str) -> &str {
        self.config.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str)
    }

    /// If this is a replica of the service: its number from 0, and the name of its volume at `target`.
    fn volume(&self, project: &str, service: &str, target: &str) -> Option<(u32, String)> {
        let is_replica = self.label(PROJECT_LABEL) == project
            && self.label("com.docker.compose.service") == service
            && self.label("com.docker.compose.oneoff") != "True";
        let number: u32 = self.label("com.docker.compose.container-number").parse().unwrap_or(1);

        let stored = self.mount_points.iter().flat_map(BTreeMap::values);
        let mut mounts = self.mounts.iter().flatten().chain(stored);
        let mount = mounts.find(|mount| Path::new(&mount.destination) == Path::new(target))?;
        (is_replica && !mount.name.is_empty()).then(|| (number.saturating_sub(1), mount.name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    /// The engines of a machine whose Docker is stopped, and has its data in `path`.
    fn stopped_docker(path: &Path, volumes: &[&str]) -> Engines {
        for name in volumes {
            fs::create_dir_all(path.join("volumes").join(name).join("_data")).unwrap();
        }
        Engines(vec![Store::Directory { engine: Engine::DOCKER, path: path.to_owned() }])
    }

    #[test]
    fn the_volumes_of_a_stopped_docker_are_found_but_not_known_to_be_idle() {
        let directory = tempfile::tempdir().unwrap();
        let engines = stopped_docker(directory.path(), &["shop_data"]);

        let found = engines.search(&Wanted::Named("shop_data")).found;
        assert!(matches!(found[0][0].state, State::Unanswered | State::Rootless));
        assert!(engines.search(&Wanted::Named("shop_other")).found.is_empty());
    }

    #[test]
    fn anonymous_volumes_are_those_of_the_services_own_replicas() {
        let directory = tempfile::tempdir().unwrap();
        let engines = stopped_docker(directory.path(), &["second", "first", "of-run", "foreign", "of-web"]);
        for (volume, project, service, number, one_off) in [
            ("second", "shop", "db", "2", "False"),
            ("first", "shop", "db", "1", "False"),
            ("of-run", "shop", "db", "3", "True"),
            ("foreign", "wiki", "db", "4", "False"),
            ("of-web", "shop", "web", "5", "False"),
        ] {
            let labels = json!({PROJECT_LABEL: project, "com.docker.compose.service": service,
                "com.docker.compose.container-number": number, "com.docker.compose.oneoff": one_off});
            let mounts = json!({"/data": {"Name": volume, "Destination": "/data/"}});
            let container = directory.path().join("containers").join(volume);
            fs::create_dir_all(&container).unwrap();
            let stored = json!({"Config": {"Labels": labels}, "MountPoints": mounts});
            fs::write(container.join("config.v2.json"), stored.to_string()).unwrap();
        }

        let search = engines.search(&Wanted::Anonymous { project: "shop", service: "db", target: "/data" });

        let found: Vec<_> = search.found[0].iter().map(|volume| (volume.replica, &*volume.name)).collect();
        assert_eq!(found, [(0, "first"), (1, "second")]);
    }

    #[test]
    fn a_volume_has_changed_only_after_the_time_of_its_last_write() {
        let directory = tempfile::tempdir().unwrap();
        let search = stopped_docker(directory.path(), &["data"]).search(&Wanted::Named("data"));

        assert!(search.found[0][0].has_changed_since(Timestamp::UNIX_EPOCH));
        assert!(!search.found[0][0].has_changed_since(Timestamp::MAX));
    }
}
