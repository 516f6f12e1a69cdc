//! Computes the replica count that a metric proposes. Pure; values are in milli-units.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};

/// One pod's usage, over the window that ends `at`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    pub value: i64,
    pub at: Timestamp,
    pub window: SignedDuration,
}

/// By pod.
pub type Samples = BTreeMap<String, Sample>;

/// The pod state that decides whether its metrics count.
#[derive(Clone, Debug, Default)]
pub struct PodState {
    pub name: String,
    pub phase: String,
    pub deleting: bool,
    pub started: Option<Timestamp>,
    /// Whether the Ready condition is true or unknown, and its last transition time.
    pub ready: Option<(bool, Option<Timestamp>)>,
}

/// How far usage may deviate from the target without scaling, as a fraction of the target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tolerance {
    pub down: f64,
    pub up: f64,
}

impl Tolerance {
    fn covers(self, ratio: f64) -> bool {
        1.0 - self.down <= ratio && ratio <= 1.0 + self.up
    }
}

/// How long the CPU usage of a newly started pod may be disregarded.
#[derive(Clone, Copy, Debug)]
pub struct Starting {
    pub initialization: SignedDuration,
    pub readiness_delay: SignedDuration,
}

/// Why a metric proposes no replica count.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("unable to calculate ready pods: {}", Error::NoPods)]
    ReadyUnknown,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoSamples,
    #[error("no metrics returned matched known pods")]
    NoKnownPods,
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    NoPodRequest { resource: String, pod: String },
    #[error("container {container} not found in Pod {pod}")]
    NoContainer { container: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    NoRequest { resource: String, container: String, pod: String },
}

