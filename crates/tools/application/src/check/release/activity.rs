//! Looks for signs that a release which does not answer yet is working: new log lines, writes to a volume, or the header
//! `Retry-After`.
//!
//! A broken site logs and writes too, whenever it gets a request. So the signs are collected in the pause between two
//! observations, in which the command sends none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::path::query_value;
use client::{JsonApi, Resource};
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use pod_report::Report;

use super::log_lines::{News, SeenLines};
use super::{Container, NODE_TIMEOUT, PARALLEL_CONTAINERS, is_running, pods_of};
use crate::model::Application;
use crate::object_ref::{ObjectRef, name_of};
use crate::verdict::{Observation, PodPage, WorkingPorts};
use crate::workload::{Readiness, Workload, container_statuses, is_ready};

/// How long a program may take to log a request that it has answered.
const LOGGING_DELAY: Duration = Duration::from_millis(300);
const LOG_LINES: usize = 200;
const LOG_BYTES_MAX: usize = 256 << 10;
/// A database that writes this many bytes in a second does more than its housekeeping.
const BUSY_BYTES_PER_SECOND: u64 = 512 << 10;
/// How much longer than its last, crashed run a container must have run before it is out of its crash loop.
const CRASH_MARGIN: SignedDuration = SignedDuration::from_secs(10);

/// A workload's part in a release that does not answer. It decides what counts as a sign of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// The workload has new images, and fails.
    Failing,
    /// The workload has new images, and only workloads with their old images fail, such as a proxy in front of it.
    BehindFailure,
    /// The workload has new images, but so has another one that fails.
    BesideFailure,
    /// The workload has its old images. It may be a proxy, or the database that the release migrates.
    Unchanged,
}

/// A workload that may show signs of work.
#[derive(Debug)]
pub(in crate::check) struct Subject {
    pub workload: ObjectRef,
    /// Whether the workload has new images and is in a crash loop, so that its lines and writes are no work.
    pub is_crashing: bool,
    role: Role,
    containers: Vec<Container>,
    /// The paths of the workload's claims and host paths, each with whether another workload may write there too.
    mounts: BTreeMap<String, bool>,
    /// Whether the workload serves a web page, so that it is no database.
    has_page: bool,
    /// A page that does not work yet.
    failing_page: Option<PodPage>,
}

/// A sign that a release is working.
#[derive(Clone, Debug)]
pub(in crate::check) struct Sign {
    pub workload: ObjectRef,
    /// A sentence without its full stop, such as `deployment/web writes to /config`. It never quotes a log.
    pub text: String,
}

impl Subject {
    /// Returns the workloads of a namespace that may show signs of work. `changed` are the workloads with new images,
    /// `failing` those that the command waits for, and `before` the ports that worked on the old images.
    pub fn find(
        now: &Observation,
        changed: &BTreeSet<ObjectRef>,
        failing: &BTreeSet<ObjectRef>,
        before: &WorkingPorts,
    ) -> Vec<Subject> {
        let mut subjects = Vec::new();
        for (application, _) in now.verdicts() {
            for workload in &application.workloads {
                let role = match (changed.contains(&workload.object), failing.contains(&workload.object)) {
                    (true, true) => Role::Failing,
                    (true, false) if changed.is_disjoint(failing) => Role::BehindFailure,
                    (true, false) => Role::BesideFailure,
                    (false, _) => Role::Unchanged,
                };

                let mut subject = Subject::new(now, application, workload, role, before);
                subject.failing_page.take_if(|_| !failing.contains(&workload.object));
                subjects.push(subject);
            }
        }
        subjects
    }

    fn new(
        now: &Observation,
        application: &Application,
        workload: &Workload,
        role: Role,
        before: &WorkingPorts,
    ) -> Subject {
        // During a rolling update, the ready pods are those of the old images.
        let is_rolling = workload.readiness == Readiness::NotReady && !pods_of(now, workload).all(is_ready);
        let pods: Vec<&Pod> = pods_of(now, workload).filter(|pod| !is_rolling || !is_ready(pod)).collect();

        let mut containers = Vec::new();
        let mut has_crashed = false;
        for pod in &pods {
            for status in container_statuses(pod) {
                if is_crashing(status, Timestamp::now()) {
                    has_crashed = true;
                } else if is_running(status) {
                    containers.push(Container::new(workload, pod, status));
                }
            }
        }

        // The ports of an unready workload are not examined.
        let earlier_page = before.page_of(&workload.object);
        let ports = now.ports().filter(|port| port.workload == workload.object);
        let page =
            ports.filter_map(|port| Some((port.status(), PodPage::of(port)?))).max_by_key(|page| page.0);
        let unready_page = pods.first().filter(|pod| !is_ready(pod)).zip(earlier_page.clone());
        let unready_page = unready_page.map(|(pod, (number, url))| PodPage {
            namespace: workload.object.namespace.clone(),
            pod: name_of(&pod.metadata).to_owned(),
            number,
            url,
        });

        Subject {
            workload: workload.object.clone(),
            is_crashing: has_crashed && role != Role::Unchanged,
            role,
            containers,
            mounts: mounts_of(application, workload),
            has_page: page.is_some() || earlier_page.is_some(),
            failing_page: page.map(|(_, page)| page).or(unready_page),
        }
    }

