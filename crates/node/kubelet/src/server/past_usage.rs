//! Samples what the pods use for the evidence, and serves `/evidence`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use evidence::{Origin, Query, Recorder, SAMPLE_EVERY, Sample};
use http::StatusCode;
use jiff::Timestamp;

use super::{Answer, Dependencies, as_json, failed, refuse, stats};
use crate::model::observed::timestamp;
use crate::model::pods::PodHandle;
use crate::resources::cgroup_stats;

/// By then, a kubelet has found the pods that were running before it.
const FIRST_SAMPLE_AFTER: Duration = Duration::from_secs(15);
const MEASURE_CLAIMS_EVERY: Duration = Duration::from_secs(15 * 60);

/// What the previous sample of a pod has left for the next.
#[derive(Default)]
struct Previous {
    /// When, and the nanoseconds used until then.
    cpu: Option<(Timestamp, u64)>,
    /// The bytes in each claim, and when to measure it again.
    claims: BTreeMap<String, (u64, Instant)>,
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

    measure_claims(deps, handle, previous).await;
    let volumes = previous.claims.iter().map(|(claim, (bytes, _))| (claim.clone(), *bytes)).collect();
    Some(Sample { origin: Origin::of(&pod.metadata, started), cpu, memory, volumes })
}

async fn measure_claims(deps: &Dependencies, handle: &PodHandle, previous: &mut Previous) {
    for (claim, mounted) in stats::claims(handle) {
        let is_due = previous.claims.get(&claim).is_none_or(|(_, due)| *due <= Instant::now());
        if is_due
            && !mounted.block
            && let Some(usage) = deps.volumes.usages.of_claim(&deps.volumes.csi, &mounted).await
        {
            previous.claims.insert(claim, (usage.used, Instant::now() + MEASURE_CLAIMS_EVERY));
        }
    }
}
