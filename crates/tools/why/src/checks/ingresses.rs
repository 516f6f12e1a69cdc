//! Checks an Ingress: its class, its certificates, its rules and their backends.

use ingress::HttpsOverview;
use ingress::explain::{
    Explanation, HOST_RECORD, NGINX_LABEL, NGINX_NAMESPACES, is_of_nginx, ports_taken_by,
};
use serde_json::{Value, json};
use terminal::command;
use x509_parser::extensions::GeneralName;

use super::service::{self, Endpoint};
use super::{certificates, deployers, traffic};
use crate::answer::Object;
use crate::chain::{Chain, broken, unknown, waiting};
use crate::facts::{Facts, Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{
    CONFIG_MAP, GATEWAY, GATEWAY_CLASS, GRANT, INGRESS, INGRESS_CLASS, Kind, NAMESPACE, NODE, ROUTES, SECRET,
    SERVICE,
};
use crate::words::{count, list, span};

const AUTOMATIC_HTTPS: &str = "For automatic HTTPS, list the host in spec.tls and read docs/guides/https.md: see \
    wildcard-domains for a domain that you own, --acme-email for public sites, and isopod private-ca for private names.";

/// The object's `NAMESPACE/NAME`.
pub fn key(object: &Value) -> String {
    format!("{}/{}", object.namespace(), object.name())
}

/// The cluster's IngressClasses. If the caller may not read them, returns the default class that every cluster starts
/// with.
pub fn classes(facts: &Facts) -> Flow<Vec<Value>> {
    let default_class = || {
        vec![
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "spec": {"controller": ingress::CONTROLLER},
            "metadata": {"name": ingress::CLASS, "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}}}),
        ]
    };
    Ok(facts.list(INGRESS_CLASS, "").optional()?.map_or_else(default_class, <[Value]>::to_vec))
}

/// The ConfigMap that records which namespace claimed each host first; `None` if it is missing or the caller may not
/// read it.
pub fn host_record(facts: &Facts) -> Flow<Option<Value>> {
    Ok(facts.get(CONFIG_MAP, "kube-system", HOST_RECORD).optional()?.flatten().cloned())
}

/// The ConfigMap in which a server describes the cluster's certificates, and which every user may read; `None` if it is
/// missing or unreadable.
fn https_overview(facts: &Facts) -> Flow<Option<Value>> {
    Ok(facts
        .get(CONFIG_MAP, HttpsOverview::NAMESPACE, HttpsOverview::CONFIG_MAP)
        .optional()?
        .flatten()
        .cloned())
}

/// The objects of `kind` that the caller may list: in all namespaces, or else in `namespace`, or else none.
pub fn readable<'a>(facts: &'a Facts, kind: Kind<'_>, namespace: &str) -> Flow<&'a [Value]> {
    Ok(facts.list_widely(kind, namespace).optional()?.unwrap_or_default())
}

/// Computes how the proxies route requests, from all Ingresses, Gateways and routes that the caller may read. `all`
/// lists the objects of a kind. The result is cached in `facts`.
pub fn routing<'a>(facts: &'a Facts, all: &impl Fn(Kind<'_>) -> Flow<&'a [Value]>) -> Flow<&'a Explanation> {
    if let Some(routing) = facts.routing.get() {
        return Ok(routing);
    }

    let mut objects = classes(facts)?;
    objects.extend(host_record(facts)?);
    objects.extend(https_overview(facts)?);
    objects.extend(nginx_config_maps(facts)?.unwrap_or_default());

    let gateways = all(GATEWAY)?;
    objects.extend_from_slice(all(INGRESS)?);
    if !gateways.is_empty() {
        let own = json!({"kind": "GatewayClass", "metadata": {"name": ingress::CLASS}, "spec": {"controllerName": ingress::CONTROLLER}});
        objects.extend(facts.list(GATEWAY_CLASS, "").optional()?.map_or(vec![own], <[Value]>::to_vec));
        objects.extend_from_slice(facts.list(NAMESPACE, "").optional()?.unwrap_or_default());
        for kind in [GATEWAY, GRANT, SERVICE].into_iter().chain(ROUTES) {
            objects.extend_from_slice(all(kind)?);
        }
    }

    let of_ingresses = all(INGRESS)?
        .iter()
        .flat_map(|i| i.list("spec.tls").iter().map(move |tls| (i.namespace(), tls.text("secretName"))));
    let of_gateways = gateways.iter().flat_map(|gateway| {
        let references =
            gateway.list("spec.listeners").iter().flat_map(|listener| listener.list("tls.certificateRefs"));
        references.map(move |r| (r["namespace"].as_str().unwrap_or(gateway.namespace()), r.text("name")))
    });
    // Collect before using `?`, so that all Secrets are fetched in one round.
    let secrets: Vec<_> =
        of_ingresses.chain(of_gateways).map(|(namespace, name)| facts.get(SECRET, namespace, name)).collect();
    for secret in secrets {
        objects.extend(
            secret.optional()?.flatten().filter(|secret| secret["type"] == "kubernetes.io/tls").cloned(),
        );
    }

    Ok(facts.routing.get_or_init(|| Explanation::of(objects)))
}

/// Returns a pair for each HTTP path of the Ingress' rules: the rule's host, and the path object, which includes the
/// backend.
pub fn rules(ingress: &Value) -> Vec<(&str, &Value)> {
    let rules = ingress.list("spec.rules").iter();
    rules.flat_map(|rule| rule.list("http.paths").iter().map(move |path| (rule.text("host"), path))).collect()
}

/// Checks an Ingress: that it is served, that its certificates are valid, that its rules get requests, and that its
/// backends work.
pub fn check(chain: &mut Chain<'_>, ingress: &Value) -> Flow {
    let id = ingress.id();
    let Some(own) = served(chain, ingress)? else { return Ok(()) };
    if !service::addresses(ingress).is_empty() {
        chain.ok(id.clone(), format!("{id} is served{}", at(ingress)));
    }

    let ends_tls = traffic::option(ingress, "ssl-passthrough") != Some("true");
    for tls in ingress.list("spec.tls").iter().filter(|_| ends_tls) {
        let hosts = if tls.has("hosts") { tls.texts("hosts") } else { vec![""] };
        for host in hosts {
            if let Some(left) = certificate(chain, ingress, &own, host)? {
                chain.ok(id.clone(), format!("Its certificate for {host} is valid for {left}"));
            }
        }
    }

    let rules = rules(ingress);
    if ends_tls && !ingress.has("spec.tls") {
        note_plain_http(chain, ingress, &own)?;
    }
    for (host, path) in &rules {
        shadowed(chain.facts, ingress, host, path)?;
    }

    // A redirect's backend is only there because the API demands one.
    let only_redirects = ["permanent-redirect", "temporal-redirect"]
        .iter()
        .any(|name| traffic::option(ingress, name).is_some());
    let mut seen = vec![];
    for target in rules.iter().map(|(_, path)| &path["backend"]).chain(ingress["spec"].get("defaultBackend"))
    {
        if !seen.contains(&target) && !only_redirects {
            seen.push(target);
            let flow = backend(chain, ingress, target);
            chain.past_stopped(flow)?;
        }
    }

    traffic::check(chain, ingress)?;
    for tls in ingress.list("spec.tls") {
        // A Secret that the cluster's certificates have replaced may expire without harm.
        let hosts = tls.texts("hosts");
        let of_cluster: Vec<_> = hosts.iter().filter_map(|host| own.cluster_secret(host)).collect();
        if hosts.is_empty() || of_cluster.len() < hosts.len() {
            certificates::check(chain.facts, ingress.namespace(), tls.text("secretName"))?;
        }
        of_cluster
            .into_iter()
            .try_for_each(|(namespace, name)| certificates::check(chain.facts, namespace, name))?;
    }
    check_proxy_runs(chain.facts, ingress)
}

/// Adds a note about automatic HTTPS for an Ingress without `spec.tls`, naming the first of its hosts that has no
/// certificate from elsewhere. `own` is the proxy's routing, computed for this Ingress alone.
fn note_plain_http(chain: &mut Chain<'_>, ingress: &Value, own: &Explanation) -> Flow {
    let facts = chain.facts;
    let all = |kind: Kind<'_>| readable(facts, kind, ingress.namespace());
    for (host, _) in rules(ingress) {
        let lacks = |explanation: &Explanation| explanation.certificate(host).is_none();
        if !host.is_empty() && lacks(own) && lacks(routing(facts, &all)?) {
            chain.note(format!("{host} has no certificate. {AUTOMATIC_HTTPS}"));
            break;
        }
    }
    Ok(())
}

/// Returns lines of advice for a host without a certificate: what is wrong with the cluster's default certificate, if
/// anything, and how to get a certificate automatically. `own` is the proxy's routing, computed for the host's Ingress
/// alone; it includes the state of the cluster's automatic HTTPS.
fn ways_to_certificate(facts: &Facts, own: &Explanation, host: &str) -> Vec<String> {
    let https = own.https();
    let problem = https.and_then(|https| https.cluster_certificates.default_problem.as_ref());
    let advice =
        https.filter(|_| !host.is_empty()).and_then(|https| https.advice(host, facts.now.as_second()));
    let problem = problem.map(|problem| format!("{problem}."));
    problem.into_iter().chain(advice).chain([AUTOMATIC_HTTPS.to_owned()]).collect()
}

/// Reports that no ready node runs Isopod's proxy, which ends the diagnosis, if `ingress` has no address. The Ingress
/// must be for that proxy. Reports nothing if a node has a loopback address, which it cannot publish.
fn check_proxy_runs(facts: &Facts, ingress: &Value) -> Flow {
    if !service::addresses(ingress).is_empty() {
        return Ok(());
    }

    // A machine without a network serves its sites, but cannot publish its address.
    let nodes = facts.list(NODE, "").optional()?.unwrap_or_default();
    let mut addresses = nodes.iter().flat_map(|node| node.list("status.addresses"));
    if addresses.any(|entry| entry.text("address").parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback()))
    {
        return Ok(());
    }

    let id = ingress.id();
    broken("no-ingress-controller", id.clone(), format!("Nothing serves {id}: no ready node runs the proxy."))
        .fix("Start a server that is also a node, without --disable ingress, or give the Ingress another class.")
        .after(facts.since(ingress, "metadata.creationTimestamp"))
        .end()
}

