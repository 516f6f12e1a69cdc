//! `/localVolumes`: lists, creates, deletes and restores the directories of `local-path` volumes.

use std::io;
use std::path::Path;
use std::time::Duration;

use http::{Response, StatusCode};
use jiff::Timestamp;
use mounts::Space;
use serde_json::{Value, json};
use volume_copy::DataLocation;
use volume_copy::aside::{Records, Replaced, update_copy};

use super::{Answer, Body, Dependencies, as_json, refuse};
use crate::host::files::blocking;
use crate::host::locks::Locks;
use crate::host::{bounded, disk_faults};
use crate::model::mounted::Mounted;
use crate::volumes::local_path::{self, Error, Roots};

/// By directory: a restore must not report a volume as in place while its deletion is being checked.
static LOCKS: Locks = Locks::new();

/// How long a listing waits for files to be counted. A count that ends later is kept for the next listing.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn list(deps: &Dependencies, with_usage: bool) -> Answer {
    for trash in deps.volumes.volume_roots.all() {
        bounded::check_answers(trash.volumes_dir()).await.map_err(|error| refusal(error.into()))?;
    }

    let records = Records::beside(&deps.config.awaited_paths_dir);
    let mut listing = on_disk(deps, move |roots| listing(roots, &records)).await?;
    if with_usage && let Some(volumes) = listing["volumes"].as_array_mut() {
        let _ = tokio::time::timeout(USAGE_TIMEOUT, add_usage(deps, volumes)).await;
    }
    Ok(as_json(&listing))
}

/// As [`list`], unless a disk of the kubelet or of the volumes has a fault: the answer then has only `faults`.
pub async fn check_and_list(deps: &Dependencies) -> Answer {
    let roots = deps.volumes.volume_roots.all();
    let mut checks = vec![disk_faults::of(&deps.config.root_dir)];
    checks.extend(roots.iter().map(|trash| disk_faults::of(trash.volumes_dir())));

    let faults = Vec::from_iter(futures::future::join_all(checks).await.into_iter().flatten());
    if faults.is_empty() { list(deps, false).await } else { Ok(as_json(&json!({"faults": faults}))) }
}

fn listing(roots: &Roots, records: &Records) -> io::Result<Value> {
    let (mut volumes, mut deleted) = (Vec::new(), Vec::new());
    let now = Timestamp::now();

    for trash in roots.distinct() {
        let root = trash.volumes_dir();
        // The volumes first, so that one which is deleted meanwhile is not missing from both lists.
        for name in roots.volumes_in(root)? {
            let mut volume = json!({"name": name, "path": root.join(&name)});
            if let Some(receipt) = records.receipt(Path::new(&name))? {
                volume["receipt"] = receipt.into();
            }
            volumes.push(volume);
        }

        for entry in trash.entries()? {
            let expires = now.checked_add(entry.remaining).unwrap_or(Timestamp::MAX);
            deleted.push(json!({
                "name": entry.name,
                "path": root.join(&entry.name),
                "deleted": format!("{:.0}", entry.deleted()),
                "expires": format!("{expires:.0}"),
                "bytes": trash.bytes(&entry),
            }));
        }
    }

    let disk = Space::of(roots.default_dir())
        .ok()
        .map(|disk| json!({"availableBytes": disk.free_bytes, "capacityBytes": disk.bytes}));
    let replaced =
        Vec::from_iter(records.list()?.iter().filter(|files| !files.is_in_trash()).map(describe_replaced));
    Ok(json!({"volumes": volumes, "trash": deleted, "replaced": replaced, "disk": disk}))
}

/// Like a deleted volume, but these files do not expire, unless they are a copy from before an update.
fn describe_replaced(files: &Replaced) -> Value {
    let host_path = if let DataLocation::Host(path) = &files.site.place { Some(path) } else { None };
    let volume = if let DataLocation::Mounted(volume) = &files.site.place { Some(volume) } else { None };
    let began = Timestamp::from_millisecond(files.began).unwrap_or_default();
    let expires = began.checked_add(update_copy::KEPT_FOR).unwrap_or(Timestamp::MAX);
    // A copy whose erasure was interrupted is no longer exact.
    let update = files.update.as_ref().filter(|_| files.is_exact);
    json!({
        "name": files.name,
        "persistentVolume": volume,
        "hostPath": host_path,
        "deleted": format!("{began:.0}"),
        "bytes": files.bytes,
        "updateCopy": update.map(|name| json!({"name": name, "expires": format!("{expires:.0}")})),
    })
}

