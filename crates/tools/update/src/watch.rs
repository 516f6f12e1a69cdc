//! Judges whether an application answers: its pods are ready and do not restart, `why` finds nothing wrong with its
//! Services, and its addresses answer without a server error. Only what worked before the update is demanded.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use application::{Address, AddressKind, Application, ObjectRef, Readiness, Workload};
use client::JsonApi;
use k8s_openapi::api::core::v1::Pod;
use outbound::{Addresses, Body, Reuse, Trust};
use why::{Question, Verdict};

use crate::journal::{Baseline, Change, Journal};
use crate::reference::digest_in;
use crate::services;
use crate::survey::{Survey, find_container, has_ended, statuses};
use crate::workloads::{Version, present_image};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Programs often crash while their database starts. After so long and so many restarts, that is no longer the reason.
const CRASH_PATIENCE: Duration = Duration::from_secs(60);
const CRASHES_MIN: i32 = 3;

#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub struct Patience {
    /// How long the application may take to answer, for example to migrate its database
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = terminal::duration::positive, requires = "target")]
    pub wait_timeout: Duration,
    /// How long it must then go on answering without a restart
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = terminal::duration::parse, requires = "target")]
    pub watch: Duration,
}

pub enum Outcome {
    Answers,
    /// What is wrong, a line each.
    Fails(Vec<String>),
    /// Somebody else has changed the image of this workload.
    Superseded(String),
}

#[derive(Default)]
struct Observation {
    problems: Vec<String>,
    /// The workloads among them.
    unready: Vec<ObjectRef>,
    /// Whether each of those keeps crashing.
    is_crashing: bool,
    /// Whether a Job has failed, after which waiting is pointless.
    has_failed: bool,
    /// By the name and UID of each pod.
    restarts: BTreeMap<(String, String), i32>,
}

#[derive(Debug, PartialEq)]
enum Decision {
    Wait,
    Accept,
    Reject,
}

/// Follows the observations over time. Pure.
#[derive(Default)]
struct Judge {
    good_since: Option<Duration>,
    restarts: BTreeMap<(String, String), i32>,
}

impl Judge {
    fn decide(&mut self, seen: &Observation, now: Duration, patience: Patience) -> Decision {
        let has_restarted = std::mem::replace(&mut self.restarts, seen.restarts.clone()) != seen.restarts;
        let is_late = now >= patience.wait_timeout;

        if !seen.problems.is_empty() {
            self.good_since = None;
            let is_hopeless = seen.has_failed || seen.is_crashing && now >= CRASH_PATIENCE;
            return if is_late || is_hopeless { Decision::Reject } else { Decision::Wait };
        }
        if has_restarted && self.good_since.take().is_some() && is_late {
            return Decision::Reject;
        }

        let since = *self.good_since.get_or_insert(now);
        if now - since >= patience.watch { Decision::Accept } else { Decision::Wait }
    }
}

/// Finds out what works now. The `members` are the application and its companions.
pub async fn baseline(api: &JsonApi, survey: &Survey, members: &[&Application]) -> Result<Baseline> {
    let mut baseline = Baseline::default();
    for application in members {
        let running = application.workloads.iter().filter(|workload| workload.desired_pods > 0);
        let ready = running.filter(|workload| workload.readiness == Readiness::Ready);
        baseline.workloads.extend(ready.map(|workload| workload.object.to_string()));
        let jobs = application.workloads.iter().filter(|job| services::must_succeed(application, job));
        baseline.workloads.extend(jobs.map(|job| job.object.to_string()));

        for service in application.parts.iter().filter(|part| part.kind == "Service") {
            if service_problem(api, &service.namespace, &service.name).await?.is_none() {
                baseline.services.insert(service.name.clone());
            }
        }
        for address in application.addresses.iter().filter(|address| address.url.is_some()) {
            match visit(survey, address).await {
                Ok(()) => baseline.addresses.extend([key(address)]),
                Err(error) => {
                    terminal::note!("note: {address} is not watched, because it fails already: {error:#}")
                }
            }
        }
    }
    Ok(baseline)
}