/// The Ingress' external addresses as the end of a sentence, such as ` at 192.0.2.1`; empty if it has no address.
pub fn at(ingress: &Value) -> String {
    let addresses = service::addresses(ingress);
    if addresses.is_empty() { String::new() } else { format!(" at {}", list(addresses)) }
}

/// Returns the object names in the Ingress' annotations whose keys end with `suffix`, without any `NAMESPACE/` prefix.
fn named_in_annotations<'a>(ingress: &'a Value, suffix: &str) -> Vec<&'a str> {
    let annotations = ingress.at("metadata.annotations").as_object().into_iter().flatten();
    annotations
        .filter(|(key, _)| key.ends_with(suffix))
        .filter_map(|(_, name)| name.as_str()?.rsplit('/').next())
        .collect()
}

/// The ConfigMaps of ingress-nginx, whose restrictions may apply to all Ingresses; `None` if the caller may not read
/// one of them.
fn nginx_config_maps(facts: &Facts) -> Flow<Option<Vec<Value>>> {
    let classes = classes(facts)?;
    let named = classes.iter().filter_map(|class| {
        class["metadata"]["annotations"]["ingress.isopod.local/nginx-config-map"].as_str()
    });
    let mut names: Vec<(&str, &str)> = named.filter_map(|key| key.trim().split_once('/')).collect();
    // Build the whole array before using `?`, so that all lists are fetched in one round.
    for listed in NGINX_NAMESPACES.map(|namespace| facts.list(CONFIG_MAP, namespace)) {
        for map in listed.optional()?.unwrap_or_default() {
            if is_of_nginx(map.namespace(), map.name(), map["metadata"]["labels"][NGINX_LABEL].as_str()) {
                names.push((map.namespace(), map.name()));
            }
        }
    }

    let mut maps = vec![];
    for (namespace, name) in names {
        let Some(found) = facts.get(CONFIG_MAP, namespace, name).optional()? else { return Ok(None) };
        maps.extend(found.cloned());
    }
    Ok(Some(maps))
}

