//! Samples what the pods use for the evidence, and serves `/evidence`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evidence::{Origin, Query, Recorder, SAMPLE_EVERY, Sample};
use http::StatusCode;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::{Answer, Dependencies, as_json, failed, refuse, stats};
use crate::host::bounded;
use crate::model::mounted::Mounted;
use crate::model::observed::timestamp;
use crate::model::pods::PodHandle;
use crate::model::spec;
use crate::resources::cgroup_stats;

/// By then, a kubelet has found the pods that were running before it.
const FIRST_SAMPLE_AFTER: Duration = Duration::from_secs(15);
/// Counting files is costly, so the pause between two counts of a volume grows with their number.
const PAUSE_PER_FILE: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_secs(15 * 60);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A directory's device and inode.
type Identity = (u64, u64);

/// What the previous sample of a pod has left for the next.
#[derive(Default)]
struct Previous {
    /// When, and the nanoseconds used until then.
    cpu: Option<(Timestamp, u64)>,
    /// The bytes in each claim, and when to measure it again.
    claims: BTreeMap<String, (u64, Instant)>,
    /// By what is mounted: the `local-path` volume that it is. Searching for that reads every disk with volumes.
    directories: HashMap<Identity, Option<PathBuf>>,
}

pub fn start(deps: &Arc<Dependencies>) {
    let Some(recorder) = deps.config.evidence.clone() else { return };
    deps.tasks.spawn(recorder.clone().run(deps.tasks.shutdown.clone().cancelled_owned()));

    if recorder.is_on() {
        let own = deps.clone();
        deps.tasks.spawn(async move {
            own.tasks.shutdown.run_until_cancelled(keep_sampling(&own, &recorder)).await
        });
    }
}

pub async fn serve(deps: &Dependencies, query: &str) -> Answer {
    let recorder = deps.config.evidence.clone().filter(|recorder| recorder.is_on());
    let recorder = recorder.ok_or_else(|| refuse(StatusCode::NOT_FOUND, "this node keeps no evidence"))?;
    let query = Query::parse(query).map_err(|status| refuse(StatusCode::BAD_REQUEST, status.message))?;
    Ok(as_json(&serde_json::json!(recorder.answer(query).await.map_err(failed)?)))
}

async fn keep_sampling(deps: &Dependencies, recorder: &Recorder) {
    let mut known: HashMap<String, Previous> = HashMap::new();
    tokio::time::sleep(FIRST_SAMPLE_AFTER).await;

    loop {
        let next = tokio::time::sleep(SAMPLE_EVERY);
        known.retain(|uid, _| deps.pods.get(uid).is_some());

        let mut samples = vec![];
        for handle in deps.pods.list() {
            samples.extend(sample(deps, &handle, known.entry(handle.uid.clone()).or_default()).await);
        }

        let has_disk_pressure = deps.node.pressure.lock().disk;
        recorder.sampled(Timestamp::now(), samples, has_disk_pressure);
        next.await;
    }
}

/// Reads the pod's cgroup, which does not wake the runtime. `None` if the pod does not run.
async fn sample(deps: &Dependencies, handle: &PodHandle, previous: &mut Previous) -> Option<Sample> {
    let started = timestamp(handle.observed().current()?.created_at);
    let pod = handle.decode()?;
    let memory = cgroup_stats::memory(&deps.cgroups.pod_dir("memory", &pod)?)?.working_set;
    let nanos = cgroup_stats::cpu_nanos(&deps.cgroups.pod_dir("cpuacct", &pod)?)?;

    let now = Timestamp::now();
    let (since, nanos_before) = previous.cpu.replace((now, nanos)).unwrap_or((started, 0));
    // A pod that has only just started would show its start as a peak.
    let micros = now.duration_since(since).unsigned_abs().max(SAMPLE_EVERY).as_micros() as u64;
    let cpu = nanos.saturating_sub(nanos_before) / micros;

    measure_claims(deps, handle, &pod, previous).await;
    let volumes = previous.claims.iter().map(|(claim, (bytes, _))| (claim.clone(), *bytes)).collect();
    Some(Sample { origin: Origin::of(&pod.metadata, started), cpu, memory, volumes })
}

async fn measure_claims(deps: &Dependencies, handle: &PodHandle, pod: &Pod, previous: &mut Previous) {
    let all = handle.volumes();
    for volume in spec::spec(pod).volumes.iter().flatten() {
        let Some(claim) = stats::claim_of(&handle.name, volume) else { continue };
        let Some(mounted) = all.get(&volume.name).filter(|mounted| !mounted.block) else { continue };
        if previous.claims.get(&claim).is_some_and(|(_, due)| Instant::now() < *due) {
            continue;
        }

        let Ok(directory) = local_directory(deps, &mounted.path, previous).await else { continue };
        let is_counted = directory.is_some();
        // As in the listing of local volumes, whose count is then shared.
        let measured = directory.map_or_else(|| mounted.clone(), |path| Mounted::new(path.join(""), true));
        let Some(usage) = deps.volumes.usages.of(&deps.volumes.csi, &measured).await else { continue };

        let files = if is_counted { u32::try_from(usage.inodes_used).unwrap_or(u32::MAX) } else { 0 };
        let pause = (PAUSE_PER_FILE * files).clamp(PAUSE_MIN, PAUSE_MAX);
        previous.claims.insert(claim, (usage.used, Instant::now() + pause));
    }
}

/// The `local-path` volume that is mounted at `path`, if it is one. Its file system's usage is that of the whole disk.
async fn local_directory(
    deps: &Dependencies,
    path: &Path,
    previous: &mut Previous,
) -> io::Result<Option<PathBuf>> {
    let mounted = bounded::call(path, identity).await?;
    if let Some(known) = previous.directories.get(&mounted) {
        return Ok(known.clone());
    }

    let found = find_volume(deps, mounted).await?;
    previous.directories.insert(mounted, found.clone());
    Ok(found)
}

fn identity(path: &Path) -> io::Result<Identity> {
    path.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
}

async fn find_volume(deps: &Dependencies, wanted: Identity) -> io::Result<Option<PathBuf>> {
    let mut outcome = Ok(None);
    for trash in deps.volumes.volume_roots.all() {
        let roots = deps.volumes.volume_roots.clone();
        let search = move |root: &Path| -> io::Result<Option<PathBuf>> {
            let mut volumes = roots.volumes_in(root)?.into_iter().map(|name| root.join(name));
            Ok(volumes.find(|volume| identity(volume).ok() == Some(wanted)))
        };
        match bounded::call(trash.volumes_dir(), search).await {
            Ok(Some(found)) => return Ok(Some(found)),
            other => outcome = outcome.and(other),
        }
    }
    outcome
}