/// Waits until the application has answered on this version for long enough, or the patience has run out.
pub async fn watch(
    api: &JsonApi,
    journal: &Journal,
    version: Version,
    patience: Patience,
) -> Result<Outcome> {
    let began = Instant::now();
    let mut judge = Judge::default();

    loop {
        let observing = async {
            let survey = Survey::read(api, Some(&journal.namespace)).await?.complete()?;
            anyhow::Ok((observe(api, &survey, journal, version).await?, survey))
        };

        // A silent API server says nothing about the application, and must not cost its data.
        match observing.await {
            Err(error) if began.elapsed() >= patience.wait_timeout + patience.watch => return Err(error),
            Err(error) => tracing::debug!(error = format!("{error:#}"), "failed to observe the application"),
            Ok((seen, survey)) => {
                let is_foreign =
                    |change: &&Change| present_image(&survey, change) != Some(version.image(change));
                if let Some(change) = journal.changes.iter().find(is_foreign) {
                    return Ok(Outcome::Superseded(change.workload()));
                }

                tracing::debug!(problems = ?seen.problems, "observed the application");
                match judge.decide(&seen, began.elapsed(), patience) {
                    Decision::Accept => return Ok(Outcome::Answers),
                    Decision::Reject => return Ok(Outcome::Fails(explain(api, seen).await)),
                    Decision::Wait => {}
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn observe(api: &JsonApi, survey: &Survey, journal: &Journal, version: Version) -> Result<Observation> {
    let mut seen = observe_workloads(survey, journal, version);
    if !seen.problems.is_empty() {
        return Ok(seen);
    }

    let addresses = || survey.listing.applications.iter().flat_map(|application| &application.addresses);
    for wanted in &journal.baseline.addresses {
        match addresses().find(|address| address.url.is_some() && key(address) == *wanted) {
            Some(address) => {
                seen.problems
                    .extend(visit(survey, address).await.err().map(|error| format!("{address}: {error:#}")));
            }
            None => seen.problems.push(format!("{wanted} is no longer published")),
        }
    }
    for service in &journal.baseline.services {
        seen.problems.extend(service_problem(api, &journal.namespace, service).await?);
    }
    Ok(seen)
}

fn observe_workloads(survey: &Survey, journal: &Journal, version: Version) -> Observation {
    let mut seen = Observation::default();
    let mut crashing = 0;

    for workload in survey.workloads().filter(|workload| workload.desired_pods > 0) {
        let changes = Vec::from_iter(journal.changes.iter().filter(|change| change.is_of(workload)));
        let has_worked = journal.baseline.workloads.contains(&workload.object.to_string());
        if !has_worked && (changes.is_empty() || version == Version::Old) {
            continue;
        }

        let pods = Vec::from_iter(survey.pods_of(workload).into_iter().filter(|pod| !has_ended(pod)));
        let restarts = |pod: &Pod| statuses(pod).map(|status| status.restart_count).sum::<i32>();
        for pod in &pods {
            let id =
                (pod.metadata.name.clone().unwrap_or_default(), pod.metadata.uid.clone().unwrap_or_default());
            seen.restarts.insert(id, restarts(pod));
        }

        let is_changed = |pod: &Pod| changes.iter().all(|change| runs(pod, change, version));
        if workload.readiness != Readiness::Ready || !pods.iter().all(|pod| is_changed(pod)) {
            seen.problems.push(describe_unready(workload));
            seen.unready.push(workload.object.clone());
            let crashes = |pod: &&Pod| !changes.is_empty() && is_changed(pod) && restarts(pod) >= CRASHES_MIN;
            crashing += usize::from(pods.iter().any(crashes));
        }
    }

    // A Job that has returned does not run again.
    let is_demanded = |job: &&Workload| {
        version == Version::New
            && journal.changes.iter().any(|change| change.is_of_job() && change.is_of(job))
            && journal.baseline.workloads.contains(&job.object.to_string())
    };
    for job in survey.workloads().filter(is_demanded).filter(|job| job.readiness != Readiness::Completed) {
        let has_failed = job.readiness == Readiness::Failed;
        seen.problems.push(format!(
            "{} has {}",
            job.object,
            if has_failed { "failed" } else { "not finished" }
        ));
        seen.unready.push(job.object.clone());
        seen.has_failed |= has_failed;
    }

    seen.is_crashing = crashing > 0 && crashing == seen.unready.len();
    seen
}

/// Compares only the digests, because a webhook may give a pod the name of a mirror.
fn runs(pod: &Pod, change: &Change, version: Version) -> bool {
    let container = pod.spec.as_ref().and_then(|spec| find_container(spec, &change.container));
    container.and_then(|container| digest_in(container.image.as_deref()?)) == digest_in(version.image(change))
}

fn describe_unready(workload: &Workload) -> String {
    match workload.ready_pods < workload.desired_pods {
        true => {
            format!("{} has {} of {} pods ready", workload.object, workload.ready_pods, workload.desired_pods)
        }
        false => format!("{} has not replaced its pods", workload.object),
    }
}

/// Adds what `why` knows about the unready workloads, while their pods still exist.
async fn explain(api: &JsonApi, seen: Observation) -> Vec<String> {
    let mut lines = seen.problems;
    if lines.is_empty() {
        lines.push("its containers keep restarting".into());
    }

    for ObjectRef { kind, namespace, name } in &seen.unready {
        let question = Question::Object(why::Object::new(kind, Some(namespace), name));
        if let Ok(answer) = why::ask(api.kube(), &question, why::Options { probe: true }).await {
            let steps = answer.steps.into_iter().filter(|step| step.verdict >= Verdict::Waiting);
            lines.extend(steps.flat_map(|step| std::iter::once(step.text).chain(step.evidence)));
        }
    }
    lines
}

/// `why` also sends a request to the pods of a web Service, which may have no address outside the cluster.
async fn service_problem(api: &JsonApi, namespace: &str, name: &str) -> Result<Option<String>> {
    let question = Question::Object(why::Object::new("Service", Some(namespace), name));
    let answer = match why::ask(api.kube(), &question, why::Options { probe: true }).await {
        Err(why::Error::NotFound(object)) => return Ok(Some(format!("{object} does not exist"))),
        answer => answer?,
    };

    let is_problem =
        |step: &why::Step| step.verdict == Verdict::Broken || step.cause == Some("application-error");
    Ok(answer.steps.into_iter().find(is_problem).map(|step| step.text))
}

/// Names an address across the update, after which a published port may be on another node.
fn key(address: &Address) -> String {
    match address.kind {
        AddressKind::HostPort | AddressKind::NodePort => {
            format!("port {} of {}", address.port, address.source)
        }
        _ => address.to_string(),
    }
}

/// The address of the proxy, because this machine may not resolve a site's name, or only to a cache before it.
fn proxy_of(survey: &Survey, address: &Address) -> Option<IpAddr> {
    let objects = &survey.objects;
    if address.kind == AddressKind::Route {
        let route = objects
            .routes
            .iter()
            .find(|route| ObjectRef::of("HTTPRoute", &route.metadata) == address.source)?;
        let is_parent = |id: ObjectRef| route.gateways().any(|parent| parent == id);
        let gateways =
            objects.gateways.iter().filter(|gateway| is_parent(ObjectRef::of("Gateway", &gateway.metadata)));
        return gateways.flat_map(|gateway| gateway.addresses()).find_map(|text| text.parse().ok());
    }

    let ingress = objects
        .ingresses
        .iter()
        .find(|ingress| ObjectRef::of("Ingress", &ingress.metadata) == address.source)?;
    let entries = ingress.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?;
    entries.iter().find_map(|entry| entry.ip.as_ref()?.parse().ok())
}

/// The application's addresses that were not watched, and that answer with a server error now. One that stays silent may
/// be no web page at all.
pub async fn lasting_errors(survey: &Survey, journal: &Journal) -> Vec<String> {
    let own = survey.listing.named(&journal.application).into_iter().flat_map(|own| &own.addresses);
    let mut errors = Vec::new();
    for address in own.filter(|own| own.url.is_some() && !journal.baseline.addresses.contains(&key(own))) {
        let error = request(survey, address).await.ok().filter(http::StatusCode::is_server_error);
        errors.extend(error.map(|status| format!("{address} still answers {status}")));
    }
    errors
}

/// Fails without an answer, and with a server error.
async fn visit(survey: &Survey, address: &Address) -> Result<()> {
    let status = request(survey, address).await?;
    anyhow::ensure!(!status.is_server_error(), "it answers {status}");
    Ok(())
}

/// The request has no credentials, so any certificate will do.
async fn request(survey: &Survey, address: &Address) -> Result<http::StatusCode> {
    let tls = Some(Arc::new(Trust::Anybody.tls_config()?));
    let client = outbound::Client::new(outbound::Config { tls, reuse: Reuse::Never, ..Default::default() });

    let url = address.url.as_deref().unwrap_or_default();
    let mut request = http::Request::get(url).header(http::header::USER_AGENT, "isopod-update");
    if let Some(proxy) = proxy_of(survey, address) {
        request = request.extension(Addresses::Known(vec![SocketAddr::new(proxy, address.port.try_into()?)]));
    }

    let response = tokio::time::timeout(REQUEST_TIMEOUT, client.send(request.body(Body::empty())?)).await;
    Ok(response.ok().context("it does not answer")??.status())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is an observation, ten seconds after the last: good, bad, crashing, failed, or good after a restart.
    fn decide(observations: &str) -> (usize, Decision) {
        let patience = Patience { wait_timeout: Duration::from_secs(100), watch: Duration::from_secs(30) };
        let mut judge = Judge::default();
        let mut restarts = 0;

        for (index, letter) in observations.chars().enumerate() {
            restarts += i32::from(letter == 'r');
            let seen = Observation {
                problems: Vec::from_iter("bcf".contains(letter).then(String::new)),
                is_crashing: letter == 'c',
                has_failed: letter == 'f',
                restarts: [(Default::default(), restarts)].into(),
                ..Observation::default()
            };
            match judge.decide(&seen, Duration::from_secs(10 * index as u64), patience) {
                Decision::Wait => {}
                decision => return (index, decision),
            }
        }
        (observations.len(), Decision::Wait)
    }

    #[test]
    fn an_application_must_answer_without_a_break_but_may_take_its_time_to_begin() {
        for (observations, expected) in [
            ("gggggg", (3, Decision::Accept)),
            ("ggbgggg", (6, Decision::Accept)),
            ("ggrgggg", (5, Decision::Accept)),
            ("ccccrggg", (7, Decision::Accept)),
            ("bbbbbbbbbgggg", (12, Decision::Accept)),
            ("bbbbbbbbbbbb", (10, Decision::Reject)),
            ("cccccccccccc", (6, Decision::Reject)),
            ("bfff", (1, Decision::Reject)),
            ("grgrgrgrgrgrgr", (11, Decision::Reject)),
        ] {
            assert_eq!(decide(observations), expected, "{observations}");
        }
    }
}
