//! What the nodes have kept of a workload: the last lines of failed containers, and its usage. It changes no verdict.

use evidence::{Evidence, Failure, Query};
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::answer::Verdict;
use crate::chain::{Chain, QUOTED, step};
use crate::facts::{Facts, Flow, Optional};
use crate::inputs::{self, Inputs};
use crate::json::{Json, Read};
use crate::words::span;

const QUOTED_MAX: usize = 6;

/// The last lines of a Job or CronJob whose pods are gone.
pub fn last_lines(chain: &Chain<'_>, workload: &Value) -> Flow<Vec<String>> {
    if !chain.reads_logs() {
        return Ok(vec![]);
    }

    let kept = kept(chain.facts, workload)?;
    let lines = quote(chain.facts, workload, &kept.failures)?;
    Ok(if lines.is_empty() { gaps(&kept) } else { lines })
}

/// Adds a step about the past of a subject that works, and passes on how its chain has ended.
pub fn add(chain: &mut Chain<'_>, subject: &Value, flow: Flow) -> Flow {
    if chain.is_brief || flow.is_err() {
        return flow;
    }

    let facts = chain.facts;
    let kept = kept(facts, subject)?;
    let created = subject.time("metadata.creationTimestamp").unwrap_or_default();
    let mut lines = usage_trend(&kept, created, facts.now);
    lines.extend(quote(facts, subject, &kept.failures)?);

    if !lines.is_empty() {
        let text = format!("For reference, the past week of {}:", subject.id());
        chain.steps.push(step(Verdict::Ok, subject.id(), text).with(lines).with(gaps(&kept)));
    }
    flow
}

/// Empty for a single measurement, which shows no trend.
fn usage_trend(kept: &Evidence, created: Timestamp, now: Timestamp) -> Vec<String> {
    if kept.usage.len() < 2 {
        return Vec::new();
    }
    kept.usage_summary(|quarter| time_of_peak(quarter, created, now))
}

fn kept(facts: &Facts, workload: &Value) -> Flow<Evidence> {
    let Some(query) = Query::about(workload.kind(), workload.namespace(), workload.name()) else {
        return Ok(Evidence::default());
    };

    // An earlier object of this name may have failed for another reason.
    let pods_since = workload.time("metadata.creationTimestamp").unwrap_or_default();
    let answer = facts.path(&Query { pods_since, ..query }.path()).optional()?.flatten();
    Ok(answer.and_then(|answer| Evidence::deserialize(answer).ok()).unwrap_or_default())
}

fn gaps(kept: &Evidence) -> Vec<String> {
    kept.gaps.iter().map(|gap| format!("Note: {gap}.")).collect()
}

/// A peak is known only by its quarter of an hour, which may begin before the subject and end in the future.
fn time_of_peak(quarter: Timestamp, created: Timestamp, now: Timestamp) -> String {
    let age = span(now.duration_since(quarter.max(created).min(now)));
    if now.duration_since(quarter).as_mins() < 15 {
        format!("within the last {age}")
    } else {
        format!("about {age} ago")
    }
}

fn ago(facts: &Facts, time: Timestamp) -> String {
    format!("{} ago", span(facts.now.duration_since(time)))
}

/// The latest failure, without the values of the workload's Secrets.
fn quote(facts: &Facts, workload: &Value, failures: &[Failure]) -> Flow<Vec<String>> {
    // A Job that gives up stops its last attempt, before that gets to the error.
    let Some(latest) = failures.first() else { return Ok(vec![]) };
    let mut attempts = failures.iter().filter(|failure| failure.origin.pod == latest.origin.pod);
    let failure = attempts.find(|failure| failure.reason != "Stopped").unwrap_or(latest);

    let spec = match workload.kind() {
        "Pod" => workload.at("spec"),
        "CronJob" => workload.at("spec.jobTemplate.spec.template.spec"),
        _ => workload.at("spec.template.spec"),
    };
    let pod = json!({"kind": "Pod", "metadata": workload.at("metadata"), "spec": spec});
    let mut log = failure.log.clone();
    for container in inputs::containers(&pod) {
        let inputs = Inputs::of(facts, &pod, container).optional()?;
        log = inputs.map_or_else(String::new, |inputs| inputs.redact(&log));
    }

    let tail = log.lines().rev().filter(|line| !line.trim().is_empty()).take(QUOTED_MAX);
    let mut lines: Vec<String> = tail.map(|line| format!("{QUOTED}{line}")).collect();
    lines.push(format!(
        "{}, {}. `isopod history` has more.",
        failure.summary(),
        ago(facts, failure.finished)
    ));
    lines.reverse();
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_not_older_than_its_subject() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let words = |seconds| span(jiff::SignedDuration::from_secs(seconds));

        assert_eq!(time_of_peak(at(0), at(780), at(800)), format!("within the last {}", words(20)));
        assert_eq!(time_of_peak(at(900), at(780), at(8100)), format!("about {} ago", words(7200)));
    }

    #[test]
    fn a_single_measurement_is_not_shown_as_the_past_week() {
        let lines = |points| {
            let kept = Evidence { usage: vec![evidence::Point::default(); points], ..Evidence::default() };
            usage_trend(&kept, Timestamp::UNIX_EPOCH, Timestamp::UNIX_EPOCH)
        };

        assert!(lines(1).is_empty());
        assert!(lines(2)[0].starts_with("CPU: first"));
    }
}