/// Checks that a proxy serves the Ingress, and returns the routing of Isopod's proxy, computed for this Ingress alone.
/// `None` if the Ingress belongs to another controller; its class and backends have then been checked.
pub fn served(chain: &mut Chain<'_>, ingress: &Value) -> Flow<Option<Explanation>> {
    deployers::is_service_up(chain.facts, ingress)?;

    let (facts, id, key) = (chain.facts, ingress.id(), key(ingress));
    let mut objects = classes(facts)?;
    objects.extend(https_overview(facts)?);

    let (mut has_all, namespace) = (true, ingress.namespace());
    for tls in ingress.list("spec.tls") {
        let secret = facts.get(SECRET, namespace, tls.text("secretName")).optional()?.flatten();
        objects.extend(secret.filter(|secret| secret["type"] == "kubernetes.io/tls").cloned());
    }
    for (kind, suffix) in [(SECRET, "secret"), (CONFIG_MAP, "-set-headers"), (CONFIG_MAP, "custom-headers")] {
        for name in named_in_annotations(ingress, suffix) {
            let found = facts.get(kind, namespace, name).optional()?;
            has_all &= found.is_some();
            objects.extend(found.flatten().cloned());
        }
    }

    let global = nginx_config_maps(facts)?;
    has_all &= global.is_some();
    let has_global_login = global.iter().flatten().any(|map| map["data"].get("global-auth-url").is_some());
    objects.extend(global.unwrap_or_default());
    if has_global_login || !named_in_annotations(ingress, "auth-url").is_empty() {
        let services = facts.list(SERVICE, "").optional()?;
        has_all &= services.is_some();
        objects.extend_from_slice(services.unwrap_or_default());
    }

    objects.push(ingress.clone());
    let own = Explanation::of(objects);
    if !own.serves(&key) {
        return check_other_class(chain, ingress).map(|()| None);
    }

    // An object that could not be read would seem to be missing, so trust this warning only if all objects were read.
    if let Some((_, message)) =
        own.warnings(&key).find(|(reason, _)| has_all && *reason == "AccessNotEnforceable")
    {
        return broken(
            "access-not-enforceable",
            id.clone(),
            format!("{id} is closed, as its restrictions cannot be enforced."),
        )
        .with([message])
        .fix("Correct that setting, or remove it once something else enforces its restriction.")
        .end();
    }
    if let Some((_, message)) = own.warnings(&key).find(|(reason, _)| *reason == "TooLarge") {
        return broken("ingress-too-large", id.clone(), format!("{id} is too large to be served."))
            .with([message])
            .end();
    }
    if let Some((_, message)) = own.warnings(&key).find(|(reason, _)| *reason == "UnsupportedPasswordHash") {
        return broken("password-hash", id.clone(), format!("Some users of {id} cannot log in."))
            .with([message])
            .fix("Write their lines with htpasswd -B.")
            .end();
    }
    if let Some((_, message)) = own.warnings(&key).find(|(reason, _)| *reason == "InvalidPath") {
        return broken("invalid-path", id.clone(), format!("{id} has a path that is not served."))
            .with([message])
            .end();
    }

    if service::addresses(ingress).is_empty() {
        if let Some(event) = facts.event(ingress, &["PortUnavailable"])? {
            return broken("ingress-port-taken", id.clone(), format!("No node serves {id}."))
                .with([event.text("message")])
                .fix("Stop the program that has the port, and restart Isopod there.")
                .end();
        }
        chain.skip(id.clone(), format!("{id} has no address: no node has reported a proxy yet"));
        return Ok(Some(own));
    }

    let addresses: Vec<_> =
        service::addresses(ingress).iter().filter_map(|address| address.parse().ok()).collect();
    // A Service with an external address never counts as settled, so this list has all such Services.
    let services = facts.unsettled(SERVICE).optional()?.unwrap_or_default().into_iter();
    for rival in services
        .filter(|service| service.has("status.loadBalancer.ingress") || service.has("spec.externalIPs"))
    {
        let decoded = apimachinery::object::typed(rival).unwrap_or_default();
        if let Some(message) = ports_taken_by(&decoded, &addresses, [80, 443]) {
            let fix = match rival.has("spec.externalIPs") {
                true => "Give that Service another port, or remove its externalIPs.",
                false => "Give that Service another port, or the type ClusterIP.",
            };
            return broken("ingress-port-taken", rival.id(), format!("{message} of the Ingresses."))
                .fix(fix)
                .end();
        }
    }
    Ok(Some(own))
}

