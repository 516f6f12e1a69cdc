//! Remembers how the old version of an application behaved, and names the differences of a release that are neither
//! success nor failure: a new login, a front page that ends elsewhere, and data that nothing uses any more.
//!
//! A release that looks for its data in another directory starts empty, answers well, and offers its visitors to
//! create the first administrator. But a good release may have just the same symptoms.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::JsonApi;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use pod_report::MountUsage;
use serde::{Deserialize, Serialize};

use super::{Container, PARALLEL_CONTAINERS, is_running, pods_of};
use crate::browser::Url;
use crate::data::Data;
use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::verdict::{Fault, Observation, PodPage, Port, State, WorkingPorts};
use crate::workload::container_statuses;

/// The end of a page that redirects to a host outside its application, such as a shared login.
const ANOTHER_SITE: &str = "another site";
/// For how many seconds the old version's volumes are watched, without requests and again with them.
const OLD_VERSION_SECONDS: u64 = 1;
/// For how many seconds a release's volumes are watched, look after look, until each was seen in use. A program may
/// open its files late.
const RELEASE_SECONDS: [u64; 4] = [0, 1, 3, 5];
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// How closely the old version's use of its data is examined.
#[derive(Clone, Copy, PartialEq)]
pub enum Thoroughness {
    /// Finds the files that are held open. It takes no time, which suits a command that may change no image.
    Glance,
    /// Also finds the files that are opened only for the front page, or for each write. It takes two seconds.
    Watch,
}

/// Where the front pages of a namespace ended before a change of images, and which data was in use. An update stores it
/// in its journal entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Footprint {
    /// The path at which each page ended after its redirects, or [`ANOTHER_SITE`], by [`Port::key`].
    page_ends: BTreeMap<String, String>,
    /// The [names](Data::name) of the data that was in use, by the name of its application.
    used_data: BTreeMap<String, BTreeSet<String>>,
}

/// Whether the fault is only that a page which was open `before` asks for a login now. After a change of images, that is
/// no failure, and [`Footprint::doubts`] names it.
pub fn is_new_login(fault: &Fault, before: &WorkingPorts) -> bool {
    matches!(fault.state, State::FailsWith(401 | 403))
        && fault.port.as_ref().is_some_and(|port| before.good_status(port).is_some())
}

impl Footprint {
    /// Records the behaviour of these `applications` of the observation `now`.
    pub async fn take(
        api: &JsonApi,
        now: &Observation,
        applications: &[&Application],
        thoroughness: Thoroughness,
    ) -> Footprint {
        let mut footprint = Footprint::default();
        for port in ports_of(now, applications) {
            footprint.page_ends.extend(end_of(port).map(|end| (port.key(), end)));
        }

        let users =
            Users::new(now, applications.iter().flat_map(|own| own.data.iter().map(|data| (*own, data))));
        let (quiet, visited) = match thoroughness {
            Thoroughness::Glance => {
                let only = users.look(api, 0, &[]).await;
                (only.clone(), only)
            }
            Thoroughness::Watch => {
                let pages = pages_of(now, applications);
                (
                    users.look(api, OLD_VERSION_SECONDS, &[]).await,
                    users.look(api, OLD_VERSION_SECONDS, &pages).await,
                )
            }
        };

        for ((own, quiet), visited) in users.data.iter().zip(quiet).zip(visited) {
            if quiet.zip(visited).is_some_and(|(quiet, visited)| is_habit(&quiet, &visited)) {
                footprint
                    .used_data
                    .entry(own.application.name.clone())
                    .or_default()
                    .insert(own.data.name.clone());
            }
        }
        footprint
    }

    pub fn is_empty(&self) -> bool {
        *self == Footprint::default()
    }

    /// Returns the differences of these `applications` that only their owner can judge, each as a sentence without its
    /// full stop. `changed` are the workloads with new images, and `before` the ports that worked on the old ones.
    pub async fn doubts(
        &self,
        api: &JsonApi,
        now: &Observation,
        applications: &[&Application],
        changed: &BTreeSet<ObjectRef>,
        before: &WorkingPorts,
    ) -> Vec<String> {
        let mut doubts = Vec::new();
        for port in ports_of(now, applications) {
            let Some(doubt) = self.doubt_about_page(port, before, None) else { continue };
            // A part of the path that differs with each request is a token.
            let again = match PodPage::of(port) {
                Some(page) => page.visit(api).await.ends_at,
                None => None,
            };
            doubts.extend(again.map_or(Some(doubt), |url| self.doubt_about_page(port, before, Some(&url))));
        }

        doubts.extend(self.unused_data(api, now, applications, changed).await);
        doubts
    }

