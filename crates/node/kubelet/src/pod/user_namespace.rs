//! `hostUsers: false`: root in the pod is unprivileged on the host. Pod Security relaxes its rules for such pods, so
//! one that cannot get a user namespace must not run.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use cri::api::{IdMapping, NamespaceMode, RuntimeHandler, UserNamespace};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use super::plan::Action;
use crate::model::spec;
use crate::volumes::pod_dir;

/// The number of user and group IDs per pod.
const IDS: u32 = 65_536;
/// The number of available ID ranges, excluding the host's range at 0.
const RANGES: u32 = u32::MAX / IDS - 1;
/// Stored next to the pod's volumes in upstream's format, so that either kubelet can read it after an upgrade.
const FILE: &str = "userns";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}", unsupported(.0))]
    Unsupported(String),
    #[error("{}: the handler {handler:?} is not known", unsupported(handler))]
    UnknownHandler { handler: String },
    #[error("the pod's sandbox has no user namespace")]
    NotAllocated,
    #[error("could not find an empty slot to allocate a user namespace")]
    NoRangeLeft,
    #[error("create user namespace: {0}")]
    Write(std::io::Error),
    #[error("user namespace: {}: {why}", path.display())]
    InvalidRecord { path: std::path::PathBuf, why: String },
    #[error(
        "the user kubelet needs the same single range in subuid and subgid, in multiples of 65536 and not from 0"
    )]
    InvalidSubordinateIds,
}

fn unsupported(handler: &str) -> String {
    let what = match handler {
        "" => "runtime does".to_owned(),
        name => format!("RuntimeClass handler {name:?} does"),
    };
    format!("can't set `spec.hostUsers: false`, {what} not support user namespaces")
}

/// The user namespace of a pod's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// The host's user namespace.
    Host,
    /// The pod's own user namespace, mapped to host IDs starting at `first`.
    Own { first: u32 },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    uid_mappings: Vec<Mapping>,
    gid_mappings: Vec<Mapping>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

impl Users {
    pub fn mappings(self) -> Vec<IdMapping> {
        match self {
            Users::Host => vec![],
            Users::Own { first } => vec![IdMapping { host_id: first, container_id: 0, length: IDS }],
        }
    }

    pub fn options(self) -> UserNamespace {
        let mode = if self == Users::Host { NamespaceMode::Node.into() } else { NamespaceMode::Pod.into() };
        UserNamespace { mode, uids: self.mappings(), gids: self.mappings() }
    }
}

/// Follows the start of a pod with a user namespace, for the metrics. It lasts until the first container has started,
/// because that is when the runtime maps the volumes.
#[derive(Default)]
pub struct Start {
    has_new_sandbox: bool,
}

impl Start {
    /// Whether the start has worked, if it ends with this action.
    pub fn after(&mut self, pod: &Pod, action: &Action, worked: bool) -> Option<bool> {
        match action {
            Action::CreateSandbox { .. } if wanted(pod) => {
                self.has_new_sandbox = worked;
                (!worked).then_some(false)
            }
            Action::Start { .. } => std::mem::take(&mut self.has_new_sandbox).then_some(worked),
            _ => None,
        }
    }
}

fn wanted(pod: &Pod) -> bool {
    spec::spec(pod).host_users == Some(false)
}

/// Whether the runtime supports the user namespace that a pod requests. `handlers` are the features that it reports;
/// older runtimes report none and lack support.
pub fn check(pod: &Pod, handler: &str, handlers: &[RuntimeHandler]) -> Result<(), Error> {
    if !wanted(pod) {
        return Ok(());
    }
    match handlers.iter().find(|h| h.name == handler) {
        Some(h) if h.features.as_ref().is_some_and(|f| f.user_namespaces) => Ok(()),
        None if !handlers.is_empty() => Err(Error::UnknownHandler { handler: handler.to_owned() }),
        _ => Err(Error::Unsupported(handler.to_owned())),
    }
}

/// The user namespace of a pod whose sandbox exists.
pub fn of(pod: &Pod, root: &Path) -> Result<Users, Error> {
    if !wanted(pod) {
        return Ok(Users::Host);
    }
    let first = read(root, spec::uid(pod))?;
    first.map(|first| Users::Own { first }).ok_or(Error::NotAllocated)
}

