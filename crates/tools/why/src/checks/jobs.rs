//! Jobs and CronJobs: whether they start, and whether they end.

use std::cmp::Reverse;

use apimachinery::cron::Schedule;
use erased::Sort;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use super::{admission, past, pod, workload};
use crate::answer::Verdict;
use crate::chain::{Chain, PATIENCE, broken, doubt, if_broken, noting, stopped, waiting};
use crate::facts::{Facts, Flow, Optional, Stop, event_time};
use crate::json::{Json, Read};
use crate::kinds::JOB;
use crate::words::{count, span};

pub fn job(chain: &mut Chain<'_>, job: &Value) -> Flow {
    let id = job.id();
    if job.condition("Complete", "True").is_some() {
        chain.ok(id.clone(), format!("{id} has completed"));
        return Ok(());
    }
    if job["spec"]["parallelism"] == 0 {
        return stopped("suspended", id.clone(), format!("{id} starts no pods: its parallelism is 0.")).end();
    }

    let mut pods = workload::pods(chain, job)?;
    pods.order_by_key(|pod| Reverse(pod.time("metadata.creationTimestamp")));
    let failed = pods.iter().copied().filter(|pod| pod["status"]["phase"] == "Failed" && !pod.is_deleting());
    if let Some(failure) = job.condition("Failed", "True").or(job.condition("FailureTarget", "True")) {
        if failure["reason"] == "DeadlineExceeded" {
            let text = format!(
                "{id} did not finish within its activeDeadlineSeconds of {}.",
                job.int("spec.activeDeadlineSeconds")
            );
            return broken("deadline", id, text).with(past::last_lines(chain, job)?).end();
        }
        noting(
            if_broken(chain.branch().worst(failed, pod::check)),
            &format!("{id} has given up: {}", failure.text("message")),
        )?;
        let step = broken("job-failed", id.clone(), format!("{id} has failed, and its pods are gone."))
            .with([failure.text("message")]);
        let step = step.with(past::last_lines(chain, job)?);
        if step.quotes_log() {
            return step.end();
        }

        let restart = chain.facts.history(&id, &[history::Category::Restarts])?.into_iter().next();
        let step = step.with(restart.map(|entry| entry.message));
        return match job.text("spec.template.spec.restartPolicy") {
            "OnFailure" if chain.reads_logs() => step.fix("With restartPolicy OnFailure, the pod and its log are deleted at the backoffLimit. Run it with Never to keep them.").end(),
            _ => step.end(),
        };
    }

    let active: Vec<&Value> = pods.iter().copied().filter(|pod| !pod::has_ended(pod)).collect();
    chain.worst(active.iter().copied(), pod::check)?;
    if active.is_empty() {
        workload::creation(chain, job)?;
        noting(chain.worst(failed.take(1), pod::check), &format!("{id} will try again."))?;
        return waiting(id.clone(), format!("{id} has no running pod at the moment.")).end();
    }

    let age = span(chain.facts.since(job, "status.startTime"));
    chain.ok(id.clone(), format!("{id} has been running for {age}, with {}", count(active.len(), "pod")));
    if let failures @ 1.. = job.int("status.failed") {
        chain.note(format!("{} failed before.", count(failures, "pod")));
    }
    Ok(())
}

/// The Jobs of a CronJob, the newest first.
pub fn runs<'a>(facts: &'a Facts, cron: &Value) -> Flow<Vec<&'a Value>> {
    let mut jobs = facts.owned(JOB, cron)?;
    jobs.order_by_key(|job| Reverse(job.time("metadata.creationTimestamp")));
    Ok(jobs)
}

fn next_run(cron: &Value, after: Timestamp) -> Option<Timestamp> {
    let zone = TimeZone::get(cron.text("spec.timeZone")).unwrap_or(TimeZone::UTC);
    Schedule::parse(cron.text("spec.schedule")).ok()?.next(after, &zone)
}