    /// `again` is where a second request for the page has ended.
    fn doubt_about_page(&self, port: &Port, before: &WorkingPorts, again: Option<&Url>) -> Option<String> {
        let page = format!("{} of {}", port.url.as_ref()?, port.workload);
        if let (Some(status @ (401 | 403)), Some(earlier)) = (port.status(), before.good_status(port)) {
            return Some(format!(
                "{page} asks for a login with {status}, but answered with {earlier} before"
            ));
        }

        let (earlier, end) = (self.page_ends.get(&port.key())?, end_of(port)?);
        let again = again.map_or(end.as_str(), |url| url.uri.path());
        (!is_same_page(earlier, &end, again))
            .then(|| format!("{page} ends at {end}, but ended at {earlier} before"))
    }

    async fn unused_data(
        &self,
        api: &JsonApi,
        now: &Observation,
        applications: &[&Application],
        changed: &BTreeSet<ObjectRef>,
    ) -> Vec<String> {
        let mut unused: Vec<(&Application, &Data)> = Vec::new();
        for application in applications {
            let Some(used) = self.used_data.get(&application.name) else { continue };
            let data = application.data.iter().filter(|data| used.contains(&data.name));
            let of_release =
                data.filter(|data| data.mounts.iter().any(|mount| changed.contains(&mount.workload)));
            unused.extend(of_release.map(|data| (*application, data)));
        }

        let pages = pages_of(now, applications);
        for seconds in RELEASE_SECONDS {
            let mut looks =
                Users::new(now, unused.iter().copied()).look(api, seconds, &pages).await.into_iter();
            // Data that cannot be examined raises no alarm.
            unused.retain(|_| looks.next().flatten().is_some_and(|usage| !usage.is_used()));
        }

        let sentences = unused.into_iter().filter_map(|(_, data)| {
            let mount = data.mounts.iter().find(|mount| changed.contains(&mount.workload))?;
            Some(format!(
                "nothing uses {} any more, which {} mounts at {}. The release may keep its data elsewhere",
                data.name, mount.workload, mount.path
            ))
        });
        sentences.collect()
    }
}

/// Whether the old version uses a mount in a way that its successor can be expected to repeat, unlike a download that
/// happens to run. It was watched once without requests (`quiet`), and once with them (`visited`).
fn is_habit(quiet: &MountUsage, visited: &MountUsage) -> bool {
    quiet.is_held && visited.is_held
        || quiet.is_written && visited.is_written
        || visited.is_opened && !quiet.is_opened
}

fn ports_of<'a>(now: &'a Observation, applications: &[&Application]) -> Vec<&'a Port> {
    let is_own = |port: &&Port| applications.iter().any(|application| application.contains(&port.workload));
    now.ports().filter(is_own).collect()
}

fn pages_of(now: &Observation, applications: &[&Application]) -> Vec<PodPage> {
    ports_of(now, applications).into_iter().filter_map(PodPage::of).collect()
}

/// Returns the path at which the port's page ends, with `*` for each token, or [`ANOTHER_SITE`]. `None` unless it ends
/// at a page or a login.
fn end_of(port: &Port) -> Option<String> {
    let last = match port.status()? {
        300..=399 => return Some(ANOTHER_SITE.to_owned()),
        ..300 | 401 | 403 => port.redirected_to.clone().or_else(|| Url::parse(port.url.as_ref()?))?,
        _ => return None,
    };

    // Java puts a session's ID after a semicolon.
    let path = last.uri.path().split(';').next().unwrap_or_default();
    let segments: Vec<&str> =
        segments(path).map(|segment| if is_token(segment) { "*" } else { segment }).collect();
    Some(format!("/{}", segments.join("/")))
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !segment.is_empty())
}

/// Whether a segment of a path is a number, a version or a random ID, and no name of a page.
fn is_token(segment: &str) -> bool {
    let digits = segment.chars().filter(char::is_ascii_digit).count();
    digits >= 3 || digits == segment.len() || digits > 0 && segment.len() >= 16 || segment.len() >= 32
}

/// Whether a page that ended at `earlier` is the same as one that has now ended at `first`, and then at `second`.
fn is_same_page(earlier: &str, first: &str, second: &str) -> bool {
    let [earlier, first, second]: [Vec<&str>; 3] =
        [earlier, first, second].map(|path| segments(path).collect());
    let is_random = |index: usize| second.len() == first.len() && second[index] != first[index];
    let is_same = |index: usize| earlier[index] == first[index] || is_random(index);

    earlier.len() == first.len() && (0..first.len()).all(is_same)
}

/// One claim or host path, with its mounts in running containers.
struct MountedData<'a> {
    application: &'a Application,
    data: &'a Data,
    /// Each mount as an index into [`Users::containers`] and a path in that container.
    mounts: Vec<(usize, &'a str)>,
}

/// Some data, and the running containers that mount it.
#[derive(Default)]
struct Users<'a> {
    data: Vec<MountedData<'a>>,
    containers: Vec<Container>,
}