/// The `first:count` of each line for the user `kubelet` in a file like `/etc/subuid`.
fn subordinate_ids(path: &Path) -> Result<Vec<String>, Error> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        bytes => bytes.map_err(|e| Error::InvalidRecord { path: path.to_owned(), why: e.to_string() })?,
    };
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().filter_map(|line| line.trim().strip_prefix("kubelet:")).map(str::to_owned).collect())
}

/// The numbers of the ranges that pods may get: those set aside for the user `kubelet`, or else all.
fn ranges(etc: &Path) -> Result<Range<u32>, Error> {
    let (uids, gids) = (subordinate_ids(&etc.join("subuid"))?, subordinate_ids(&etc.join("subgid"))?);
    let line = match uids.as_slice() {
        [] if gids.is_empty() => return Ok(1..RANGES + 1),
        [line] if uids == gids => line,
        _ => return Err(Error::InvalidSubordinateIds),
    };
    let whole =
        |text: &str| text.parse::<u32>().ok().filter(|n| *n > 0 && n.is_multiple_of(IDS)).map(|n| n / IDS);
    let numbers = line.split_once(':').and_then(|(first, count)| whole(first).zip(whole(count)));
    let (first, count) = numbers.ok_or(Error::InvalidSubordinateIds)?;
    Ok(first..(first + count).min(RANGES + 1))
}

/// Allocates an ID range for a new sandbox: the pod's previous range, or else an unused one. `etc` has the host's
/// `subuid` and `subgid`.
pub fn allocate(pod: &Pod, root: &Path, etc: &Path) -> Result<Users, Error> {
    static LOCK: Mutex<()> = Mutex::new(());
    if !wanted(pod) {
        return Ok(Users::Host);
    }
    let uid = spec::uid(pod);
    let _guard = LOCK.lock();
    if let Some(first) = read(root, uid)? {
        return Ok(Users::Own { first });
    }
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(root.join("pods")).into_iter().flatten().flatten() {
        taken.extend(read(root, &entry.file_name().to_string_lossy())?);
    }
    // At random, so that a pod rarely has the IDs of one that just ended, or of one on another node with the same storage.
    let free = ranges(etc)?.map(|n| n * IDS).filter(|first| !taken.contains(first));
    let first = free.choose(&mut rand::rng()).ok_or(Error::NoRangeLeft)?;
    let mapping = vec![Mapping { host_id: first, container_id: 0, length: IDS }];
    let record = Record { uid_mappings: mapping.clone(), gid_mappings: mapping };
    // Persist the range before any process can use its IDs.
    let record = serde_json::to_vec(&record).map_err(|e| Error::Write(e.into()))?;
    atomic_file::replace(&pod_dir(root, uid).join(FILE), &record).map_err(Error::Write)?;
    Ok(Users::Own { first })
}