/// Checks an Ingress that Isopod's proxy does not serve: that its class exists, that its controller has given it an
/// address, and that its backends work.
fn check_other_class(chain: &mut Chain<'_>, ingress: &Value) -> Flow {
    let (id, classes) = (ingress.id(), chain.facts.list(INGRESS_CLASS, "")?);
    let name = match ingress.text("spec.ingressClassName") {
        "" => ingress.annotation("kubernetes.io/ingress.class"),
        name => name,
    };
    let class = classes.iter().find(|class| class.name() == name);

    // An address in the status outlasts the controller that wrote it, so it does not prove that a missing class is
    // harmless. Only the old annotation works without an IngressClass.
    let needs_class = ingress.has("spec.ingressClassName");
    if class.is_none() && (needs_class || service::addresses(ingress).is_empty()) {
        let fix = match classes.iter().find(|class| class.name() == ingress::CLASS).or(classes.first()) {
            Some(other) => format!("Set spec.ingressClassName to {}.", other.name()),
            None => "Install an Ingress controller, or start Isopod without --disable ingress.".to_owned(),
        };
        let text = match name {
            "" => format!("Nothing serves {id}: it has no class, and none is the default."),
            _ => format!("Nothing serves {id}: its class {name} does not exist."),
        };
        return broken("missing-ingress-class", id, text)
            .with([format!("The cluster's classes: {}.", list(classes.iter().map(Json::name)))])
            .with((!service::addresses(ingress).is_empty()).then_some(
                "If a controller serves it all the same, create that IngressClass, or set the annotation isopod.io/why-ignore=missing-ingress-class.",
            ))
            .fix(fix)
            .end();
    }

    let controller = class.map_or(name, |class| class.text("spec.controller"));
    if service::addresses(ingress).is_empty() {
        return broken(
            "no-ingress-controller",
            id.clone(),
            format!("{id} is for the controller {controller}, which has given it no address."),
        )
        .fix(format!("Start that controller, or set spec.ingressClassName to {}.", ingress::CLASS))
        .after(chain.facts.since(ingress, "metadata.creationTimestamp"))
        .end();
    }

    chain.skip(id.clone(), format!("{id} is served by {controller}, whose rules are not known here"));
    for (_, path) in rules(ingress) {
        backend(chain, ingress, &path["backend"])?;
    }
    Ok(())
}

