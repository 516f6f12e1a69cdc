//! BackendTLSPolicies: which one a service's port has, and their statuses. Pure.

use std::collections::{BTreeSet, HashMap};

use erased::Sort;
use serde_json::{Value, json};
use x509::Authorities;

use super::api::{GROUP, ObjectReference, PolicyTarget, TlsPolicy, condition};
use crate::CONTROLLER;
use crate::config::backend_tls::{BackendTls, Trust};
use crate::config::objects::Objects;

pub const RESOURCE: &str = "backendtlspolicies";
/// As many as the API takes.
const ANCESTORS_MAX: usize = 16;

type Why = (&'static str, String);

struct Policy<'a> {
    object: &'a TlsPolicy,
    tls: Result<BackendTls, Why>,
    unresolved: Option<Why>,
}

/// Oldest first.
pub struct Policies<'a>(Vec<Policy<'a>>);

/// The namespaces and names of the Gateways that lead to each service.
pub type Users = HashMap<String, BTreeSet<(String, String)>>;

fn is_config_map(reference: &ObjectReference) -> bool {
    reference.group.as_deref().unwrap_or_default().is_empty()
        && reference.kind.as_deref() == Some("ConfigMap")
}

/// The keys of the ConfigMaps that a policy names.
pub fn config_maps(policy: &TlsPolicy) -> impl Iterator<Item = String> {
    let references =
        policy.spec.validation.ca_certificate_refs.iter().filter(|reference| is_config_map(reference));
    references.map(|reference| format!("{}/{}", policy.metadata.namespace, reference.name))
}

/// The keys of the services that a policy is for, each with the name of a port if it is for that alone.
fn targets(policy: &TlsPolicy) -> impl Iterator<Item = (String, Option<&str>)> {
    let is_service = |target: &&PolicyTarget| target.group.is_empty() && target.kind == "Service";
    let targets = policy.spec.target_refs.iter().filter(is_service);
    targets.map(|target| {
        (format!("{}/{}", policy.metadata.namespace, target.name), target.section_name.as_deref())
    })
}

fn read<'a>(object: &'a TlsPolicy, objects: &impl Objects) -> Policy<'a> {
    let validation = &object.spec.validation;
    let (mut bundle, mut unresolved) = (String::new(), None);
    for reference in &validation.ca_certificate_refs {
        let name = &reference.name;
        if !is_config_map(reference) {
            unresolved.get_or_insert(("InvalidKind", format!("{name} is no ConfigMap")));
            continue;
        }
        let data =
            objects.config_map(&format!("{}/{name}", object.metadata.namespace)).and_then(|map| map.data);
        match data
            .as_ref()
            .and_then(|data| data.get("ca.crt"))
            .filter(|pem| Authorities::from_pem(pem.as_bytes()).is_ok())
        {
            Some(pem) => bundle += &format!("{pem}\n"),
            None => {
                unresolved.get_or_insert((
                    "InvalidCACertificateRef",
                    format!("there is no ConfigMap {name} with certificates in ca.crt"),
                ));
            }
        }
    }
    let trust = match validation.well_known_ca_certificates.as_deref() {
        Some("System") => Ok(Trust::System),
        Some(other) if !other.is_empty() => Err(("Invalid", format!("the CAs {other} are unknown"))),
        _ if bundle.is_empty() => {
            Err(("NoValidCACertificate", "no reference leads to a certificate".to_owned()))
        }
        _ => Ok(Trust::Bundle(bundle.into_bytes())),
    };
    let names = validation.subject_alt_names.iter();
    let accepted: Vec<String> =
        names.map(|name| name.hostname.clone().or(name.uri.clone()).unwrap_or_default()).collect();
    let tls = trust.and_then(|trust| {
        BackendTls::new(trust, Some(&validation.hostname), &accepted, None)
            .map_err(|why| ("Invalid", why.to_string()))
    });
    Policy { object, tls, unresolved }
}

impl<'a> Policies<'a> {
    pub fn new(all: &'a [TlsPolicy], objects: &impl Objects) -> Policies<'a> {
        let mut all: Vec<Policy<'a>> = all.iter().map(|object| read(object, objects)).collect();
        all.order_by_key(|policy| (policy.object.metadata.creation_timestamp.clone(), policy.object.key()));
        Policies(all)
    }

    fn first(&self, service: &str, port: Option<&str>) -> Option<&Policy<'a>> {
        self.0.iter().find(|policy| targets(policy.object).any(|own| own.0 == service && own.1 == port))
    }

    /// `None` if the port has no policy, and `Some(None)` if it has one that cannot be followed.
    pub fn of(&self, service: &str, port: &str) -> Option<Option<BackendTls>> {
        let policy = self.first(service, Some(port)).or_else(|| self.first(service, None))?;
        Some(policy.tls.clone().ok().filter(|_| policy.unresolved.is_none()))
    }

    /// The statuses of the policies that concern our Gateways, or did.
    pub fn statuses(&self, users: &Users) -> Vec<(&'a TlsPolicy, Value)> {
        let status = |policy: &Policy<'a>| {
            let (object, generation) = (policy.object, policy.object.metadata.generation);
            let is_beaten = |(service, port): (String, Option<&str>)| {
                self.first(&service, port).is_some_and(|first| !std::ptr::eq(first.object, object))
            };
            let conflict = targets(object)
                .any(is_beaten)
                .then(|| ("Conflicted", "an older policy has the same target".to_owned()));
            let conditions = [
                ("Accepted", conflict.as_ref().or(policy.tls.as_ref().err())),
                ("ResolvedRefs", policy.unresolved.as_ref()),
            ];
            let conditions = conditions.map(|(kind, why)| match why {
                Some((reason, message)) => condition(kind, false, reason, message, generation),
                None => condition(kind, true, kind, "", generation),
            });
            let gateways: BTreeSet<_> =
                targets(object).filter_map(|(service, _)| users.get(&service)).flatten().collect();
            let own = gateways.iter().map(|(namespace, name)| {
                json!({"ancestorRef": {"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name},
                    "controllerName": CONTROLLER, "conditions": conditions})
            });
            let known = object.status["ancestors"].as_array().into_iter().flatten();
            let others = known.clone().filter(|ancestor| ancestor["controllerName"] != CONTROLLER);
            let is_ours = !gateways.is_empty() || others.clone().count() < known.count();
            is_ours.then(|| {
                (
                    object,
                    json!({"ancestors": others.cloned().chain(own).take(ANCESTORS_MAX).collect::<Vec<_>>()}),
                )
            })
        };
        self.0.iter().filter_map(status).collect()
    }
}
