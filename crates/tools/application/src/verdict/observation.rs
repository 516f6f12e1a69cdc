//! Gathers the evidence for the health verdicts of applications, with the caller's rights.

use std::collections::BTreeSet;
use std::time::Duration;

use client::{ApiError, JsonApi};
use futures::{StreamExt as _, stream};

use super::ports::{Index, Port, WorkingPorts};
use super::requests::Examiner;
use super::sites::Sites;
use super::{Unfinished, Verdict, judge};
use crate::items::SMALL_LIST_MAX;
use crate::listing::Listing;
use crate::model::Application;
use crate::objects::Objects;

const PARALLEL_REQUESTS: usize = 16;
/// How long all requests to the ports of one observation may take together. A port that has not been examined by then
/// keeps an unknown reply.
const ALL_REQUESTS_TIMEOUT: Duration = Duration::from_secs(40);

/// How thoroughly an observation examines applications. Each depth includes the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Depth {
    /// Reads only Kubernetes objects, and sends no request to any application. The verdicts then have no ports.
    Objects,
    /// Also requests the page of each port that may speak HTTP.
    #[default]
    Pages,
    /// Also checks whether the ports of other protocols are open, which matters only in a comparison with an earlier
    /// observation.
    Ports,
}

/// Selects the applications whose health an [`Observation`] examines, and how thoroughly. The default covers all
/// applications, and requests their web pages.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    pub namespace: Option<String>,
    /// The name of the only application to observe. `None` for all applications.
    pub application: Option<String>,
    pub depth: Depth,
    /// The names of the nodes that are known to be unreachable. Their pods get no requests.
    pub absent_nodes: BTreeSet<String>,
}

impl Scope {
    /// Returns the scope of all applications of one namespace, or of the whole cluster for `None`.
    pub fn new(namespace: Option<&str>, depth: Depth) -> Scope {
        Scope { namespace: namespace.map(str::to_owned), depth, ..Scope::default() }
    }

    fn includes(&self, application: &Application, port: &Port) -> bool {
        let is_of_site = port.url.is_some() || port.is_behind_route(application);
        let needed = if is_of_site { Depth::Pages } else { Depth::Ports };
        self.depth >= needed && !self.absent_nodes.contains(&port.node)
    }
}

/// The applications in a [`Scope`] at one moment, each with the result of its health check.
#[derive(Debug, Default)]
pub struct Observation {
    pub objects: Objects,
    pub listing: Listing,
    /// The health verdict of each application, in the order of `listing.applications`.
    verdicts: Vec<Verdict>,
}

impl Observation {
    /// Reads the applications in the scope, examines their ports, and judges their health. Fails if not even the
    /// Deployments can be read.
    pub async fn make(api: &JsonApi, scope: &Scope) -> Result<Observation, ApiError> {
        Observation::make_again(api, scope, &WorkingPorts::default()).await
    }

    /// Observes the applications after a change. This is like [`Observation::make`], but a port that worked `before`
    /// and no longer does counts as a health problem.
    pub async fn make_again(
        api: &JsonApi,
        scope: &Scope,
        before: &WorkingPorts,
    ) -> Result<Observation, ApiError> {
        // A command that compares two observations may go on to work with each pod.
        let thinning_start = if scope.depth == Depth::Ports { usize::MAX } else { SMALL_LIST_MAX };
        let objects = Box::pin(Objects::read_with(api, scope.namespace.as_deref(), thinning_start)).await?;
        let unfinished = Unfinished::read(api).await?;
        let (listing, mut ports, sites) = find_ports(&objects, scope);
        let names: Vec<_> = listing.applications.iter().map(Application::object).collect();

        let mut examinations = Vec::new();
        for ((application, object), ports) in listing.applications.iter().zip(&names).zip(&mut ports) {
            let asks_address = !crate::vantage::is_api_only();
            let examiner = Examiner { api, sites: &sites, application: object, asks_address };
            for port in ports.iter_mut().filter(|port| scope.includes(application, port)) {
                let had_page = before.had_page(port);
                examinations.push(examiner.examine(port, had_page));
            }
        }
        let replies = stream::iter(examinations).buffer_unordered(PARALLEL_REQUESTS);
        replies.take_until(tokio::time::sleep(ALL_REQUESTS_TIMEOUT)).count().await;

        Ok(Observation::judge(objects, listing, ports, &unfinished, before))
    }

    pub(super) fn judge(
        objects: Objects,
        listing: Listing,
        ports: Vec<Vec<Port>>,
        unfinished: &[Unfinished],
        before: &WorkingPorts,
    ) -> Observation {
        let applications = listing.applications.iter().zip(ports);
        let verdicts =
            applications.map(|(application, ports)| judge(application, ports, unfinished, before)).collect();
        Observation { objects, listing, verdicts }
    }

    pub fn verdicts(&self) -> impl Iterator<Item = (&Application, &Verdict)> {
        self.listing.applications.iter().zip(&self.verdicts)
    }

    /// Removes the applications for which `is_chosen` returns true, with their verdicts.
    pub(crate) fn remove(&mut self, mut is_chosen: impl FnMut(&Application) -> bool) {
        let all = std::mem::take(&mut self.listing.applications)
            .into_iter()
            .zip(std::mem::take(&mut self.verdicts));
        (self.listing.applications, self.verdicts) =
            all.filter(|(application, _)| !is_chosen(application)).unzip();
    }

    /// Returns the container ports of the ready workloads of all observed applications, each with its reply.
    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        self.verdicts.iter().flat_map(|verdict| &verdict.ports)
    }
}

/// Derives the applications, and finds their ports. Returns the applications in the scope, the ports of each of these,
/// and the addresses of all applications that were read.
pub(super) fn find_ports(objects: &Objects, scope: &Scope) -> (Listing, Vec<Vec<Port>>, Sites) {
    let mut listing = crate::derive(objects);
    let index = Index::new(objects);
    let sites = Sites::new(&listing, &index);

    listing.applications.retain(|found| scope.application.as_ref().is_none_or(|name| *name == found.name));
    let ports = listing.applications.iter().map(|application| match scope.depth {
        Depth::Objects => Vec::new(),
        Depth::Pages | Depth::Ports => index.ports_of(application),
    });
    let ports = ports.collect();
    (listing, ports, sites)
}
