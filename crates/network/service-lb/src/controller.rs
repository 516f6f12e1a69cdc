//! The sync loop: on any change, reconciles all load balancers and writes the differences.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use client::{Client, EventRecorder, Informer, Projection, SERVICE_INDEX, reference};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use memchr::memmem;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::allocation::Outcome;
use crate::conditions::Conditions;
use crate::other_controller::{ADVICE, Removals, address_writer, holds_finalizer};
use crate::plan::{Config, Serving, plan};
use crate::ports::{self, Protected};
use crate::service::{addresses_now, is_wanted, key};

const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
const TYPE: &str = "\"LoadBalancer\"";
/// Changes arrive in bursts, for example a deleted node's endpoints.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(5);
/// Nothing reports that a program has stopped listening on a port.
const RECONSIDER: Duration = Duration::from_secs(30);
/// Events expire after an hour.
const REPORT_AGAIN: Duration = Duration::from_secs(30 * 60);

struct Controller {
    config: Config,
    protected: Protected,
    client: Client,
    events: EventRecorder,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    /// Built for the first load balancer: from then on every change of a node is decoded.
    nodes: LazyLock<Arc<Projection<Serving>>, Box<dyn FnOnce() -> Arc<Projection<Serving>> + Send>>,
    /// The services that do not get what they ask for, by their UIDs, each with the reason and when it was reported.
    unmet: HashMap<String, (String, Instant)>,
    /// When each service that was left to another controller was reported, by its UID.
    yielded: HashMap<String, Instant>,
    removals: Removals,
}

/// Runs until `shutdown`.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
    run_with(config, Protected::default(), client, shutdown).await
}

/// Like [`run`], and keeps further ports of the nodes from load balancers that do not have them yet.
pub async fn run_with(
    config: Config,
    protected: Protected,
    client: Client,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let changed = Arc::new(Notify::new());
    let (services, slices, nodes) = informers(&client);
    // Few changes of Services, slices and nodes are relevant here.
    let wake = changed.clone();
    services.subscribe(move |_| wake.notify_one());
    let wake = changed.clone();
    slices.subscribe(move |_| wake.notify_one());
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ((), (), ()) = async { tokio::join!(services.synced(), slices.synced(), nodes.synced()) } => {}
    }
    let wake = changed.clone();
    let serving = Box::new(move || nodes.project(Serving::of, move || wake.notify_one()));
    let events = client.recorder("service-controller", "");
    let mut serves_sites = protected.serves_sites.clone();
    let mut controller = Controller {
        config,
        protected,
        client,
        events,
        services,
        slices,
        nodes: LazyLock::new(serving),
        unmet: HashMap::new(),
        yielded: HashMap::new(),
        removals: Removals::default(),
    };
    loop {
        let fine = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            fine = controller.sync() => fine,
        };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = changed.notified() => tokio::time::sleep(BATCH_PERIOD).await,
            Some(()) = async { serves_sites.as_mut()?.changed().await.ok() } => {}
            () = tokio::time::sleep(RETRY), if !fine => {}
            () = tokio::time::sleep(RECONSIDER), if !controller.unmet.is_empty() => {}
            () = tokio::time::sleep(REPORT_AGAIN), if !controller.yielded.is_empty() => {}
        }
    }
}

/// Withdraws the addresses that [`run`] assigned, so that another controller can provide load balancers. Continues
/// after a service that fails, and returns the first error.
pub async fn release(client: &Client, shutdown: &CancellationToken) -> anyhow::Result<()> {
    let services: Informer<Service> = client.informer();
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        () = services.synced() => {}
    }

    let mut outcome = Ok(());
    for service in services.list_typed(None) {
        let agent = client.user_agent();
        let mut managers =
            service.metadata.managed_fields.iter().flatten().filter_map(|m| m.manager.as_deref());
        if !managers.any(|m| m == agent) {
            continue;
        }

        if address_writer(&service, agent).is_some() {
            outcome = outcome.and(hand_over(client, &service).await);
        } else if has_finalizer(&service) {
            outcome = outcome.and(write(client, &service, &[], &Conditions::default(), false).await);
        }
    }
    Ok(outcome?)
}

fn informers(client: &Client) -> (Informer<Service>, Informer<EndpointSlice>, Informer<Node>) {
    (indexed_services(client), client.informer(), client.informer())
}

const INDEX: &str = "load-balancer";

/// The informer of Services, with the index that [`load_balancers`] needs.
pub fn indexed_services(client: &Client) -> Informer<Service> {
    let services: Informer<Service> = client.informer();
    services.add_index(INDEX, |service| {
        let is_named =
            [TYPE, FINALIZER].iter().any(|text| memmem::find(&service.body, text.as_bytes()).is_some());
        is_named.then(String::new).into_iter().collect()
    });
    services
}

/// The services that are load balancers or were. They are few: only those are decoded.
pub fn load_balancers(services: &Informer<Service>) -> Vec<Service> {
    services.by_index(INDEX, "").iter().filter_map(|service| services.decode(service)).collect()
}