/// Checks the certificate that clients get for `host`, and returns how long it stays valid, in words. `None` if the
/// caller may not read its Secret, or if `host` is empty. `own` is the proxy's routing for `ingress` alone, as
/// [`served`] returns it.
pub fn certificate(
    chain: &mut Chain<'_>,
    ingress: &Value,
    own: &Explanation,
    host: &str,
) -> Flow<Option<String>> {
    let (facts, id) = (chain.facts, ingress.id());
    let is_for = |tls: &&Value| !tls.has("hosts") || tls.texts("hosts").iter().any(|name| covers(name, host));
    let name = ingress.list("spec.tls").iter().find(is_for).map_or("", |tls| tls.text("secretName"));
    let secret = ingress.beside(SECRET.name, name);
    let requested = host.replace('*', "any");

    // A host with one of the cluster's certificates needs no Secret. If the Secret exists, it must be usable all the
    // same.
    let found =
        if name.is_empty() { Some(None) } else { facts.get(SECRET, ingress.namespace(), name).optional()? };
    let of_cluster = own
        .cluster_secret(&requested)
        .map(|(namespace, name)| Object::new(SECRET.name, Some(namespace), name));
    if let (Some(None), Some(holder), Some(der)) = (found, &of_cluster, own.certificate(&requested)) {
        return validity(facts, der, host, holder.clone()).map(Some);
    }

    let has_default =
        own.https().is_some_and(|https| https.cluster_certificates.default_certificate().is_some());
    let substitute = if has_default { "the default one for other names" } else { "a self-signed one" };
    if found.is_none() {
        chain.steps.push(unknown(
            secret.clone(),
            format!("The certificate is not checked: you may not read {secret}."),
        ));
        return Ok(None);
    }

    let named = format!("secret {}/{name}: ", ingress.namespace());
    let key = key(ingress);
    if let Some(why) = own.warnings(&key).find_map(|(_, message)| Some(message.split_once(&named)?.1)) {
        let reasons = [
            "CertificateFailed",
            "CertificateRefused",
            "CertificateDelayed",
            "CertificateOrdered",
            "CertificateIssued",
        ];
        match facts.event(ingress, &reasons)?.map(|event| (event.text("reason"), event.text("message"))) {
            None | Some(("CertificateIssued", _)) => {}
            Some(("CertificateOrdered", message)) => return waiting(secret, message).end(),
            Some((_, message)) => {
                let problem =
                    own.https().and_then(|https| https.cluster_certificates.default_problem.as_ref());
                return broken(
                    "certificate-order",
                    secret,
                    format!("{id} has got no certificate for {host}."),
                )
                .with([message])
                .with(problem)
                .end();
            }
        }
        return broken(
            "invalid-certificate",
            secret.clone(),
            format!("{secret} gives {id} no certificate: {why}."),
        )
        .with(misplaced(facts, ingress.namespace(), name)?)
        .with(of_cluster.is_none().then(|| format!("Clients get {substitute} instead.")))
        .with(ways_to_certificate(facts, own, host))
        .fix(command!("kubectl create secret tls", name, "-n", ingress.namespace(), "--cert=FILE --key=FILE"))
        .end();
    }

    if host.is_empty() {
        return Ok(None);
    }

    if let Some(der) = own.certificate(&requested) {
        return validity(facts, der, host, of_cluster.unwrap_or(secret)).map(Some);
    }

    // Another Ingress or a Gateway may provide the certificate.
    let all = |kind: Kind<'_>| readable(facts, kind, ingress.namespace());
    match routing(facts, &all)?.certificate(&requested) {
        Some(der) => validity(facts, der, host, id).map(Some),
        None => broken(
            "no-certificate",
            id.clone(),
            format!("{id} has no certificate for {host}, so clients get {substitute}."),
        )
        .with(ingress.has("spec.tls").then(|| {
            format!(
                "Its spec.tls names {}.",
                list(ingress.list("spec.tls").iter().flat_map(|tls| tls.texts("hosts")))
            )
        }))
        .with(ways_to_certificate(facts, own, host))
        .fix("Add the host and a secretName to spec.tls.")
        .end(),
    }
}