async fn add_usage(deps: &Dependencies, volumes: &mut [Value]) {
    for volume in volumes {
        let Some(path) = volume["path"].as_str() else { continue };
        // With the final slash, a volume that is a link to another disk is counted there.
        let directory = Mounted::new(Path::new(path).join(""), true);
        if let Some(usage) = deps.volumes.usages.of(&deps.volumes.csi, &directory).await {
            volume["usedBytes"] = usage.used.into();
        }
    }
}

/// `node_path` is the directory that the volume's StorageClass names.
pub async fn create(deps: &Dependencies, name: String, size: Option<u64>, node_path: Option<&str>) -> Answer {
    let _guard = LOCKS.lock(&name).await;
    let root = node_path.map_or(deps.volumes.volume_roots.default_dir(), Path::new).to_owned();
    bounded::check_answers(&root).await.map_err(|error| refusal(error.into()))?;

    let path = on_disk(deps, move |roots| {
        roots.admit(&root, &name)?;
        local_path::create(&root, &name, size)
    });
    Ok(with_path(&path.await?))
}

/// Moves the directory of the PersistentVolume `volume` to the trash. Without `volume`, it is the one with whose name
/// the directory's begins.
pub async fn delete(deps: &Dependencies, name: String, volume: Option<&str>) -> Answer {
    let _guard = LOCKS.lock(&name).await;
    let sought = name.clone();
    let Some(trash) = on_disk(deps, move |roots| roots.holding(&sought)).await? else {
        return Ok(with_path(&deps.volumes.volume_roots.default_dir().join(name)));
    };
    let answer = with_path(&trash.volumes_dir().join(&name));

    let volume = volume.or(name.split('_').next()).unwrap_or_default();
    if let Err(error) = local_path::check_deletion(&deps.volumes, &name, volume).await {
        tracing::warn!(volume = name, %error, "refused to delete a local-path volume's directory");
        return Err(refusal(error));
    }

    on_disk(deps, move |_| trash.put(&name)).await?;
    Ok(answer)
}

pub async fn restore(deps: &Dependencies, name: String) -> Answer {
    let _guard = LOCKS.lock(&name).await;
    let missing =
        refuse(StatusCode::NOT_FOUND, format!("the volume {name} is neither on this node nor in its trash"));
    let path = on_disk(deps, move |roots| roots.restore(&name)).await?;
    Ok(with_path(&path.ok_or(missing)?))
}

/// Erases what the trash has of this name, and answers how many volumes that were.
pub async fn erase(deps: &Dependencies, name: String) -> Answer {
    let erased = on_disk(deps, move |roots| {
        let mut erased = 0;
        for trash in roots.all() {
            for entry in trash.entries()?.iter().filter(|entry| entry.name == name) {
                erased += usize::from(trash.erase(entry)?);
            }
        }
        Ok(erased)
    });
    let erased = erased.await?;
    Ok(as_json(&json!({"erased": erased})))
}

async fn on_disk<T: Send + 'static>(
    deps: &Dependencies,
    work: impl FnOnce(&Roots) -> io::Result<T> + Send + 'static,
) -> Result<T, Box<Response<Body>>> {
    let roots = deps.volumes.volume_roots.clone();
    blocking(move || work(&roots)).await.map_err(|error| refusal(error.into()))
}

fn with_path(path: &Path) -> Response<Body> {
    as_json(&json!({"path": path}))
}

fn refusal(error: Error) -> Box<Response<Body>> {
    let status = match &error {
        Error::Io(error) if error.kind() == io::ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
        Error::NotConfirmed { .. } | Error::InUse(_) => StatusCode::CONFLICT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    refuse(status, error.to_string())
}