impl<'a> Users<'a> {
    fn new(now: &Observation, all: impl Iterator<Item = (&'a Application, &'a Data)>) -> Users<'a> {
        let mut users = Users::default();
        for (application, data) in all {
            let mut mounts = Vec::new();
            for mount in &data.mounts {
                let Some(workload) = application.workloads.iter().find(|own| own.object == mount.workload)
                else {
                    continue;
                };
                // One pod stands for all replicas.
                let Some(pod) = pods_of(now, workload).find(|pod| container_statuses(pod).any(is_running))
                else {
                    continue;
                };

                for status in container_statuses(pod).filter(|status| is_running(status)) {
                    let index = users.index_of(Container::new(workload, pod, status));
                    mounts.push((index, mount.path.trim_end_matches('/')));
                }
            }
            users.data.push(MountedData { application, data, mounts });
        }
        users
    }

    fn index_of(&mut self, container: Container) -> usize {
        let known =
            self.containers.iter().position(|own| own.pod == container.pod && own.name == container.name);
        known.unwrap_or_else(|| {
            self.containers.push(container);
            self.containers.len() - 1
        })
    }

    /// Watches the data for `seconds`, and requests the `pages` meanwhile. Returns how all containers together have used
    /// each of [`Users::data`], or `None` if that is unknown.
    async fn look(&self, api: &JsonApi, seconds: u64, pages: &[PodPage]) -> Vec<Option<MountUsage>> {
        let reports = stream::iter(&self.containers).map(|container| container.usage(api, seconds));
        let requests = async {
            loop {
                tokio::time::sleep(REQUEST_INTERVAL).await;
                join_all(pages.iter().map(|page| page.visit(api))).await;
            }
        };
        let reports: Vec<_> = reports.buffered(PARALLEL_CONTAINERS).take_until(requests).collect().await;

        let usage_of = |data: &MountedData<'_>| {
            let mut all = Vec::new();
            for (index, path) in &data.mounts {
                all.extend(
                    reports[*index].usage.as_ref()?.mounts.iter().find(|mount| mount.path == *path).cloned(),
                );
            }
            all.into_iter().reduce(MountUsage::merge)
        };
        self.data.iter().map(usage_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::Reply;
    use crate::verdict::tests::Site;

    /// Returns the port of a site whose front page ends as `end` says, such as `200 /notes`.
    fn port(end: &str) -> Port {
        let (status, path) = end.split_once(' ').unwrap();
        let now = Site::replying(Reply::Status(status.parse().unwrap())).observe(&WorkingPorts::default());
        let mut port = now.ports().next().unwrap().clone();
        port.redirected_to = Url::parse(&format!("http://blog.test{path}")).filter(|_| path != "/");
        port
    }

    #[test]
    fn a_new_login_or_another_page_is_doubtful_but_another_token_is_not() {
        for (old, new, again, expected) in [
            ("200 /", "200 /", None, None),
            ("200 /", "401 /", None, Some("asks for a login with 401")),
            ("200 /notes", "403 /notes", None, Some("asks for a login with 403")),
            ("401 /", "401 /", None, None),
            ("200 /", "200 /login", None, Some("ends at /login, but ended at / before")),
            ("200 /", "302 /", None, Some("ends at another site")),
            ("302 /", "302 /", None, None),
            ("401 /", "200 /setup", None, Some("ends at /setup")),
            ("200 /notes", "200 /setup", Some("/setup"), Some("ends at /setup")),
            ("404 /", "200 /ui", None, None),
            ("200 /login?state=a", "200 /login/?state=b", None, None),
            ("200 /login;jsessionid=AB", "200 /login;jsessionid=CD", None, None),
            ("200 /flow/3f1c9a20/start", "200 /flow/77ab01c3/start", None, None),
            ("200 /flow/qwert", "200 /flow/asdfg", Some("/flow/zxcvb"), None),
        ] {
            let (earlier, port) = (port(old), port(new));
            let page_ends = end_of(&earlier).map(|end| (earlier.key(), end)).into_iter().collect();
            let footprint = Footprint { page_ends, ..Footprint::default() };
            let again = again.and_then(|path| Url::parse(&format!("http://blog.test{path}")));

            let doubt = footprint.doubt_about_page(&port, &[&earlier].into_iter().collect(), again.as_ref());
            assert_eq!(doubt.is_some(), expected.is_some(), "{old} -> {new}: {doubt:?}");
            assert!(doubt.unwrap_or_default().contains(expected.unwrap_or_default()), "{old} -> {new}");
        }
    }

    #[test]
    fn a_use_that_may_be_a_visitors_is_not_expected_of_the_release() {
        let idle = MountUsage::default();
        let held = MountUsage { is_held: true, ..idle.clone() };
        let opened = MountUsage { is_opened: true, ..idle.clone() };

        assert!(is_habit(&held, &held) && is_habit(&idle, &opened));
        assert!(!is_habit(&held, &idle) && !is_habit(&opened, &opened) && !is_habit(&opened, &idle));
    }
}