/// The target usage per pod.
pub enum Target {
    Average(i64),
    /// A percentage of requests, with each pod's request or the error from computing it.
    Utilization {
        percent: i32,
        requests: Result<BTreeMap<String, i64>, Error>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Proposal {
    pub replicas: i32,
    /// The average usage per pod.
    pub average: i64,
    /// Usage as a percentage of requests.
    pub utilization: Option<i32>,
}

#[derive(Debug, Default, PartialEq)]
struct Groups {
    ready: usize,
    unready: BTreeSet<String>,
    missing: BTreeSet<String>,
    ignored: BTreeSet<String>,
}

fn group(pods: &[PodState], samples: &Samples, starting: Option<Starting>, now: Timestamp) -> Groups {
    let mut groups = Groups::default();
    for pod in pods {
        let name = pod.name.clone();
        if pod.deleting || pod.phase == "Failed" {
            groups.ignored.insert(name);
        } else if pod.phase == "Pending" {
            groups.unready.insert(name);
        } else if let Some(sample) = samples.get(&name) {
            if starting.is_some_and(|s| is_starting(pod, sample, s, now)) {
                groups.unready.insert(name);
            } else {
                groups.ready += 1;
            }
        } else {
            groups.missing.insert(name);
        }
    }
    groups
}

/// Whether a pod's CPU usage may still reflect its start-up.
fn is_starting(pod: &PodState, sample: &Sample, starting: Starting, now: Timestamp) -> bool {
    let (Some(started), Some((ready, since))) = (pod.started, pod.ready) else { return true };
    let since = since.unwrap_or(Timestamp::MIN);
    if started + starting.initialization > now {
        !ready || since.checked_add(sample.window).is_ok_and(|first| sample.at < first)
    } else {
        // It was never ready.
        !ready && started + starting.readiness_delay > since
    }
}

/// Returns the ratio of usage to target, the average usage per pod, and the utilization in percent.
fn measure(samples: &Samples, target: &Target) -> Result<(f64, i64, Option<i32>), Error> {
    match target {
        Target::Average(target) => {
            let sum: i64 = samples.values().map(|s| s.value).sum();
            let average = sum / samples.len().max(1) as i64;
            Ok((average as f64 / *target as f64, average, None))
        }
        Target::Utilization { percent, requests } => {
            let requests = requests.as_ref().map_err(Clone::clone)?;
            let known = samples.iter().filter_map(|(pod, sample)| Some((sample.value, *requests.get(pod)?)));
            let (mut used, mut requested, mut pods) = (0_i64, 0_i64, 0);
            for (value, request) in known {
                used = used.saturating_add(value);
                requested = requested.saturating_add(request);
                pods += 1;
            }
            if requested == 0 {
                return Err(Error::NoKnownPods);
            }
            let current = (i128::from(used) * 100 / i128::from(requested)) as i32;
            Ok((f64::from(current) / f64::from(*percent), used / pods, Some(current)))
        }
    }
}

/// Replicas for a per-pod metric; `starting` is set for CPU usage, which is high during pod startup.
pub fn per_pod(
    pods: &[PodState],
    mut samples: Samples,
    target: &Target,
    current: i32,
    tolerance: Tolerance,
    starting: Option<Starting>,
    now: Timestamp,
) -> Result<Proposal, Error> {
    if pods.is_empty() {
        return Err(Error::NoPods);
    }
    let groups = group(pods, &samples, starting, now);
    samples.retain(|pod, _| !groups.ignored.contains(pod) && !groups.unready.contains(pod));
    if samples.is_empty() {
        return Err(Error::NoSamples);
    }
    let (ratio, average, utilization) = measure(&samples, target)?;
    let proposal = |replicas: i32| Ok(Proposal { replicas, average, utilization });
    let with_unready = !groups.unready.is_empty() && ratio > 1.0;
    if !with_unready && groups.missing.is_empty() {
        return proposal(if tolerance.covers(ratio) { current } else { ceil(ratio * groups.ready as f64) });
    }
    // For pods without metrics, assume the usage that dampens scaling.
    let mut assume = |pod: &String, value: i64| {
        samples.insert(pod.clone(), Sample { value, at: now, window: SignedDuration::ZERO });
    };
    if ratio < 1.0 {
        for pod in &groups.missing {
            let value = match target {
                Target::Average(target) => *target,
                Target::Utilization { percent, requests } => {
                    let request = requests.as_ref().ok().and_then(|r| r.get(pod).copied()).unwrap_or(0);
                    request * i64::from((*percent).max(100)) / 100
                }
            };
            assume(pod, value);
        }
    } else if ratio > 1.0 {
        groups.missing.iter().for_each(|pod| assume(pod, 0));
    }
    if with_unready {
        groups.unready.iter().for_each(|pod| assume(pod, 0));
    }
    let (now_ratio, ..) = measure(&samples, target)?;
    let turned = ratio < 1.0 && now_ratio > 1.0 || ratio > 1.0 && now_ratio < 1.0;
    if tolerance.covers(now_ratio) || turned {
        return proposal(current);
    }
    let wanted = ceil(now_ratio * samples.len() as f64);
    let backwards = now_ratio < 1.0 && wanted > current || now_ratio > 1.0 && wanted < current;
    proposal(if backwards { current } else { wanted })
}

/// Replicas for a Value target; `ready` counts the ready pods, if there are any pods.
pub fn for_total(
    usage: i64,
    target: i64,
    current: i32,
    ready: impl FnOnce() -> Option<usize>,
    tolerance: Tolerance,
) -> Result<i32, Error> {
    let ratio = usage as f64 / target as f64;
    if current == 0 {
        return Ok(ceil(ratio));
    }
    if tolerance.covers(ratio) {
        return Ok(current);
    }
    let ready = ready().ok_or(Error::ReadyUnknown)?;
    Ok(ceil(ratio * ready as f64))
}

/// Replicas for an AverageValue target, and the average per pod.
pub fn for_shares(usage: i64, target: i64, replicas: i32, tolerance: Tolerance) -> (i32, i64) {
    let ratio = usage as f64 / (target as f64 * f64::from(replicas));
    let wanted = if tolerance.covers(ratio) { replicas } else { ceil(usage as f64 / target as f64) };
    (wanted, (usage as f64 / f64::from(replicas)).ceil() as i64)
}

/// Saturates, as `as` does.
fn ceil(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: Tolerance = Tolerance { down: 0.1, up: 0.1 };
    const STARTING: Starting = Starting {
        initialization: SignedDuration::from_secs(120),
        readiness_delay: SignedDuration::from_secs(10),
    };

    fn now() -> Timestamp {
        "2026-01-01T12:00:00Z".parse().unwrap()
    }

    /// `state`: `r`eady, `u`nready since it started, `n`ew (ready for less than a window), `p`ending, `f`ailed,
    /// `d`eleting.
    fn pod(name: String, state: char) -> PodState {
        let ago = |seconds: i64| now() - SignedDuration::from_secs(seconds);
        let (phase, started, ready) = match state {
            'p' => ("Pending", None, None),
            'f' => ("Failed", Some(3600), Some((false, Some(ago(10))))),
            'u' => ("Running", Some(60), Some((false, Some(ago(60))))),
            'n' => ("Running", Some(60), Some((true, Some(ago(10))))),
            _ => ("Running", Some(3600), Some((true, Some(ago(3500))))),
        };
        PodState { name, phase: phase.into(), deleting: state == 'd', started: started.map(ago), ready }
    }

    /// Pods as a word of states, their use of CPU (-1: unknown) and requests of 1000 each.
    fn run(states: &str, used: &[i64], target: Target, current: i32) -> Result<Proposal, Error> {
        let pods: Vec<PodState> = states.chars().enumerate().map(|(i, s)| pod(format!("p{i}"), s)).collect();
        let sample = |value| Sample { value, at: now(), window: SignedDuration::from_secs(30) };
        let known = used.iter().enumerate().filter(|(_, v)| **v >= 0);
        let samples = known.map(|(i, v)| (format!("p{i}"), sample(*v))).collect();
        per_pod(&pods, samples, &target, current, TOLERANCE, Some(STARTING), now())
    }

    fn percent(percent: i32) -> Target {
        let requests = (0..20).map(|i| (format!("p{i}"), 1000)).collect();
        Target::Utilization { percent, requests: Ok(requests) }
    }

    #[test]
    fn replicas_by_utilization() {
        for (what, states, used, target, want) in [
            ("twice the target", "rrr", &[600, 600, 600][..], 30, 6),
            ("half the target", "rrrr", &[250, 250, 250, 250], 50, 2),
            ("within tolerance above", "rrr", &[1010, 1030, 1020], 100, 3),
            ("within tolerance below", "rrr", &[930, 950, 940], 100, 3),
            ("a new pod's use does not count", "rrn", &[600, 600, 900], 30, 4),
            ("a pending pod counts as idle", "rrp", &[600, 600, -1], 30, 4),
            ("pending pods can undo the need", "rrpp", &[350, 350, -1, -1], 30, 4),
            ("a failed pod does not count", "rrf", &[500, 700, -1], 50, 3),
            ("a pod on its way out does not count", "rrd", &[500, 700, 900], 50, 3),
            ("a missing figure is zero on the way up", "rrrr", &[900, 900, 900, -1], 60, 5),
            ("a missing figure is the request on the way down", "rrrrr", &[100, 100, 100, 100, -1], 50, 3),
            ("missing figures can undo the way down", "rr", &[100, -1], 50, 2),
        ] {
            let current = states.chars().filter(|s| !"fd".contains(*s)).count() as i32;
            let got = run(states, used, percent(target), current);
            assert_eq!(got.map(|p| p.replicas), Ok(want), "{what}");
        }
    }

    #[test]
    fn proposals_include_average_and_utilization() {
        let got = run("rr", &[300, 500], percent(50), 2).unwrap();
        assert_eq!(got, Proposal { replicas: 2, average: 400, utilization: Some(40) });
        let got = run("rr", &[300, 500], Target::Average(100), 2).unwrap();
        assert_eq!(got, Proposal { replicas: 8, average: 400, utilization: None });
    }

    #[test]
    fn unusable_inputs_are_reported_as_errors() {
        let missing = Error::NoContainer { container: "c".into(), pod: "p".into() };
        let requests = Target::Utilization { percent: 1, requests: Err(missing) };
        for (states, used, target, want) in [
            ("", &[][..], percent(1), "no pods returned by selector while calculating replica count"),
            (
                "pp",
                &[-1, -1],
                percent(1),
                "did not receive metrics for targeted pods (pods might be unready)",
            ),
            ("r", &[1], requests, "container c not found in Pod p"),
        ] {
            assert_eq!(run(states, used, target, 1).unwrap_err().to_string(), want);
        }
    }

    #[test]
    fn computes_replicas_for_value_and_average_value_targets() {
        for (usage, target, current, ready, want) in [
            (20_000, 10_000, 3, 3, 6),
            (10_500, 10_000, 3, 3, 3),
            (20_000, 10_000, 3, 2, 4),
            (30_000, 10_000, 0, 0, 3),
        ] {
            assert_eq!(
                for_total(usage, target, current, || Some(ready), TOLERANCE),
                Ok(want),
                "{usage} {current}"
            );
        }
        assert_eq!(for_total(1, 1, 3, || None, TOLERANCE), Ok(3));
        assert_eq!(for_shares(40_000, 10_000, 3, TOLERANCE), (4, 13_334));
        assert_eq!(for_shares(31_000, 10_000, 3, TOLERANCE), (3, 10_334));
        assert_eq!(for_total(i64::MAX, 1, 3, || Some(3), TOLERANCE), Ok(i32::MAX));
    }

    #[test]
    fn a_spare_beside_a_pod_without_metrics_is_no_reason_to_scale() {
        let pods = ["stranded", "spare"].map(|name| pod(name.to_owned(), 'r'));
        for (value, want) in [(10, 1), (100, 1), (300, 3)] {
            let samples = Samples::from([(
                "spare".to_owned(),
                Sample { value, at: now(), window: SignedDuration::ZERO },
            )]);
            let proposal = per_pod(&pods, samples, &Target::Average(100), 1, TOLERANCE, None, now());
            assert_eq!(proposal.unwrap().replicas, want, "{value}");
        }
    }
}
