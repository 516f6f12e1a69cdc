//! The sync loop: on any change, reconciles all load balancers and writes the differences.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use client::{Client, EventRecorder, Informer, Projection, SERVICE_INDEX, reference};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use memchr::memmem;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::plan::{Config, Outcome, Serving, addresses_now, key, plan};

const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
const TYPE: &str = "\"LoadBalancer\"";
/// Changes arrive in bursts, for example a deleted node's endpoints.
const BATCH_PERIOD: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(5);

struct Controller {
    config: Config,
    client: Client,
    events: EventRecorder,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    /// Built for the first load balancer: from then on every change of a node is decoded.
    nodes: LazyLock<Arc<Projection<Serving>>, Box<dyn FnOnce() -> Arc<Projection<Serving>> + Send>>,
    /// Rejected services with the reason, so that each is reported once.
    refused: HashMap<String, String>,
}

/// Runs until `shutdown`.
pub async fn run(config: Config, client: Client, shutdown: CancellationToken) -> anyhow::Result<()> {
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
    let mut controller = Controller {
        config,
        client,
        events,
        services,
        slices,
        nodes: LazyLock::new(serving),
        refused: HashMap::new(),
    };
    loop {
        let fine = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            fine = controller.sync() => fine,
        };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = changed.notified() => tokio::time::sleep(BATCH_PERIOD).await,
            () = tokio::time::sleep(RETRY), if !fine => {}
        }
    }
}

/// Withdraws the addresses that [`run`] assigned, so that another controller can provide load balancers.
pub async fn release(client: &Client, shutdown: &CancellationToken) -> anyhow::Result<()> {
    let services: Informer<Service> = client.informer();
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        () = services.synced() => {}
    }
    for service in services.list_typed(None) {
        let agent = client.user_agent();
        let mut managers =
            service.metadata.managed_fields.iter().flatten().filter_map(|m| m.manager.as_deref());
        if has_finalizer(&service) && managers.any(|m| m == agent) {
            write(client, &service, Some(&[]), false).await?;
        }
    }
    Ok(())
}

fn informers(client: &Client) -> (Informer<Service>, Informer<EndpointSlice>, Informer<Node>) {
    (client.informer(), client.informer(), client.informer())
}

/// The services that are load balancers or were. They are few: only those are decoded.
pub fn load_balancers(services: &Informer<Service>) -> Vec<Service> {
    let all = services.list(None);
    let named = all
        .iter()
        .filter(|o| [TYPE, FINALIZER].iter().any(|t| memmem::find(&o.body, t.as_bytes()).is_some()));
    named.filter_map(|o| services.decode(o)).collect()
}

fn has_finalizer(service: &Service) -> bool {
    service.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER)
}

/// Writes the status, the finalizer, or both. `None` leaves the status as it is.
async fn write(
    client: &Client,
    service: &Service,
    addresses: Option<&[IpAddr]>,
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
    if let Some(addresses) = addresses {
        let ingress: Vec<Value> =
            addresses.iter().map(|ip| json!({"ip": ip.to_string(), "ipMode": "VIP"})).collect();
        patch["status"] = json!({"loadBalancer": {"ingress": if ingress.is_empty() { Value::Null } else { ingress.into() }}});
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
        if services.is_empty() {
            self.refused.clear();
            return true;
        }
        let nodes = self.nodes.values();
        let slices = |key: &str| self.slices.by_index_typed(SERVICE_INDEX, key);
        let outcomes = plan(&services, &nodes, slices, &self.config);
        self.refused.retain(|key, _| outcomes.contains_key(key));
        let mut fine = true;
        for service in &services {
            let key = key(service);
            let outcome = match outcomes.get(&key) {
                Some(Outcome::Addresses(addresses)) => self.ensure(service, addresses).await,
                Some(Outcome::Refused(why)) => self.refuse(service, &key, why).await,
                None => self.delete(service).await,
            };
            if let Err(error) = outcome {
                tracing::debug!(service = key, %error, "will be retried");
                fine = false;
            }
        }
        fine
    }

    async fn ensure(&mut self, service: &Service, addresses: &[IpAddr]) -> kube::Result<()> {
        self.refused.remove(&key(service));
        let now = addresses_now(service);
        if has_finalizer(service) && now == addresses {
            return Ok(());
        }
        let (events, regarding) = (&self.events, reference(service));
        let first = !has_finalizer(service);
        if first {
            events.normal(&regarding, "EnsuringLoadBalancer", "Ensuring load balancer");
        }
        if addresses.is_empty() {
            let message = "There are no available nodes for LoadBalancer";
            events.warning(&regarding, "UnAvailableLoadBalancer", message);
        }
        write(&self.client, service, (now != addresses).then_some(addresses), true).await?;
        if first {
            events.normal(&regarding, "EnsuredLoadBalancer", "Ensured load balancer");
        } else if !addresses.is_empty() {
            events.normal(&regarding, "UpdatedLoadBalancer", "Updated load balancer with new hosts");
        }
        Ok(())
    }

    async fn refuse(&mut self, service: &Service, key: &str, why: &str) -> kube::Result<()> {
        if self.refused.get(key).is_none_or(|before| before != why) {
            let message = format!("Error syncing load balancer: {why}");
            self.events.warning(&reference(service), "SyncLoadBalancerFailed", message);
            self.refused.insert(key.to_owned(), why.to_owned());
        }
        match addresses_now(service).is_empty() {
            true => Ok(()),
            false => write(&self.client, service, Some(&[]), true).await,
        }
    }

    /// Handles a service that is being deleted or is no longer of type LoadBalancer.
    async fn delete(&mut self, service: &Service) -> kube::Result<()> {
        // A service of another class belongs to another controller, including its finalizer.
        if !has_finalizer(service) || is_other_class(service) {
            return Ok(());
        }
        let regarding = reference(service);
        self.events.normal(&regarding, "DeletingLoadBalancer", "Deleting load balancer");
        write(&self.client, service, Some(&[]), false).await?;
        self.events.normal(&regarding, "DeletedLoadBalancer", "Deleted load balancer");
        Ok(())
    }
}

fn is_other_class(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|s| s.load_balancer_class.is_some())
}