fn has_finalizer(service: &Service) -> bool {
    service.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER)
}

fn uid(service: &Service) -> &str {
    service.metadata.uid.as_deref().unwrap_or_default()
}

/// Removes this controller's finalizer and conditions, and leaves the addresses of the other.
async fn hand_over(client: &Client, service: &Service) -> kube::Result<()> {
    let finalizer = has_finalizer(service) && holds_finalizer(service, FINALIZER, client.user_agent());
    if finalizer == has_finalizer(service) && Conditions::of(service) == Conditions::default() {
        return Ok(());
    }
    patch_status(client, service, json!({}), &Conditions::default(), finalizer).await
}

/// Writes the status, and adds or removes the finalizer.
async fn write(
    client: &Client,
    service: &Service,
    addresses: &[IpAddr],
    conditions: &Conditions,
    finalizer: bool,
) -> kube::Result<()> {
    let wanted = ports::wanted(service);
    let wanted: Vec<Value> =
        wanted.iter().map(|(protocol, port)| json!({"port": port, "protocol": protocol})).collect();
    let ingress: Vec<Value> =
        addresses.iter().map(|ip| json!({"ip": ip.to_string(), "ipMode": "VIP", "ports": wanted})).collect();
    let status =
        json!({"loadBalancer": {"ingress": if ingress.is_empty() { Value::Null } else { ingress.into() }}});
    patch_status(client, service, status, conditions, finalizer).await
}

async fn patch_status(
    client: &Client,
    service: &Service,
    status: Value,
    conditions: &Conditions,
    finalizer: bool,
) -> kube::Result<()> {
    let api = client.namespaced::<Service>(service.metadata.namespace.as_deref().unwrap_or_default());
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let mut patch = json!({"metadata": {"resourceVersion": service.metadata.resource_version}});
    if finalizer != has_finalizer(service) {
        let others = service.metadata.finalizers.iter().flatten().filter(|f| *f != FINALIZER).cloned();
        let own = finalizer.then(|| FINALIZER.to_owned());
        patch["metadata"]["finalizers"] = others.chain(own).collect();
    }
    patch["status"] = status;
    if *conditions != Conditions::of(service) {
        patch["status"]["conditions"] = json!(conditions.merged(service, &Time(Timestamp::now())));
    }
    let outcome = api.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await;
    match outcome {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        outcome => outcome.map(|_| ()),
    }
}

impl Controller {
    /// Returns `false` if a retry is needed.
    async fn sync(&mut self) -> bool {
        let services = load_balancers(&self.services);
        let uids: HashSet<&str> = services.iter().map(uid).collect();
        self.removals.retain(|uid| uids.contains(uid));
        self.yielded.retain(|uid, reported| uids.contains(uid.as_str()) && reported.elapsed() < REPORT_AGAIN);
        self.unmet.retain(|_, (_, reported)| reported.elapsed() < REPORT_AGAIN);

        let of_others =
            services.iter().filter(|service| address_writer(service, self.client.user_agent()).is_some());
        let addresses_taken = of_others.flat_map(addresses_now).collect();
        let (services, mut fine) = self.yield_to_others(services).await;
        if services.is_empty() {
            self.unmet.clear();
            return fine;
        }
        let nodes = self.nodes.values();
        let slices = |key: &str| self.slices.by_index_typed(SERVICE_INDEX, key);
        let wants_more = |service: &Service| {
            is_wanted(service)
                && self.config.defaults_to_nodes(service)
                && ports::held(service) != ports::wanted_on_nodes(service)
        };
        let mut protected = HashMap::new();
        if services.iter().any(wants_more) {
            let all = self.services.list(None);
            let with_node_ports = all.iter().filter(|o| memmem::find(&o.body, b"\"nodePort\"").is_some());
            protected = self.protected.owners(with_node_ports.filter_map(|o| self.services.decode(o)));
        }
        let outcomes = plan(&services, &nodes, slices, &self.config, &protected, &addresses_taken);
        let planned: HashSet<&str> = services.iter().filter(|service| is_wanted(service)).map(uid).collect();
        self.unmet.retain(|uid, _| planned.contains(uid.as_str()));

        for service in &services {
            let key = key(service);
            let span = tracing::debug_span!("sync_load_balancer", service = %key);
            let outcome = match outcomes.get(&key) {
                Some(Outcome::Refused(why)) => self.refuse(service, why).instrument(span).await,
                Some(outcome) => self.ensure(service, outcome).instrument(span).await,
                None => self.delete(service).instrument(span).await,
            };
            match &outcome {
                Ok(()) => {}
                Err(kube::Error::Api(status)) if status.code == 409 => {
                    tracing::debug!(service = key, "the Service has changed meanwhile; will retry");
                }
                Err(error) => {
                    tracing::warn!(service = key, %error, "failed to update the Service's status; will retry")
                }
            }
            fine &= outcome.is_ok();
        }
        fine
    }

