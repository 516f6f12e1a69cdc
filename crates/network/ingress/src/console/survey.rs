//! Reads what decides whether the console can be published at a host. The decisions themselves are pure.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use client::{JsonApi, Resource, Selection};
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use rustls_pki_types::CertificateDer;
use serde_json::Value;
use terminal::command;

use super::{NAMESPACE, SECRET};
use crate::config::certificates::{Certificate, has_name};
use crate::config::gateway::api::GROUP;
use crate::config::gateway::attach::Input;
use crate::config::overview::HttpsOverview;
use crate::config::ports::ports_taken_by;
use crate::config::{annotations, objects, server_names, table};
use crate::privileged::acme::owners;
use crate::privileged::private_ca;
use crate::{CLASS, HTTP_PORT, HTTPS_PORT, PROXY_LABEL};

const TLS_TYPE: &str = "kubernetes.io/tls";
/// The resources of the Gateway API that name hosts, with the versions that a cluster may serve.
const GATEWAY_RESOURCES: [(&str, &[&str]); 4] = [
    ("gateways", &["v1"]),
    ("httproutes", &["v1"]),
    ("grpcroutes", &["v1"]),
    ("tlsroutes", &["v1", "v1alpha3", "v1alpha2"]),
];

/// The objects of the whole cluster that bear on the console's host.
#[derive(Default)]
pub struct Survey {
    pub(super) classes: Vec<IngressClass>,
    pub(super) ingresses: Vec<Ingress>,
    /// Gateways and their routes.
    pub(super) gateway_objects: Vec<Value>,
    pub(super) tls_secrets: Vec<Secret>,
    pub(super) services: Vec<Service>,
    /// The slices in which the proxies announce themselves.
    pub(super) proxies: Vec<EndpointSlice>,
    pub(super) server_names: Option<ConfigMap>,
    pub(super) certificates: SiteCertificates,
}

/// Where the console's certificate may come from.
#[derive(Default)]
pub struct SiteCertificates {
    /// The Secret [`SECRET`].
    pub(super) own: Option<Secret>,
    pub(super) overview: Option<HttpsOverview>,
}

impl Survey {
    pub async fn read(api: &JsonApi) -> Result<Survey> {
        let mut gateway_objects = vec![];
        for (plural, versions) in GATEWAY_RESOURCES {
            for version in versions {
                match api.list(&Resource::new(GROUP, *version, plural).path(None)).await {
                    Err(error) if error.code() == Some(404) => continue,
                    listed => gateway_objects.extend(listed?),
                }
                break;
            }
        }

        Ok(Survey {
            classes: api.list_all().await?,
            ingresses: api.list_all().await?,
            gateway_objects,
            tls_secrets: api.list_objects(&Selection::all().with_fields(format!("type={TLS_TYPE}"))).await?,
            services: api.list_all().await?,
            proxies: api.list_objects(&Selection::namespace(NAMESPACE).with_labels(PROXY_LABEL)).await?,
            server_names: api.find_object(Some(NAMESPACE), server_names::CONFIG_MAP).await?,
            certificates: SiteCertificates::read(api).await?,
        })
    }

    /// The host at which the console is published now.
    pub fn published_host(&self) -> Option<&str> {
        self.ingresses.iter().find_map(super::host)
    }

    /// Whether the console's Ingress has annotations that demand a password, or that refuse some addresses.
    pub fn restricts_visitors(&self) -> bool {
        self.ingresses.iter().filter(|ingress| super::host(ingress).is_some()).any(|ingress| {
            let own = annotations::read_for_console(ingress, &table::settings(&self.classes));
            own.auth_secret.is_some() || !own.sources.allowed.is_empty() || !own.sources.denied.is_empty()
        })
    }

    /// The name of an IngressClass of the built-in proxy.
    pub fn class(&self) -> Result<&str> {
        let own = self.classes.iter().filter(|class| table::is_our_class(class));
        own.filter_map(|class| class.metadata.name.as_deref()).min_by_key(|name| *name != CLASS).context(
            "the console needs the built-in Ingress, which is off. Take ingress out of the servers' --disable",
        )
    }

    /// The addresses at which the proxies take HTTPS.
    pub fn proxy_addresses(&self) -> Vec<SocketAddr> {
        objects::endpoints(&self.proxies, "https")
    }

    pub fn certificates(&self) -> &SiteCertificates {
        &self.certificates
    }

    /// Fails with the reason and its remedy, unless the console can be published at `host`.
    pub fn check(&self, host: &str, now: i64) -> Result<()> {
        self.class()?;
        self.check_proxies()?;

        // A tenant who names the host afterwards gets nothing, and must not keep the command from being repeated.
        if self.published_host() != Some(host) {
            self.check_unnamed(host)?;
            self.check_no_foreign_key(host, now)?;
        }
        self.certificates.check(host, now)
    }

    fn check_proxies(&self) -> Result<()> {
        ensure!(
            !self.proxies.is_empty(),
            "no server runs the Ingress proxy. It needs a server that is also a node, on which no other program has \
             the ports 80 and 443"
        );

        let addresses: Vec<IpAddr> = self.proxy_addresses().iter().map(SocketAddr::ip).collect();
        let mut services = self.services.iter();
        match services.find_map(|service| ports_taken_by(service, &addresses, [HTTP_PORT, HTTPS_PORT])) {
            Some(message) => bail!("{message} of the Ingress proxy. Give that Service other ports"),
            None => Ok(()),
        }
    }