    /// Whether the containers' logs or writes can be a sign of work.
    fn is_worth_watching(&self) -> bool {
        self.role != Role::Unchanged || !self.has_page && !self.mounts.is_empty()
    }

    /// Returns the sign of work in what one of the workload's containers has done during a pause of `seconds`.
    fn sign_in(&self, heard: &Heard, seconds: u64) -> Option<Sign> {
        // A program that has opened no port yet is still starting, even if no port is expected of it.
        let is_deaf = heard.report.sockets.as_ref().is_some_and(|sockets| sockets.tcp.is_empty());
        let is_starting = self.role == Role::Failing || self.role == Role::BehindFailure && is_deaf;

        let usage = heard.report.usage.clone().unwrap_or_default();
        let bytes = usage.written_bytes.unwrap_or(0);
        let is_busy = !self.has_page && bytes >= BUSY_BYTES_PER_SECOND * seconds;
        let written = usage
            .mounts
            .iter()
            .filter(|mount| mount.is_written)
            .find(|mount| self.mounts.get(&mount.path).is_some_and(|is_shared| !is_shared || bytes > 0));

        let weakest_news = if self.role <= Role::BehindFailure { News::OtherNumbers } else { News::Progress };
        let text = match written {
            _ if heard.news >= Some(weakest_news) => "logs new lines".to_owned(),
            Some(mount) if is_starting || is_busy => format!("writes to {}", mount.path),
            _ => return None,
        };
        Some(self.sign(&text))
    }

    fn sign(&self, text: &str) -> Sign {
        Sign { workload: self.workload.clone(), text: format!("{} {text}", self.workload) }
    }
}

/// Returns the paths at which the workload mounts data that it may write, each with whether another workload may write
/// that data too. An init container may have other paths.
fn mounts_of(application: &Application, workload: &Workload) -> BTreeMap<String, bool> {
    let mut paths = BTreeMap::new();
    if let Some(spec) = &workload.template.spec {
        let mounts =
            spec.init_containers.iter().flatten().flat_map(|init| init.volume_mounts.iter().flatten());
        paths.extend(mounts.map(|mount| (mount.mount_path.trim_end_matches('/').to_owned(), true)));
    }

    for data in &application.data {
        let writable = data.mounts.iter().filter(|mount| !mount.is_read_only);
        let is_shared = writable.clone().any(|mount| mount.workload != workload.object);
        let own = writable.filter(|mount| mount.workload == workload.object);
        paths.extend(own.map(|mount| (mount.path.trim_end_matches('/').to_owned(), is_shared)));
    }
    paths
}

/// Whether the container has crashed, and has not run clearly longer since than it did before the crash. Programs often
/// crash while their database starts, and migrate afterwards.
fn is_crashing(status: &ContainerStatus, now: Timestamp) -> bool {
    if let Some(end) = status.state.as_ref().and_then(|state| state.terminated.as_ref()) {
        return end.exit_code != 0;
    }
    // Some programs exit once on purpose, to start afresh after a migration.
    let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let Some(end) = last.filter(|end| end.exit_code != 0 || status.restart_count > 1) else { return false };

    let start = status.state.as_ref().and_then(|state| state.running.as_ref()?.started_at.as_ref());
    let Some(start) = start else { return true };
    let lasted = end.started_at.as_ref().zip(end.finished_at.as_ref());
    let lasted = lasted.map(|(began, ended)| ended.0.duration_since(began.0)).unwrap_or_default();
    now.duration_since(start.0) < lasted + CRASH_MARGIN
}

/// What one container has done during a pause.
#[derive(Default)]
struct Heard {
    news: Option<News>,
    report: Report,
}

/// The memory of a search for signs of work.
#[derive(Default)]
pub(in crate::check) struct Activity {
    /// The lines that each container has logged, by its workload and name. They outlast its restarts.
    seen: BTreeMap<(ObjectRef, String), SeenLines>,
}

impl Activity {
    /// Watches the `subjects` for about `seconds`, and returns a sign of work if they show one.
    pub async fn listen(&mut self, api: &JsonApi, subjects: &[Subject], seconds: u64) -> Option<Sign> {
        let retry = asks_to_retry(api, subjects).await;
        tokio::time::sleep(LOGGING_DELAY).await;

        let mut watched: Vec<(&Subject, &Container)> = Vec::new();
        for role in [Role::Failing, Role::BehindFailure, Role::BesideFailure, Role::Unchanged] {
            for subject in
                subjects.iter().filter(|subject| subject.role == role && subject.is_worth_watching())
            {
                watched.extend(subject.containers.iter().map(|container| (subject, container)));
            }
        }
        watched.truncate(PARALLEL_CONTAINERS);

        let recordings = watched.iter().map(|(subject, container)| record(api, subject, container, seconds));
        let recordings = join_all(recordings).await;

        let mut signs = Vec::new();
        for ((subject, container), recording) in watched.into_iter().zip(recordings) {
            let key = (subject.workload.clone(), container.name.clone());
            let is_known = self.seen.contains_key(&key);
            let seen = self.seen.entry(key).or_default();

            // A line that only counts on, while the command sends requests, may be counting these.
            let earlier =
                seen.add(&recording.log_before).filter(|news| is_known && *news > News::OtherNumbers);
            let news = earlier.max(seen.add(&recording.log_after));
            signs.extend(subject.sign_in(&Heard { news, report: recording.report }, seconds));
        }
        signs.into_iter().next().or(retry)
    }
}

