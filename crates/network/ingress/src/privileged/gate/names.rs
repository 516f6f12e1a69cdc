//! Which Secrets and ConfigMaps the Ingresses and Gateways of this controller name.

use std::collections::HashSet;

use apimachinery::object::Encoded;
use client::{Resource, reference_to};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::Value;

use crate::config::claims::record;
use crate::config::table::{self, is_ours};
use crate::config::{console, server_names};
use crate::privileged::{acme, private_ca};
use crate::watch::challenges;
use crate::{CONTROLLER, NAMESPACE};

pub const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Secret,
    ConfigMap,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Name {
    kind: Kind,
    namespace: String,
    name: String,
}

/// What matters here of an object.
#[derive(Debug, PartialEq)]
pub enum Fact {
    IngressClass(Box<IngressClass>),
    /// The Ingress has only what decides its class.
    Ingress {
        ingress: Box<Ingress>,
        reference: Box<ObjectReference>,
        names: Vec<Name>,
    },
    /// One of this controller.
    GatewayClass(String),
    Gateway {
        namespace: String,
        class: String,
        names: Vec<Name>,
    },
    Route(Box<ObjectReference>),
    Policy(Vec<Name>),
    Grant {
        namespace: String,
        spec: Value,
    },
}

pub fn is_naming(resource: &Resource) -> bool {
    matches!(
        (resource.group.as_str(), resource.plural.as_str()),
        ("networking.k8s.io", "ingresses" | "ingressclasses")
            | (GATEWAY_GROUP, "gatewayclasses" | "gateways" | "backendtlspolicies" | "referencegrants")
            | (GATEWAY_GROUP, "httproutes" | "grpcroutes")
    )
}