    /// A wildcard does not count: it loses only this one name.
    fn check_unnamed(&self, host: &str) -> Result<()> {
        ensure!(
            !server_names::contains(&server_names::read(self.server_names.as_ref())?, host),
            "{host} is a name of a server. The console needs a host of its own, such as console.{host}, because \
             browsers then use only HTTPS on all ports of that host"
        );
        if let Some(assignee) = table::settings(&self.classes).acme_hosts.get(host) {
            ensure!(
                assignee == NAMESPACE,
                "the IngressClass's acme-hosts assigns {host} to namespace {assignee}. Remove that, or choose another host"
            );
        }

        let of_ingresses = self.ingresses.iter().filter(|ingress| ingress_names(ingress, host));
        let of_gateways = self.gateway_objects.iter().filter(|object| gateway_object_names(object, host));
        let rival = of_ingresses
            .map(|ingress| format!("Ingress {}", table::key(ingress)))
            .chain(of_gateways.map(describe))
            .next();
        match rival {
            Some(rival) => {
                bail!("{rival} already names {host}. Choose another host, or remove that one from it")
            }
            None => Ok(()),
        }
    }

    fn check_no_foreign_key(&self, host: &str, now: i64) -> Result<()> {
        for secret in &self.tls_secrets {
            let namespace = secret.metadata.namespace.as_deref().unwrap_or_default();
            let name = secret.metadata.name.as_deref().unwrap_or_default();
            ensure!(
                namespace == NAMESPACE || valid_certificate(secret, host, now).is_none(),
                "Secret {namespace}/{name} has a certificate for {host}, with which that namespace could pass for the \
                 console. Choose a host that this certificate does not cover"
            );
        }
        Ok(())
    }
}

fn ingress_names(ingress: &Ingress, host: &str) -> bool {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    super::host(ingress).is_none()
        && owners::named(std::slice::from_ref(ingress), &Input::default()).has(host, namespace)
}

fn gateway_object_names(object: &Value, host: &str) -> bool {
    let listeners = object["spec"]["listeners"].as_array().into_iter().flatten();
    let of_route = object["spec"]["hostnames"].as_array().into_iter().flatten();
    listeners.map(|listener| &listener["hostname"]).chain(of_route).any(|name| name == host)
}

/// Such as `HTTPRoute shop/web`.
fn describe(object: &Value) -> String {
    let [kind, namespace, name] =
        [&object["kind"], &object["metadata"]["namespace"], &object["metadata"]["name"]]
            .map(|text| text.as_str().unwrap_or_default());
    format!("{kind} {namespace}/{name}")
}

/// A Secret's certificate, if the proxy can serve it, it is for the host, and it has not expired.
fn valid_certificate(secret: &Secret, host: &str, now: i64) -> Option<Certificate> {
    let certificate =
        Certificate::of_secret(secret).ok().filter(|_| secret.type_.as_deref() == Some(TLS_TYPE))?;
    (has_name(&certificate.names, host) && now < certificate.expires).then_some(certificate)
}

impl SiteCertificates {
    pub async fn read(api: &JsonApi) -> Result<SiteCertificates> {
        Ok(SiteCertificates {
            own: api.find_object(Some(NAMESPACE), SECRET).await?,
            overview: private_ca::overview(api.kube()).await?,
        })
    }

    /// The certificates with which the proxy may serve `host` now: the console's own, and the cluster's.
    pub fn ready_for(&self, host: &str, now: i64) -> Vec<CertificateDer<'static>> {
        let own = self.own.as_ref().and_then(|secret| valid_certificate(secret, host, now));
        let overview = self.overview.as_ref().filter(|overview| overview.covers(host, now));
        let shared = overview.and_then(|overview| overview.cluster_certificates.find(host));

        let own = own.and_then(|certificate| certificate.key.cert.first().cloned());
        own.into_iter().chain(shared.map(|certificate| certificate.leaf.0.clone().into())).collect()
    }

    /// Whether the Secret [`SECRET`] exists and has a certificate that Isopod has obtained.
    pub fn has_issued_secret(&self) -> bool {
        self.own
            .as_ref()
            .is_some_and(|secret| Certificate::of_secret(secret).is_ok_and(|own| own.is_automatic))
    }

    fn has_administrators_secret(&self) -> bool {
        self.own.is_some() && !self.has_issued_secret()
    }

    /// Whether the private CA has issued the console's certificate for `host`.
    pub fn is_private(&self, host: &str, now: i64) -> bool {
        let own = self.own.as_ref().filter(|secret| valid_certificate(secret, host, now).is_some());
        self.has_issued_secret() && own.is_some_and(private_ca::has_issued)
    }

    /// Whether `host` is the first to need the private CA, which then has to be made.
    pub fn needs_new_ca(&self, host: &str, now: i64) -> bool {
        let is_first = |overview: &HttpsOverview| {
            let names = &overview.private_names;
            names.awaits_first_use && names.is_reserved(host) && !overview.covers(host, now)
        };
        !self.has_administrators_secret() && self.overview.as_ref().is_some_and(is_first)
    }

    fn check(&self, host: &str, now: i64) -> Result<()> {
        let overview =
            self.overview.as_ref().context("no server has published the cluster's HTTPS settings yet")?;
        if self.has_administrators_secret() {
            ensure!(
                !self.ready_for(host, now).is_empty(),
                "your Secret {NAMESPACE}/{SECRET} has no valid certificate for {host}. Replace it, or make way for an \
                 automatic one: {}",
                command!("kubectl delete secret", SECRET, "-n", NAMESPACE)
            );
            return Ok(());
        }

        match overview.advice(host, now).filter(|_| !self.needs_new_ca(host, now)) {
            Some(advice) => bail!("{host} would get no certificate. {advice}"),
            None => Ok(()),
        }
    }
}