/// Returns a sign of work if a failing page has the header `Retry-After`. A proxy may send that header for a program
/// that only crashes.
async fn asks_to_retry(api: &JsonApi, subjects: &[Subject]) -> Option<Sign> {
    if subjects.iter().any(|subject| subject.is_crashing) {
        return None;
    }

    let visits = subjects.iter().map(async |subject| {
        let visit = subject.failing_page.as_ref()?.visit(api).await;
        visit.asks_to_retry.then(|| subject.sign("answers with Retry-After"))
    });
    join_all(visits).await.into_iter().flatten().next()
}

/// The end of a container's log before and after a pause, and its node's report on the pause.
struct Recording {
    log_before: String,
    report: Report,
    log_after: String,
}

async fn record(api: &JsonApi, subject: &Subject, container: &Container, seconds: u64) -> Recording {
    let log_before = read_log(api, subject, container).await;
    // A node that cannot report answers at once.
    let pause = tokio::time::sleep(Duration::from_secs(seconds));
    let (report, ()) = futures::join!(container.usage(api, seconds), pause);

    // Without the first log, all lines of the second would seem new.
    let log_after = if log_before.is_some() { read_log(api, subject, container).await } else { None };
    Recording { log_before: log_before.unwrap_or_default(), report, log_after: log_after.unwrap_or_default() }
}

async fn read_log(api: &JsonApi, subject: &Subject, container: &Container) -> Option<String> {
    if subject.role == Role::Unchanged {
        return None;
    }

    let pod = Resource::of::<Pod>().object_path(Some(&container.namespace), &container.pod).ok()?;
    let name = query_value(&container.name);
    let path = format!("{pod}/log?container={name}&tailLines={LOG_LINES}&limitBytes={LOG_BYTES_MAX}");
    api.with_timeout(NODE_TIMEOUT).text(&path).await.ok()
}

#[cfg(test)]
mod tests {
    use pod_report::{MountUsage, Sockets, Usage};
    use serde_json::json;

    use super::*;

    fn subject(role: Role, is_shared: bool) -> Subject {
        Subject {
            workload: ObjectRef::new("Deployment", "home", "web"),
            is_crashing: false,
            role,
            containers: Vec::new(),
            mounts: [("/data".to_owned(), is_shared)].into(),
            has_page: false,
            failing_page: None,
        }
    }

    fn writing(path: &str, bytes: u64) -> Heard {
        let mounts = vec![MountUsage { path: path.into(), is_written: true, ..MountUsage::default() }];
        let sockets = Sockets { tcp: vec!["0.0.0.0:5432".parse().unwrap()], udp: Vec::new() };
        let usage = Usage { mounts, written_bytes: Some(bytes) };
        Heard {
            news: None,
            report: Report { usage: Some(usage), sockets: Some(sockets), ..Report::default() },
        }
    }

    fn logging(news: News) -> Heard {
        Heard { news: Some(news), ..Heard::default() }
    }

    #[test]
    fn the_background_work_of_a_workload_that_does_not_fail_is_no_sign() {
        for (case, role, is_shared, heard, is_sign) in [
            ("a migration", Role::Failing, false, writing("/data", 0), true),
            ("temporary files", Role::Failing, false, writing("/tmp", 4096), false),
            ("a neighbour's writes to a shared volume", Role::Failing, true, writing("/data", 0), false),
            ("an idle database", Role::Unchanged, false, writing("/data", 8192), false),
            ("an idle database with a new image", Role::BehindFailure, false, writing("/data", 8192), false),
            ("a database that is being migrated", Role::Unchanged, false, writing("/data", 9 << 20), true),
            ("a migration behind a proxy", Role::BehindFailure, false, logging(News::OtherNumbers), true),
            ("a worker's log", Role::BesideFailure, false, logging(News::OtherWords), false),
            ("a worker's progress", Role::BesideFailure, false, logging(News::Progress), true),
        ] {
            assert_eq!(subject(role, is_shared).sign_in(&heard, 2).is_some(), is_sign, "{case}");
        }
    }

    #[test]
    fn a_container_has_left_its_crash_loop_once_it_clearly_outlasts_its_last_run() {
        let at = |seconds: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds);
        let crash = json!({"terminated": {"exitCode": 1, "startedAt": at(0), "finishedAt": at(20)}});
        let status = json!({"name": "web", "restartCount": 3, "lastState": crash,
            "state": {"running": {"startedAt": at(30)}}});
        let status: ContainerStatus = serde_json::from_value(status).unwrap();

        assert!(is_crashing(&status, at(55)));
        assert!(!is_crashing(&status, at(65)));
    }
}