/// Returns a hint if the Secret `name` has the wrong type for TLS, or exists only in another namespace; otherwise
/// `None`.
fn misplaced(facts: &Facts, namespace: &str, name: &str) -> Flow<Option<String>> {
    if let Some(secret) = facts.get(SECRET, namespace, name)? {
        let kind = secret.text("type");
        return Ok((kind != "kubernetes.io/tls")
            .then(|| format!("The Secret of this name has the type {kind}, not kubernetes.io/tls.")));
    }

    let all = facts.list(SECRET, "").optional()?.unwrap_or_default();
    let others: Vec<&str> = all.iter().filter(|secret| secret.name() == name).map(Json::namespace).collect();
    Ok((!others.is_empty()).then(|| {
        format!(
            "There is one in namespace {}, but an Ingress can use only the Secrets of its own.",
            list(&others)
        )
    }))
}

/// Whether the certificate name `name`, which may be a wildcard such as `*.example.com`, matches `host`.
pub fn covers(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    let wildcard = name.strip_prefix("*.").zip(parent);
    name.eq_ignore_ascii_case(host)
        || wildcard.is_some_and(|(name, parent)| name.eq_ignore_ascii_case(parent))
}

/// Checks the dates and names of the certificate `der` for `host` as a client does, but not its issuer. Returns how
/// long it stays valid, in words. `holder` is the object to blame for a fault.
pub fn validity(facts: &Facts, der: &[u8], host: &str, holder: Object) -> Flow<String> {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else {
        return broken("invalid-certificate", holder, format!("The certificate for {host} is malformed."))
            .end();
    };

    let until = |time: x509_parser::time::ASN1Time| {
        jiff::SignedDuration::from_secs(time.timestamp() - facts.now.as_second())
    };
    let (start, end) = (until(certificate.validity().not_before), until(certificate.validity().not_after));
    if end.is_negative() || start.is_positive() {
        let when = if end.is_negative() {
            format!("expired {} ago", span(end.abs()))
        } else {
            format!("is valid only in {}", span(start))
        };
        return broken("certificate-expired", holder.clone(), format!("The certificate of {holder} {when}."))
            .fix("Renew it.")
            .end();
    }

    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    let names: Vec<&str> = names
        .filter_map(|name| if let GeneralName::DNSName(name) = name { Some(*name) } else { None })
        .collect();
    let has_address = |address: std::net::IpAddr| {
        x509::Certificate::parse(der).is_ok_and(|own| own.names.addresses.contains(&address))
    };
    // No client accepts a wildcard directly below a top-level name.
    let is_usable = |name: &str| name.strip_prefix("*.").is_none_or(|parent| parent.contains('.'));
    if !names.iter().any(|name| is_usable(name) && covers(name, host)) && !host.parse().is_ok_and(has_address)
    {
        let text = format!(
            "The certificate of {holder} is not for {host}. It has {}: {}.",
            count(names.len(), "DNS name"),
            list(&names)
        );
        return broken("certificate-name", holder, text)
            .fix("Get one that has the host among its subject alternative names.")
            .end();
    }
    Ok(span(end))
}