fn read(root: &Path, uid: &str) -> Result<Option<u32>, Error> {
    let path = pod_dir(root, uid).join(FILE);
    let wrong = |why| Error::InvalidRecord { path: path.clone(), why };
    let text = match fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        text => text.map_err(|e| wrong(e.to_string()))?,
    };
    let record: Record = serde_json::from_slice(&text).map_err(|e| wrong(e.to_string()))?;
    match (record.uid_mappings.as_slice(), record.gid_mappings.as_slice()) {
        ([uids], [gids])
            if uids == gids && uids.container_id == 0 && uids.length == IDS && uids.host_id >= IDS =>
        {
            Ok(Some(uids.host_id))
        }
        _ => Err(wrong("not one range of 65536 users and groups".into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use cri::api::RuntimeHandlerFeatures;
    use serde_json::json;

    fn pod(uid: &str, host_users: Option<bool>) -> Pod {
        apimachinery::object::typed(&json!({"metadata": {"name": "p", "uid": uid},
            "spec": {"containers": [], "hostUsers": host_users}}))
        .unwrap()
    }

    #[test]
    fn pods_get_disjoint_id_ranges() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        for file in ["subuid", "subgid"] {
            fs::write(root.join(file), "kubelet:65536:131072").unwrap();
        }
        let allocate = |pod: &Pod, root| allocate(pod, root, dir.path()).map_err(|e| e.to_string());
        let of = |pod: &Pod, root| of(pod, root).map_err(|e| e.to_string());
        assert_eq!(allocate(&pod("a", None), root), Ok(Users::Host));
        assert_eq!(allocate(&pod("a", Some(true)), root), Ok(Users::Host));
        assert!(of(&pod("b", Some(false)), root).is_err(), "a container without its pod's users");
        let b = allocate(&pod("b", Some(false)), root).unwrap();
        let both = [b, allocate(&pod("c", Some(false)), root).unwrap()];
        assert!([65_536, 131_072].iter().all(|&first| both.contains(&Users::Own { first })), "{both:?}");
        assert_eq!(
            (allocate(&pod("b", Some(false)), root), of(&pod("b", Some(false)), root)),
            (Ok(b), Ok(b))
        );
        crate::volumes::teardown::remove_pod_dir(&Default::default(), root, "b").unwrap();
        assert_eq!(allocate(&pod("d", Some(false)), root), Ok(b));
        // A record written by upstream's kubelet.
        let record = r#"{"uidMappings":[{"hostId":196608,"containerId":0,"length":65536}],
            "gidMappings":[{"hostId":196608,"containerId":0,"length":65536}]}"#;
        atomic_file::replace(&pod_dir(root, "e").join(FILE), record.as_bytes()).unwrap();
        assert_eq!(of(&pod("e", Some(false)), root), Ok(Users::Own { first: 196_608 }));
        atomic_file::replace(&pod_dir(root, "e").join(FILE), record.replace("196608", "0").as_bytes())
            .unwrap();
        assert!(of(&pod("e", Some(false)), root).is_err(), "the machine's own users");
    }

    #[test]
    fn the_first_pods_of_different_nodes_get_different_ids() {
        let firsts = [(); 4].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("subuid"), "other:100000:65536").unwrap();
            allocate(&pod("a", Some(false)), dir.path(), dir.path()).unwrap()
        });
        assert_ne!(firsts, [firsts[0]; 4]);
    }

    #[test]
    fn a_runtime_without_user_namespaces_runs_no_pod_that_wants_one() {
        let handler = |name: &str, user_namespaces| RuntimeHandler {
            name: name.into(),
            features: Some(RuntimeHandlerFeatures { user_namespaces, ..Default::default() }),
        };
        let own = pod("a", Some(false));
        let check =
            |pod: &Pod, name: &str, all: &[RuntimeHandler]| check(pod, name, all).map_err(|e| e.to_string());
        assert_eq!(check(&pod("a", None), "", &[]), Ok(()));
        assert_eq!(check(&own, "", &[handler("", true)]), Ok(()));
        let cannot = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
        assert_eq!(check(&own, "", &[]), Err(cannot.into()));
        assert_eq!(check(&own, "", &[handler("", false)]), Err(cannot.into()));
        let class = "can't set `spec.hostUsers: false`, RuntimeClass handler \"kata\" does not support user namespaces";
        assert_eq!(check(&own, "kata", &[handler("kata", false)]), Err(class.into()));
        assert!(check(&own, "kata", &[handler("", true)]).unwrap_err().ends_with("is not known"));
    }

    #[test]
    fn pods_get_ids_only_from_the_range_of_the_user_kubelet() {
        const ONE: &str = "other:100000:65536\nkubelet:655360:65536\n";
        for (uids, gids, want) in [
            (ONE, ONE, [Some(655_360), None]),
            (ONE, "", [None; 2]),
            ("", ONE, [None; 2]),
            ("kubelet:0:131072", "kubelet:0:131072", [None; 2]),
            ("kubelet:100000:131072", "kubelet:100000:131072", [None; 2]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("subuid"), uids).unwrap();
            fs::write(dir.path().join("subgid"), gids).unwrap();
            let got = ["a", "b"].map(|uid| allocate(&pod(uid, Some(false)), dir.path(), dir.path()).ok());
            assert_eq!(got, want.map(|first| first.map(|first| Users::Own { first })), "{uids:?} {gids:?}");
        }
    }

    #[test]
    fn a_start_ends_with_a_failed_sandbox_or_the_first_container() {
        let sandbox = &Action::CreateSandbox { attempt: 0 };
        let container = &Action::Start { kind: spec::Kind::Main, name: "c".into(), restarts: 0 };
        let (mut own, mut shared) = (Start::default(), Start::default());
        for (action, worked, want) in [
            (sandbox, false, Some(false)),
            (sandbox, true, None),
            (container, false, Some(false)),
            (container, true, None),
            (sandbox, true, None),
            (container, true, Some(true)),
        ] {
            assert_eq!(own.after(&pod("u", Some(false)), action, worked), want);
            assert_eq!(shared.after(&pod("u", None), action, worked), None);
        }
    }
}