/// Whether a Secret is a credential for the API, a CA or a DNS provider, or the key of the private CA, which are never shown.
pub fn is_withheld(object: &Encoded) -> bool {
    #[derive(Deserialize)]
    struct Typed {
        #[serde(default, rename = "type")]
        kind: String,
    }

    if object.namespace() == NAMESPACE
        && [acme::ACCOUNT_SECRET, acme::wildcards::CREDENTIALS].contains(&object.name())
    {
        return true;
    }
    let withheld =
        [private_ca::SECRET_TYPE, "kubernetes.io/service-account-token", "bootstrap.kubernetes.io/token"];
    !serde_json::from_slice::<Typed>(&object.body).is_ok_and(|typed| !withheld.contains(&typed.kind.as_str()))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Fact {
    pub fn of(resource: &Resource, object: &Encoded) -> Option<Fact> {
        let namespace = object.namespace().to_owned();
        let spec =
            || object.decode::<Value>().ok().and_then(|mut object| Some(object.get_mut("spec")?.take()));
        Some(match resource.plural.as_str() {
            "ingressclasses" => Fact::IngressClass(Box::new(object.decode().ok()?)),
            "ingresses" => {
                let ingress: Ingress = object.decode().ok()?;
                let names = of_ingress(&ingress, &namespace);
                let ingress_class_name = ingress.spec.and_then(|spec| spec.ingress_class_name);
                let ingress = Ingress {
                    metadata: ObjectMeta {
                        annotations: ingress.metadata.annotations,
                        ..ObjectMeta::default()
                    },
                    spec: Some(IngressSpec { ingress_class_name, ..IngressSpec::default() }),
                    status: None,
                };
                let reference = reference_to(object, "networking.k8s.io/v1", "Ingress");
                let reference = Box::new(ObjectReference { resource_version: None, ..reference });
                Fact::Ingress { ingress: Box::new(ingress), reference, names }
            }
            "gatewayclasses" if spec()?["controllerName"] == CONTROLLER => {
                Fact::GatewayClass(object.name().to_owned())
            }
            "gateways" => {
                let spec = spec()?;
                let (class, names) =
                    (spec["gatewayClassName"].as_str()?.to_owned(), certificates(&spec, &namespace));
                Fact::Gateway { namespace, class, names }
            }
            "backendtlspolicies" => {
                let mut names = certificates(&spec()?, &namespace);
                names.retain(|name| name.namespace == namespace);
                Fact::Policy(names)
            }
            plural @ ("httproutes" | "grpcroutes") => {
                let kind = if plural == "httproutes" { "HTTPRoute" } else { "GRPCRoute" };
                let reference = reference_to(object, &resource.api_version(), kind);
                Fact::Route(Box::new(ObjectReference { resource_version: None, ..reference }))
            }
            "referencegrants" => Fact::Grant { namespace, spec: spec()? },
            _ => return None,
        })
    }

    /// That of an object that the proxy records events about.
    pub fn reference(&self) -> Option<&ObjectReference> {
        match self {
            Fact::Ingress { reference, .. } | Fact::Route(reference) => Some(reference),
            _ => None,
        }
    }

    /// Whether this lets Gateways of the namespace `from` use `name`.
    fn grants(&self, from: &str, name: &Name) -> bool {
        let Fact::Grant { namespace, spec } = self else { return false };
        let kind = if name.kind == Kind::Secret { "Secret" } else { "ConfigMap" };
        *namespace == name.namespace
            && items(&spec["from"]).any(|f| f["kind"] == "Gateway" && f["namespace"] == from)
            && items(&spec["to"]).any(|to| {
                to["kind"] == kind && to["name"].as_str().is_none_or(|n| n.is_empty() || n == name.name)
            })
    }
}

/// An Ingress can name objects of its own namespace only.
fn of_ingress(ingress: &Ingress, namespace: &str) -> Vec<Name> {
    let tls = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
    let of_tls = tls.filter_map(|tls| Some((Kind::Secret, tls.secret_name.as_deref()?)));
    let annotated = ingress.metadata.annotations.iter().flatten().filter_map(|(key, value)| {
        let kinds = [("-secret", Kind::Secret), ("-headers", Kind::ConfigMap)];
        let (_, kind) = kinds.into_iter().find(|(end, _)| key.ends_with(end))?;
        let (within, name) = value.trim().split_once('/').unwrap_or((namespace, value.trim()));
        (within == namespace).then_some((kind, name))
    });
    let name =
        |(kind, name): (Kind, &str)| Name { kind, namespace: namespace.to_owned(), name: name.to_owned() };
    of_tls.chain(annotated).map(name).collect()
}

/// The references to certificates anywhere in an object of the Gateway API.
fn certificates(value: &Value, namespace: &str) -> Vec<Name> {
    let name = |reference: &Value| {
        let kind = match reference["kind"].as_str().unwrap_or("Secret") {
            "Secret" => Kind::Secret,
            "ConfigMap" => Kind::ConfigMap,
            _ => return None,
        };
        let namespace = reference["namespace"].as_str().unwrap_or(namespace).to_owned();
        Some(Name { kind, namespace, name: reference["name"].as_str()?.to_owned() })
    };
    let mut names: Vec<Name> = items(value).flat_map(|item| certificates(item, namespace)).collect();
    for (key, member) in value.as_object().into_iter().flatten() {
        match key.as_str() {
            "certificateRefs" | "caCertificateRefs" => names.extend(items(member).filter_map(name)),
            "clientCertificateRef" => names.extend(name(member)),
            _ => names.extend(certificates(member, namespace)),
        }
    }
    names
}

#[derive(Default)]
pub struct Named {
    /// By `namespace/name`.
    secrets: HashSet<String>,
    config_maps: HashSet<String>,
}

impl Named {
    pub fn by<'a>(facts: impl Iterator<Item = &'a Fact> + Clone) -> Named {
        let (mut ingress_classes, mut gateway_classes, mut grants) = (vec![], vec![], vec![]);
        for fact in facts.clone() {
            match fact {
                Fact::IngressClass(class) => ingress_classes.push(IngressClass::clone(class)),
                Fact::GatewayClass(name) => gateway_classes.push(name),
                Fact::Grant { .. } => grants.push(fact),
                _ => {}
            }
        }
        let mut named = Named::default();
        let settings = table::settings(&ingress_classes);
        named.config_maps.extend(settings.nginx_config_maps);
        named.secrets.extend(settings.default_certificate);
        for fact in facts {
            match fact {
                Fact::Ingress { ingress, names, .. } if is_ours(ingress, &ingress_classes) => {
                    named.add(names)
                }
                Fact::Gateway { namespace, class, names } if gateway_classes.contains(&class) => {
                    let is_granted = |name: &Name| grants.iter().any(|grant| grant.grants(namespace, name));
                    named.add(names.iter().filter(|name| name.namespace == *namespace || is_granted(name)));
                }
                Fact::Policy(names) => named.add(names),
                _ => {}
            }
        }
        named
    }

    fn add<'a>(&mut self, names: impl IntoIterator<Item = &'a Name>) {
        for Name { kind, namespace, name } in names {
            let keys = if *kind == Kind::Secret { &mut self.secrets } else { &mut self.config_maps };
            keys.insert(format!("{namespace}/{name}"));
        }
    }

    pub fn has(&self, kind: Kind, key: &str) -> bool {
        match kind {
            Kind::Secret => self.secrets.contains(key),
            Kind::ConfigMap => {
                self.config_maps.contains(key)
                    || key == console::AUTHORITY
                    || matches!(
                        key.split_once('/'),
                        Some((
                            NAMESPACE,
                            challenges::CONFIG_MAP | record::CONFIG_MAP | server_names::CONFIG_MAP
                        ))
                    )
            }
        }
    }
}