/// The host at which an Ingress publishes Isopod's web console. It is `None` for any other Ingress.
pub fn console_host(ingress: &Value) -> Option<String> {
    let candidate = Some(ingress).filter(|ingress| ingress.name() == ingress::console::INGRESS)?;
    ingress::console::host(&apimachinery::object::typed(candidate).ok()?).map(str::to_owned)
}

/// Reports a failure, which ends the diagnosis, if the Ingress' rule for `host` and `path` gets no requests: another
/// Ingress has the same rule and came first, or the host is that of Isopod's web console. `path` is an entry of the
/// rule's `http.paths`.
pub fn shadowed(facts: &Facts, ingress: &Value, host: &str, path: &Value) -> Flow {
    let all = facts.list_widely(INGRESS, ingress.namespace()).optional()?.unwrap_or_default();
    if all.iter().find_map(console_host).is_some_and(|own| own == host) && console_host(ingress).is_none() {
        let text = format!("{} gets no requests for {host}: that host belongs to the console.", ingress.id());
        return broken("shadowed-rule", ingress.id(), text).fix("Give the rule another host.").end();
    }

    let is_same = |other: &Value| {
        other["path"] == path["path"] && (other["pathType"] == "Exact") == (path["pathType"] == "Exact")
    };
    let rivals: Vec<&Value> =
        all.iter().filter(|other| rules(other).iter().any(|(h, p)| *h == host && is_same(p))).collect();
    let is_canary = |ingress: &Value| ingress.at("metadata.annotations").to_string().contains("canary");
    let url = format!(
        "http://{}{}",
        if host.is_empty() { "unnamed.invalid" } else { host }.replace('*', "any"),
        path.text("path")
    );
    let (true, Ok(url)) = (rivals.len() > 1 && !is_canary(ingress), url.parse()) else { return Ok(()) };

    let objects = classes(facts)?
        .into_iter()
        .chain(host_record(facts)?)
        .chain(rivals.iter().copied().cloned())
        .collect();
    match Explanation::of(objects)
        .rule(&url, None)
        .map(|origin| Object::new(&origin.kind, Some(&origin.namespace), &origin.name))
    {
        Some(winner) if winner != ingress.id() => {
            let text = format!(
                "{winner} takes the requests of {} for {host}{}: it has the same rule, and came first.",
                ingress.id(),
                path.text("path")
            );
            broken("shadowed-rule", ingress.id(), text).fix("Remove one of the two rules.").end()
        }
        _ => Ok(()),
    }
}