    /// Returns the services that no other controller gave an address, and `false` if a retry is needed.
    async fn yield_to_others(&mut self, services: Vec<Service>) -> (Vec<Service>, bool) {
        let mut own = vec![];
        let mut fine = true;
        for service in services {
            let writer = address_writer(&service, self.client.user_agent());
            let Some(writer) = writer.filter(|_| !is_other_class(&service)) else {
                own.push(service);
                continue;
            };

            if is_wanted(&service) && !self.yielded.contains_key(uid(&service)) {
                let message = format!(
                    "Another load balancer controller ({writer:?}) assigned the address, so Isopod leaves this service to it. {ADVICE}"
                );
                tracing::warn!(service = key(&service), "{message}");
                self.events.warning(&reference(&service), "CompetingLoadBalancer", message);
                self.yielded.insert(uid(&service).to_owned(), Instant::now());
            }
            if let Err(error) = hand_over(&self.client, &service).await {
                tracing::debug!(service = key(&service), %error, "failed to remove the finalizer; will be retried");
                fine = false;
            }
        }
        (own, fine)
    }

    async fn ensure(&mut self, service: &Service, outcome: &Outcome) -> kube::Result<()> {
        let addresses = outcome.addresses();
        let now = addresses_now(service);
        if now.is_empty() && self.removals.are_too_many(uid(service), Instant::now()) {
            let why = format!("another controller, such as MetalLB, keeps removing the address. {ADVICE}");
            return self.refuse(service, &why).await;
        }

        self.report(service, outcome.problem());
        let is_on_nodes = self.config.is_on_nodes(service, addresses);
        let conditions = Conditions {
            ports: is_on_nodes.then(|| ports::record(service)),
            request: outcome.problem().map(|why| Err(why.to_owned())).or((!is_on_nodes).then_some(Ok(()))),
        };
        let stored = Conditions::of(service);
        let is_published = addresses.is_empty() || ports::published(service) == ports::wanted(service);
        if has_finalizer(service) && now == addresses && is_published && stored == conditions {
            return Ok(());
        }

        tracing::debug!(from = ?now, to = ?addresses, "updating the load balancer's addresses and ports");
        let (events, regarding) = (&self.events, reference(service));
        let was_refused = now.is_empty() && matches!(stored.request, Some(Err(_)));
        let first = !has_finalizer(service) || was_refused;
        if first {
            events.normal(&regarding, "EnsuringLoadBalancer", "Ensuring load balancer");
        }
        if addresses.is_empty() {
            let message = "There are no available nodes for LoadBalancer";
            events.warning(&regarding, "UnAvailableLoadBalancer", message);
        }
        write(&self.client, service, addresses, &conditions, true).await?;
        self.removals.wrote(uid(service), !now.is_empty(), !addresses.is_empty(), Instant::now());
        if first {
            events.normal(&regarding, "EnsuredLoadBalancer", "Ensured load balancer");
        } else if !addresses.is_empty() && now != addresses {
            events.normal(&regarding, "UpdatedLoadBalancer", "Updated load balancer with new hosts");
        }
        Ok(())
    }

    async fn refuse(&mut self, service: &Service, why: &str) -> kube::Result<()> {
        self.report(service, Some(why));
        let stored = Conditions::of(service);
        let conditions = Conditions { request: Some(Err(why.to_owned())), ..stored.clone() };
        let had_addresses = !addresses_now(service).is_empty();
        if had_addresses || conditions != stored {
            write(&self.client, service, &[], &conditions, true).await?;
        }
        if had_addresses {
            self.removals.wrote(uid(service), true, false, Instant::now());
        }
        Ok(())
    }

    /// Sends an event if the service does not get what it asks for, unless that has been reported lately.
    fn report(&mut self, service: &Service, problem: Option<&str>) {
        let Some(why) = problem else {
            self.unmet.remove(uid(service));
            return;
        };

        if self.unmet.get(uid(service)).is_none_or(|(before, _)| before != why) {
            tracing::debug!(reason = why, "the load balancer does not get what it asks for");
            let message = format!("Error syncing load balancer: {why}");
            self.events.warning(&reference(service), "SyncLoadBalancerFailed", message);
            self.unmet.insert(uid(service).to_owned(), (why.to_owned(), Instant::now()));
        }
    }

    /// Handles a service that is being deleted or is no longer of type LoadBalancer.
    async fn delete(&mut self, service: &Service) -> kube::Result<()> {
        // A service of another class belongs to another controller, including its finalizer.
        if !has_finalizer(service) || is_other_class(service) {
            return Ok(());
        }

        tracing::debug!("removing the load balancer: the Service is deleted or has another type");
        let regarding = reference(service);
        self.events.normal(&regarding, "DeletingLoadBalancer", "Deleting load balancer");
        write(&self.client, service, &[], &Conditions::default(), false).await?;
        self.events.normal(&regarding, "DeletedLoadBalancer", "Deleted load balancer");
        Ok(())
    }
}

fn is_other_class(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|s| s.load_balancer_class.is_some())
}