pub fn cron_job(chain: &mut Chain<'_>, cron: &Value) -> Flow {
    let facts = chain.facts;
    let id = cron.id();
    schedule(chain, cron)?;

    let jobs = runs(facts, cron)?;
    let last = cron.time("status.lastScheduleTime");
    let succeeded = cron.time("status.lastSuccessfulTime");
    let Some(latest) = jobs.first().filter(|job| job.time("metadata.creationTimestamp") >= last) else {
        if last > succeeded && cron["spec"]["failedJobsHistoryLimit"] == 0 {
            let text = format!(
                "The latest Job of {id} is gone without a recorded success: its failedJobsHistoryLimit is 0."
            );
            return doubt("job-failed", id, text)
                .with(past::last_lines(chain, cron)?)
                .fix("Raise the limit to keep the next failure and its log.")
                .end();
        }
        match last {
            None => chain.skip(id, "It has not started a Job yet, so its pods are not checked"),
            Some(_) if last > succeeded => {
                chain.skip(id, "Its latest Job is gone, and no success of it is recorded")
            }
            Some(_) => chain.ok(id, "Its latest Job succeeded"),
        }
        return Ok(());
    };

    let age = span(facts.since(latest, "metadata.creationTimestamp"));
    chain.ok(id.clone(), format!("{id} started its latest Job {age} ago"));
    let flow = job(chain, latest);
    if latest.int("status.active") == 0 {
        return flow;
    }

    let due = |path| cron.time(path).and_then(|time| next_run(cron, time));
    match cron.text("spec.concurrencyPolicy") {
        "Forbid" if due("status.lastScheduleTime").is_some_and(|due| due + PATIENCE < facts.now) => {
            let text = format!(
                "{id} skips its runs: its concurrencyPolicy is Forbid, and {} is still active after {age}.",
                latest.id()
            );
            noting(if_broken(flow), &text)?;
            return doubt("runs-skipped", id, text)
                .fix("If that Job hangs, delete it, and set activeDeadlineSeconds.")
                .end();
        }
        "Replace" if succeeded.is_none() && jobs.len() == 1 && due("metadata.creationTimestamp") < last => {
            if_broken(flow)?;
            let text = format!(
                "No Job of {id} has finished: with the concurrencyPolicy Replace, each run stops the one before it."
            );
            return doubt("runs-replaced", id, text).fix("Use Forbid, or a longer interval.").end();
        }
        _ => {}
    }
    if let active @ 2.. = cron.list("status.active").len() {
        chain.note(format!("{active} of its Jobs run at once, as its concurrencyPolicy is Allow."));
    }
    // A run that has only begun does not show that the fault is gone.
    let is_broken = matches!(&flow, Err(Stop::End(step)) if step.verdict == Verdict::Broken);
    if !is_broken && let Some(previous) = jobs.get(1).filter(|job| job.condition("Failed", "True").is_some())
    {
        noting(
            if_broken(job(&mut chain.branch(), previous)),
            "That is its previous run; the latest has not ended yet.",
        )?;
    }
    flow
}

fn schedule(chain: &mut Chain<'_>, cron: &Value) -> Flow {
    let facts = chain.facts;
    let id = cron.id();
    let schedule = cron.text("spec.schedule");
    let last = cron.time("status.lastScheduleTime");
    let next = next_run(cron, facts.now);
    if next.is_none() && Schedule::parse(schedule).is_ok() {
        return stopped(
            "schedule",
            id.clone(),
            format!("{id} never runs: no date matches its schedule {schedule:?}."),
        )
        .end();
    }

    let deadline = cron.maybe_int("spec.startingDeadlineSeconds");
    let reasons =
        ["FailedCreate", "UnknownTimeZone", "UnparseableSchedule", "InvalidSchedule", "MissSchedule"];
    let event = facts.event(cron, &reasons).optional()?.flatten();
    // The schedule may have been corrected since.
    let event = event.filter(|event| {
        next.is_none() || !matches!(event.text("reason"), "InvalidSchedule" | "UnparseableSchedule")
    });
    match event.filter(|event| event_time(event) > last && cron.list("status.active").is_empty()) {
        Some(event) if event["reason"] == "FailedCreate" => {
            return admission::refusal(chain, cron, "Jobs cannot be created", event.text("message"));
        }
        Some(event) => {
            return broken("schedule", id.clone(), format!("{id} does not start its Job."))
                .with([event.text("message")])
                .with(deadline.map(|seconds| format!("Its startingDeadlineSeconds is {seconds}.")))
                .end();
        }
        None if deadline == Some(0) => {
            return broken(
                "schedule",
                id.clone(),
                format!("{id} misses every run: its startingDeadlineSeconds is 0."),
            )
            .fix("Raise or remove it.")
            .end();
        }
        None => {}
    }

    let zone = cron.at("spec.timeZone").as_str().unwrap_or("UTC, unless the server sets TZ");
    let next = next.map(|next| format!("; the next run is in {}", span(next.duration_since(facts.now))));
    chain.ok(id.clone(), format!("{id} has the schedule {schedule:?} ({zone}){}", next.unwrap_or_default()));
    if schedule.starts_with("* ") && !schedule.starts_with("* * ") {
        chain.note("The first field is the minute, so it runs every minute of those hours, and only then.");
    }
    Ok(())
}