/// Checks `backend`, the backend of one of the Ingress' paths or its default backend. Returns the Service port that it
/// leads to, and that port's ready endpoints. The console's Ingress has neither; an ExternalName Service has no
/// endpoints, and may have no port.
pub fn backend<'a>(
    chain: &mut Chain<'a>,
    ingress: &Value,
    backend: &Value,
) -> Flow<(Option<&'a Value>, Vec<Endpoint<'a>>)> {
    let (id, reference) = (ingress.id(), backend.at("service"));
    if console_host(ingress).is_some() {
        chain.ok(id.clone(), format!("{id} leads to the console, which every server serves"));
        return Ok((None, vec![]));
    }
    if reference.is_null() {
        return broken(
            "unsupported-backend",
            id.clone(),
            format!("{id} has a backend that is no Service, and answers 503 for it."),
        )
        .end();
    }

    let port = if reference.text("port.name").is_empty() {
        reference.at("port.number")
    } else {
        reference.at("port.name")
    };
    let (service, port) =
        service::find(chain, (ingress.namespace(), reference.text("name")), port, id.clone())?;

    // Which external names a proxy may follow depends on the nodes' addresses and on other namespaces, so rely on the
    // proxy's events.
    if service["spec"]["type"] == "ExternalName" {
        let events = chain.facts.events(ingress).optional()?.unwrap_or_default();
        let about = format!("Service {} ", service.name());
        let is_refusal =
            |e: &&Value| e["reason"] == "InvalidBackend" && e.text("message").starts_with(&about);
        let mut refusals = events.iter().filter(is_refusal).map(|event| event.text("message"));
        if let Some(message) =
            refusals.next().filter(|message| !message.ends_with(&format!("{about}does not exist")))
        {
            return broken(
                "unsupported-backend",
                id.clone(),
                format!("{id} cannot use its backend: {message}."),
            )
            .end();
        }
    }
    Ok((port, service::reach(chain, service, port.as_slice())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_name_covers_a_host_whatever_its_case() {
        for (name, host, expected) in [
            ("A.example.com", "a.example.com", true),
            ("*.Example.com", "a.example.com", true),
            ("*.example.com", "a.b.example.com", false),
            ("*.example.com", "example.com", false),
        ] {
            assert_eq!(covers(name, host), expected, "{name} {host}");
        }
    }
}
