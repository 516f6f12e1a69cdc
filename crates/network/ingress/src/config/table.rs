//! Builds routes and certificates from API objects. Pure.

mod console;
mod cost;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use erased::Sort;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressServiceBackend, IngressTLS,
};

use crate::config::access::{Access, Login, Sources};
use crate::config::annotations::{self, Annotations, Nginx};
use crate::config::backend::Backend;
use crate::config::certificates::{Certificate, CertificateError, Certificates};
use crate::config::claims::Claims;
use crate::config::console::{SERVERS, host as console_host};
use crate::config::objects::{self, NoBackend, Objects, Port};
use crate::config::options::Canary;
use crate::config::passwords::Users;
use crate::config::pattern::Pattern;
use crate::config::routes::{HostSnippet, Path, PathType, Redirect, Routes, Rule};
use crate::config::settings::Settings;
use crate::{CLASS, CONTROLLER};

/// The reason of the one [`Warning`] that is no fault: a host waits for the cluster's wildcard.
pub const CERTIFICATE_PENDING: &str = "CertificatePending";
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
const REGEX_CHARACTERS: [char; 11] = ['(', '[', '{', '.', '*', '+', '?', '|', '$', '^', '\\'];

/// Whether a class names the built-in proxy as its controller.
pub fn is_our_class(class: &IngressClass) -> bool {
    class.spec.as_ref().and_then(|s| s.controller.as_deref()) == Some(CONTROLLER)
}

pub fn settings(classes: &[IngressClass]) -> Settings {
    Settings::of(classes.iter().filter(|class| is_our_class(class)))
}

/// Whether an Ingress is served here.
pub fn is_ours(ingress: &Ingress, classes: &[IngressClass]) -> bool {
    let class = ingress.spec.as_ref().and_then(|s| s.ingress_class_name.as_deref());
    let annotation = ingress.metadata.annotations.as_ref().and_then(|a| a.get(CLASS_ANNOTATION));
    let is_our_name =
        |name: &str| classes.iter().any(|c| is_our_class(c) && c.metadata.name.as_deref() == Some(name));
    match (class, annotation) {
        (Some(name), _) => is_our_name(name),
        (None, Some(name)) => name == CLASS || is_our_name(name),
        // The Ingress was created before a default class existed.
        (None, None) => classes.iter().any(|c| {
            let annotations = c.metadata.annotations.as_ref();
            is_our_class(c)
                && annotations.and_then(|a| a.get(DEFAULT_ANNOTATION)).is_some_and(|v| v == "true")
        }),
    }
}

#[derive(Default)]
pub struct Table {
    pub routes: Routes,
    pub certificates: Certificates,
    pub warnings: BTreeSet<Warning>,
}

/// An event for an Ingress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The Ingress's key.
    pub ingress: String,
    pub reason: &'static str,
    pub message: String,
}

fn hosts(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.filter_map(|rule| rule.host.as_deref()).filter(|host| !host.is_empty())
}

fn www_alias(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

/// The wildcard that stands for the first label of a host.
fn wildcard_for(host: &str) -> Option<String> {
    host.split_once('.').map(|(_, parent)| format!("*.{parent}"))
}

/// The claims of these Ingresses, which the record has yet to rank.
pub fn claims(ingresses: &[Ingress]) -> Claims {
    let mut claims = Claims::default();
    for ingress in ingresses {
        let since = ingress.metadata.creation_timestamp.as_ref().map(|t| t.0.to_string()).unwrap_or_default();
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        hosts(ingress).for_each(|host| claims.add(host, namespace, &since));
        if let Some(host) = console_host(ingress) {
            claims.add_console(host);
        } else if annotations::has_www_aliases(ingress) {
            for host in hosts(ingress).filter(|host| !host.starts_with('*')) {
                claims.add_alias(&www_alias(host), namespace);
            }
        }
    }
    claims
}

/// The services an Ingress names, by their keys.
pub fn services(ingress: &Ingress) -> Vec<String> {
    if console_host(ingress).is_some() {
        return vec![SERVERS.to_owned()];
    }

    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let Some(spec) = &ingress.spec else { return vec![] };
    let paths = spec.rules.iter().flatten().flat_map(|r| r.http.iter().flat_map(|http| &http.paths));
    let backends = paths.map(|p| &p.backend).chain(&spec.default_backend);
    let own = backends.filter_map(|b| b.service.as_ref()).map(|s| format!("{namespace}/{}", s.name));
    own.chain(annotations::references(ingress).services).collect()
}

struct Maker<'a, O> {
    objects: &'a O,
    claims: &'a Claims,
    settings: &'a Settings,
    table: Table,
    backends: HashMap<String, Result<Arc<Backend>, NoBackend>>,
    /// Secrets that were read already.
    certificates: HashMap<String, Result<Certificate, CertificateError>>,
    /// The default backends of Ingresses that name hosts.
    defaults: Vec<Rule>,
    /// Namespaces and hosts whose paths are regular expressions.
    regex_hosts: HashSet<(&'a str, &'a str)>,
    /// The hosts of which some paths are restricted, each after its [`scope`].
    restricted_hosts: HashSet<(&'a str, &'a str)>,
}

/// Builds the table from `ingresses`, which are all ours. On a conflict, the older one wins. With exclusive hosts, only the
/// namespace with the first of the `claims` serves a host.
pub fn make(
    mut ingresses: Vec<Ingress>,
    objects: &impl Objects,
    claims: &Claims,
    settings: &Settings,
) -> Table {
    ingresses.order_by_key(|i| (i.metadata.creation_timestamp.as_ref().map(|t| t.0), key(i)));
    let (table, backends, certificates, defaults, regex_hosts, restricted_hosts) = Default::default();
    let mut maker = Maker {
        objects,
        claims,
        settings,
        table,
        backends,
        certificates,
        defaults,
        regex_hosts,
        restricted_hosts,
    };
    maker.table.certificates = Certificates::new(claims.clone(), settings.clone());
    let withheld = settings.acme_hosts.keys().filter(|host| maker.table.certificates.is_withheld(host));
    maker.table.routes.withheld = withheld.cloned().collect();
    maker.reserve_hosts();
    ingresses.retain(|ingress| {
        let Some(host) = console_host(ingress) else { return true };
        maker.add_console(ingress, host);
        false
    });

    for ingress in &ingresses {
        let outline = annotations::outline(ingress);
        if outline.regex && !outline.is_canary {
            maker.regex_hosts.extend(paths(ingress).map(|(host, _)| (namespace(ingress), host)));
        }
    }
    let (admitted, refused) = maker.admit(&ingresses);

    let read = admitted.into_iter().map(|ingress| (ingress, annotations::read(ingress, objects, settings)));
    let (canaries, main): (Vec<_>, Vec<_>) =
        read.partition(|(_, read)| read.nginx.canary.is_some() || read.foreign_canary);
    for ingress in ingresses.iter().filter(|ingress| annotations::restrictions(ingress).next().is_some()) {
        maker.restricted_hosts.extend(paths(ingress).map(|(host, _)| (scope(ingress, settings), host)));
    }
    let mut of_whole_hosts = vec![];
    for (ingress, annotations) in main {
        of_whole_hosts.push((ingress, annotations.nginx.passthrough, annotations.nginx.from_to_www));
        maker.add(ingress, annotations);
    }
    // For hosts that nobody names, these come after the Ingresses that are meant for all hosts.
    std::mem::take(&mut maker.defaults).into_iter().for_each(|rule| maker.table.routes.add_default("", rule));
    for (ingress, annotations) in canaries {
        maker.add_canary(ingress, annotations, &ingresses);
    }
    maker.close(&refused);

    // The other Ingresses of a host may count on a closed one for the redirect to HTTPS.
    let closed = refused.into_iter().filter(|ingress| !annotations::outline(ingress).is_canary);
    let served: Vec<&Ingress> = of_whole_hosts.iter().map(|(ingress, ..)| *ingress).chain(closed).collect();
    maker.secure_hosts(&served);
    for ingress in &served {
        maker.report_server_names(ingress);
    }
    maker.table.routes.finish(settings.exclusive_hosts);
    for (ingress, passthrough, from_to_www) in of_whole_hosts {
        for host in hosts(ingress).collect::<BTreeSet<_>>() {
            maker.report_foreign_demand(ingress, host);
            if passthrough {
                maker.pass_through(ingress, host);
            }
        }
        if from_to_www {
            maker.add_aliases(ingress);
        }
    }
    maker.table
}

fn namespace(ingress: &Ingress) -> &str {
    ingress.metadata.namespace.as_deref().unwrap_or_default()
}

/// The namespace whose rules an Ingress has an effect on; empty for all.
fn scope<'a>(ingress: &'a Ingress, settings: &Settings) -> &'a str {
    if settings.exclusive_hosts { namespace(ingress) } else { "" }
}

/// With their hosts.
fn paths(ingress: &Ingress) -> impl Iterator<Item = (&str, &HTTPIngressPath)> {
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.flat_map(|rule| {
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        paths.map(|path| (rule.host.as_deref().unwrap_or_default(), path))
    })
}

fn written(path: &HTTPIngressPath) -> &str {
    path.path.as_deref().filter(|text| !text.is_empty()).unwrap_or("/")
}

fn is_rule_of(rule: &Rule, ingress: &Ingress) -> bool {
    *rule.namespace == *namespace(ingress) && ingress.metadata.name.as_ref() == Some(&rule.meter.id[2])
}

pub fn key(ingress: &Ingress) -> String {
    let (namespace, name) = (&ingress.metadata.namespace, &ingress.metadata.name);
    format!("{}/{}", namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

/// Whether one of the hosts of certificates (every host, if empty) is that of a rule, or a wildcard for it.
fn covers(certified: &HashSet<String>, host: &str) -> bool {
    certified.contains("")
        || certified.contains(host)
        || wildcard_for(host).is_some_and(|wildcard| certified.contains(&wildcard))
}

fn tls_sections(ingress: &Ingress) -> &[IngressTLS] {
    ingress.spec.as_ref().and_then(|spec| spec.tls.as_deref()).unwrap_or_default()
}

/// The hosts that are to have a certificate, whether or not it can be used; an empty one is every host.
fn listed_hosts(ingress: &Ingress) -> HashSet<String> {
    let lists = tls_sections(ingress).iter().map(|tls| tls.hosts.clone().filter(|hosts| !hosts.is_empty()));
    lists.flat_map(|hosts| hosts.unwrap_or_else(|| vec![String::new()])).collect()
}

/// What all paths that a regular expression matches begin with; `None` for plain text.
fn literal_start(expression: &str) -> Option<&str> {
    // A lone dot is nearly always meant as a dot.
    expression.find(|c: char| c != '.' && REGEX_CHARACTERS.contains(&c))?;
    let (start, rest) = expression.split_at(expression.find(REGEX_CHARACTERS)?);
    let (mut depth, mut bytes) = (0, expression.bytes());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'(' => depth += 1,
            b')' => depth -= 1,
            b'|' if depth <= 0 => return Some("/"),
            _ => {}
        }
    }
    let is_last_optional = rest.starts_with(['*', '?', '{']);
    Some(if is_last_optional { start.strip_suffix(|_: char| true).unwrap_or(start) } else { start })
}

impl<O: Objects> Maker<'_, O> {
    fn warn(&mut self, ingress: &Ingress, reason: &'static str, message: String) {
        self.table.warnings.insert(Warning { ingress: key(ingress), reason, message });
    }

    /// Keeps the requests for claimed hosts from the broader rules of other namespaces.
    fn reserve_hosts(&mut self) {
        let claims = self.claims;
        for host in claims.hosts() {
            let naming = claims.naming(host);
            if !self.settings.exclusive_hosts {
                naming.into_iter().for_each(|namespace| self.table.routes.reserve(host, &namespace.into()));
                continue;
            }

            // An entry for a name that only others have would hide the settings of the owner's wildcard.
            let Some(owner) = claims.owner(host) else { continue };
            let broader = wildcard_for(host.trim_start_matches("*."));
            if naming.contains(&owner)
                || broader.is_none_or(|wildcard| claims.owner(&wildcard) != Some(owner))
            {
                self.table.routes.reserve(host, &owner.into());
            }
        }
    }

    fn is_served(&self, ingress: &Ingress, host: &str) -> bool {
        let is_free =
            !self.settings.exclusive_hosts || self.claims.other_owner(host, &[namespace(ingress)]).is_none();
        is_free && !self.claims.is_consoles(host)
    }

    /// Notes which hosts have TLS. That holds for all their rules, whichever Ingress has the `tls` section.
    fn secure_hosts(&mut self, ingresses: &[&Ingress]) {
        let mut secured: HashSet<(&str, &str)> = HashSet::new();
        for ingress in ingresses {
            let served: Vec<&str> = hosts(ingress).filter(|host| self.is_served(ingress, host)).collect();
            let certified = self.certify(ingress, &served);
            let listed = listed_hosts(ingress);
            for host in served {
                if certified.contains(host) || covers(&listed, host) {
                    secured.insert((scope(ingress, self.settings), host));
                    secured.insert((namespace(ingress), host));
                }
            }

            // A wildcard there only describes a certificate.
            let sections = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
            let listed =
                sections.flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| !host.starts_with('*'));
            secured.extend(listed.map(|host| (namespace(ingress), host.as_str())));
        }

        for ingress in ingresses {
            let has_own_tls = |host: &str| secured.contains(&(namespace(ingress), host));
            for host in hosts(ingress) {
                // Another namespace's wildcard does not count: it would redirect sites that have no certificate.
                let has_tls = secured.contains(&("", host))
                    || has_own_tls(host)
                    || wildcard_for(host).is_some_and(|wildcard| has_own_tls(&wildcard));
                if has_tls && self.is_served(ingress, host) {
                    self.table.routes.site_mut(host, &namespace(ingress).into()).has_tls = true;
                }
            }
        }
    }

    /// Gives each host the first certificate of its own Ingress that is valid for it, ahead of other Ingresses'
    /// wildcards. Returns the hosts that have one.
    fn certify<'h>(&mut self, ingress: &Ingress, hosts: &[&'h str]) -> HashSet<&'h str> {
        let mut by_name: HashMap<String, Vec<&str>> = HashMap::new();
        for &host in hosts {
            for name in wildcard_for(host).into_iter().chain([host.to_owned()]) {
                by_name.entry(name).or_default().push(host);
            }
        }

        let mut seen = HashSet::new();
        let mut certified = HashSet::new();
        let secrets = tls_sections(ingress).iter().filter_map(|tls| tls.secret_name.as_deref());
        for secret in secrets.filter(|secret| seen.insert(*secret)) {
            let key = format!("{}/{secret}", namespace(ingress));
            let Some(Ok(certificate)) = self.certificates.get(&key) else { continue };
            for host in certificate.names.iter().filter_map(|name| by_name.remove(name)).flatten() {
                self.table.certificates.add(&[host.to_owned()], certificate, namespace(ingress));
                certified.insert(host);
            }
        }
        certified
    }

    fn report_ineffective(&mut self, ingress: &Ingress, annotations: &Annotations) {
        if !annotations.ignored.is_empty() {
            let message = format!("These annotations have no effect: {}", annotations.ignored.join(", "));
            self.warn(ingress, "UnsupportedAnnotation", message);
        }
        if !annotations.invalid.is_empty() {
            self.warn(
                ingress,
                "InvalidAnnotation",
                format!("Without effect: {}", annotations.invalid.join("; ")),
            );
        }
        for notice in &self.settings.notices {
            self.warn(ingress, "GlobalRestrictions", notice.clone());
        }
        if !self.settings.invalid.is_empty() {
            let message = format!(
                "These annotations of the IngressClass have no effect: {}",
                self.settings.invalid.join(", ")
            );
            self.warn(ingress, "InvalidClass", message);
        }
    }

    /// Gives the hosts of an Ingress its `server-snippet`. The Ingress is closed if a request could get around that.
    fn add_snippet(&mut self, ingress: &Ingress, annotations: &mut Annotations) {
        let Some((snippet, spec)) = annotations.nginx.snippet.as_ref().zip(ingress.spec.as_ref()) else {
            return;
        };
        let mut refuse = |why: &str| annotations.unenforceable.push(format!("server-snippet {why}"));

        let mut rules = spec.rules.iter().flatten();
        let has_broad_rule =
            rules.any(|rule| rule.host.as_ref().is_none_or(|host| host.is_empty() || host.starts_with('*')));
        if has_broad_rule || spec.default_backend.is_some() {
            return refuse("needs an exact host in each rule, and no defaultBackend");
        }

        for host in hosts(ingress) {
            if self.claims.other_owner(host, &[namespace(ingress)]).is_some() {
                refuse(&format!("cannot apply to {host}, which belongs to another namespace"));
                continue;
            }
            let own = HostSnippet { namespace: namespace(ingress).into(), snippet: snippet.clone() };
            let site = self.table.routes.site_mut(host, &own.namespace);
            if site.snippet.get_or_insert(own).snippet.block != snippet.block {
                refuse(&format!("differs from that of an older Ingress for {host}"));
            }
        }
    }

    fn add(&mut self, ingress: &Ingress, mut annotations: Annotations) {
        let Some(spec) = &ingress.spec else { return };
        self.report_ineffective(ingress, &annotations);
        let base = Rule::new(namespace(ingress), ingress.metadata.name.as_deref().unwrap_or_default());
        let namespace = base.namespace.clone();
        self.add_snippet(ingress, &mut annotations);
        let access = self.access(ingress, &namespace, &mut annotations).map(Arc::new);
        let Nginx { options, regex, clients, wants_clients, app_root, .. } = annotations.nginx;
        let options = (!options.is_empty()).then(|| Arc::new(options));
        let base = Rule { access, options, clients, ..base };
        self.add_certificates(ingress, tls_sections(ingress));
        let secured = listed_hosts(ingress);
        let rule = |host: &str, backend: Option<Arc<Backend>>| {
            let has_tls = covers(&secured, host);
            let redirect = if annotations.force_redirect || has_tls && !annotations.no_redirect {
                Redirect::Always
            } else if annotations.no_redirect {
                Redirect::Never
            } else {
                Redirect::IfHostHasTls
            };
            Rule { redirect, backend, ..base.clone() }
        };
        let default = spec.default_backend.as_ref().map(|backend| self.backend(ingress, backend));
        for of_host in spec.rules.iter().flatten() {
            let host = of_host.host.as_deref().unwrap_or_default();
            if !self.may_serve(ingress, &namespace, host) {
                continue;
            }
            if wants_clients {
                let site = self.table.routes.site_mut(host, &namespace);
                site.demands.entry(namespace.clone()).or_default().push(base.clients.clone());
            }
            // What holds for a whole host is not up to a namespace that only shares it.
            if self.claims.other_owner(host, &[&namespace]).is_none() {
                let site = self.table.routes.site_mut(host, &namespace);
                site.app_root = site.app_root.take().or_else(|| app_root.clone());
            }
            let is_restricted = base.access.is_some() || base.clients.is_some() || base.script().is_some();
            // As an expression, an open `/admin/logo` would take `/admin/logout` from a restricted `/admin`.
            let may_widen = regex
                || is_restricted
                || !self.restricted_hosts.contains(&(scope(ingress, self.settings), host));
            let is_regex = may_widen && self.regex_hosts.contains(&(&namespace, host));
            for path in of_host.http.iter().flat_map(|http| &http.paths) {
                let text = written(path);
                let mut rule =
                    Rule { written: text.into(), ..rule(host, self.backend(ingress, &path.backend)) };
                if regex || path.path_type != "Prefix" {
                    rule.path_type = PathType::Other;
                }
                if rule.is_for_challenges() {
                    rule.redirect = Redirect::Never;
                    if let Some(access) = base.access.as_deref().and_then(Access::without_logins) {
                        rule.access = Some(Arc::new(access));
                    }
                }

                let pattern = is_regex.then(|| Pattern::start(text));
                let is_meant_as_pattern =
                    annotations.foreign_regex || regex && matches!(pattern, Some(Err(_)));
                rule.path = match (pattern, literal_start(text).filter(|_| is_meant_as_pattern)) {
                    (Some(Ok(pattern)), _) => Path::Pattern(pattern),
                    // Taken as text it would match nothing, and leave its requests to a rule without the restriction.
                    (_, Some(start)) if is_restricted => {
                        let message = format!(
                            "Paths that begin with {start} answer 503: the expression {text} is not supported"
                        );
                        self.warn(ingress, "AccessNotEnforceable", message);
                        rule.backend = None;
                        Pattern::stand_in(text, start)
                            .ok()
                            .filter(|_| is_regex)
                            .map_or(Path::Start(start.to_owned()), Path::Pattern)
                    }
                    (Some(Err(why)), _) if regex && !is_restricted => {
                        self.warn(ingress, "InvalidPath", format!("A path gets no requests: {why}"));
                        continue;
                    }
                    _ if path.path_type == "Exact" => Path::exact(text),
                    _ => Path::prefix(text),
                };
                self.table.routes.add(host, rule);
            }
            let Some(backend) = default.clone() else { continue };
            match &of_host.http {
                None => self.table.routes.add(host, rule(host, backend)),
                Some(_) => self.table.routes.add_default(host, rule(host, backend)),
            }
        }
        let Some(backend) = default else { return };
        match hosts(ingress).next() {
            None => self.table.routes.add_default("", rule("", backend)),
            Some(_) => self.defaults.push(rule("", backend)),
        }
    }

    /// A canary takes requests of the rules with its namespace, host and path, under their annotations.
    fn add_canary(&mut self, ingress: &Ingress, annotations: Annotations, all: &[Ingress]) {
        let Some(split) = &annotations.nginx.canary else {
            return self.warn(ingress, "UnsupportedAnnotation", "A canary gets no requests".to_owned());
        };
        self.report_ineffective(ingress, &annotations);
        if !annotations.unenforceable.is_empty() {
            let message = format!("The canary gets no requests: {}", annotations.unenforceable.join("; "));
            return self.warn(ingress, "InvalidCanary", message);
        }
        let default = ingress
            .spec
            .as_ref()
            .and_then(|spec| spec.default_backend.as_ref())
            .map(|backend| ("", "/", backend));
        for (host, text, backend) in
            paths(ingress).map(|(host, path)| (host, written(path), &path.backend)).chain(default)
        {
            let Some(backend) = self.backend(ingress, backend) else { continue };
            let is_same =
                |rule: &&mut Arc<Rule>| *rule.namespace == *namespace(ingress) && *rule.written == *text;
            let restricts_as_much = |rule: &Rule| {
                let main: Vec<_> = all
                    .iter()
                    .filter(|main| is_rule_of(rule, main))
                    .flat_map(annotations::restrictions)
                    .collect();
                annotations::restrictions(ingress).all(|own| main.contains(&own))
            };
            let found = self.table.routes.rules_mut(host).find(is_same);
            let problem = match found {
                None => "no other Ingress of the namespace has this host and path",
                Some(rule) if rule.canary.is_some() => "it has an older canary",
                Some(rule) if !restricts_as_much(rule) => "the main Ingress lacks its restrictions",
                Some(rule) => {
                    let affinity = annotations.nginx.options.affinity.clone();
                    Arc::make_mut(rule).canary =
                        Some(Arc::new(Canary { split: split.clone(), backend, affinity }));
                    continue;
                }
            };
            self.warn(
                ingress,
                "InvalidCanary",
                format!("The canary gets no requests for {host}{text}: {problem}"),
            );
        }
    }

    fn report_foreign_demand(&mut self, ingress: &Ingress, host: &str) {
        let site = self.table.routes.site(host);
        if !self.settings.exclusive_hosts
            && !site.demands.contains_key(namespace(ingress))
            && !site.demands.is_empty()
        {
            let message = format!(
                "Host {host} needs a client certificate, also for this Ingress: another namespace demands one"
            );
            self.warn(ingress, "HostConflict", message);
        }
    }

    /// Passes a host's TLS connections on, unless that would get around a restriction or take another namespace's requests.
    fn pass_through(&mut self, ingress: &Ingress, host: &str) {
        let rules: Vec<Arc<Rule>> = self.table.routes.rules_mut(host).map(|rule| rule.clone()).collect();
        let root = rules.iter().find(|rule| is_rule_of(rule, ingress) && &*rule.written == "/");
        let problem = match root {
            None => "it has no rule for /",
            Some(_) if self.claims.other_owner(host, &[namespace(ingress)]).is_some() => {
                "it belongs to another namespace"
            }
            Some(root)
                if root.clients.is_some()
                    || root.script().is_some()
                    || self.table.routes.site(host).snippet.is_some()
                    || root.access.as_ref().is_some_and(|access| !access.is_by_address())
                    || rules.iter().any(|other| {
                        other.namespace == root.namespace && other.restricts_more_than(root)
                    }) =>
            {
                "its restrictions need the requests"
            }
            Some(root) => {
                self.table.routes.site_mut(host, &root.namespace).passthrough.get_or_insert(root.clone());
                return;
            }
        };
        self.warn(ingress, "PassthroughRefused", format!("TLS of host {host} ends at the proxy: {problem}"));
    }

    fn add_aliases(&mut self, ingress: &Ingress) {
        let mut own = vec![];
        for host in hosts(ingress).collect::<BTreeSet<_>>() {
            let alias = www_alias(host);
            let is_foreign = |name: &str| self.claims.other_owner(name, &[namespace(ingress)]).is_some();
            let is_own = !is_foreign(&alias) && !is_foreign(host) && !host.starts_with('*');
            self.add_alias(ingress, host, is_own);
            own.extend(is_own.then_some(alias));
        }

        // Another namespace that shares an alias ends the redirect, but does not take the certificate away.
        self.certify(ingress, &own.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Redirects the host with `www.` to the one without, or the other way round, unless an Ingress names it.
    fn add_alias(&mut self, ingress: &Ingress, host: &str, is_own: bool) {
        let alias = www_alias(host);
        let namespace = namespace(ingress);
        let naming = self.claims.naming(&alias);
        let is_named =
            if self.settings.exclusive_hosts { naming.contains(&namespace) } else { !naming.is_empty() };
        if is_named || !is_own {
            let message = format!("{alias} is not redirected to {host}: one of them is taken, or a wildcard");
            return self.warn(ingress, "HostConflict", message);
        }
        self.table.routes.site_mut(&alias, &namespace.into()).alias_of.get_or_insert(host.to_owned());
    }

    fn may_serve(&mut self, ingress: &Ingress, namespace: &str, host: &str) -> bool {
        let claims = self.claims;
        if claims.is_consoles(host) {
            self.warn(
                ingress,
                "HostConflict",
                format!("Host {host} is not served: it belongs to the console"),
            );
            return false;
        }

        let Some(rival) = claims.rival(host, namespace).filter(|_| !host.is_empty()) else { return true };
        let owner = claims.other_owner(host, &[namespace]);
        let message = match owner {
            Some(owner) if self.settings.exclusive_hosts => {
                format!("Host {host} is not served: it belongs to namespace {owner}")
            }
            None if self.settings.exclusive_hosts => return true,
            _ => format!("Host {host} is shared with namespace {rival}, which can take its requests"),
        };
        self.warn(ingress, "HostConflict", message);
        !self.settings.exclusive_hosts
    }

    fn access(
        &mut self,
        ingress: &Ingress,
        namespace: &str,
        annotations: &mut Annotations,
    ) -> Option<Access> {
        let mut problems = annotations.unenforceable.clone();
        let login = annotations.auth_secret.as_ref().map(|name| {
            let data = self.objects.secret(&format!("{namespace}/{name}")).and_then(|secret| secret.data);
            let lines = data.iter().flatten().filter_map(|(key, value)| {
                let value = String::from_utf8_lossy(&value.0);
                match annotations.auth_map {
                    true => Some(format!("{key}:{value}\n")),
                    false => matches!(key.as_str(), "auth" | "htpasswd").then(|| format!("{value}\n")),
                }
            });
            let users = Users::parse(&lines.collect::<String>());
            if !users.unreadable.is_empty() {
                let count = users.unreadable.len();
                let message = format!(
                    "{count} users of secret {name} cannot log in: use bcrypt up to cost 14, or SHA-512"
                );
                self.warn(ingress, "UnsupportedPasswordHash", message);
            }
            if users.is_empty() {
                problems.push(format!("secret {name} does not exist or has no users"));
            }
            Arc::new(Login::new(users, annotations.realm.as_deref().unwrap_or("Authentication Required")))
        });
        if !problems.is_empty() {
            self.warn(
                ingress,
                "AccessNotEnforceable",
                format!("All rules answer 503: {}", problems.join("; ")),
            );
            return Some(Access::Closed);
        }
        let sources = annotations.sources.clone();
        let external = annotations.nginx.external_auth.take().map(Box::new);
        let is_restricted = login.is_some() || external.is_some() || sources != Sources::default();
        is_restricted.then_some(Access::Restricted {
            sources,
            login,
            external,
            either: annotations.satisfy_any,
        })
    }

    fn add_certificates(&mut self, ingress: &Ingress, sections: &[IngressTLS]) {
        let namespace = namespace(ingress);
        let settings = self.settings;
        self.report_withheld(ingress);
        let of_rules = Vec::from_iter(hosts(ingress).map(str::to_owned));

        for tls in sections {
            let hosts = tls.hosts.clone().unwrap_or_default();
            let meant = if hosts.is_empty() { &of_rules } else { &hosts };
            let is_withheld = |host: &String| {
                self.table.routes.withheld.contains(host)
                    || settings.cluster_certificates.is_reserved_for_server(host)
            };
            let may_share = !meant.is_empty() && !meant.iter().any(is_withheld);
            let mut uncovered =
                meant.iter().filter(|host| settings.cluster_certificates.find(host).is_none());
            let needs_no_secret = may_share && uncovered.clone().next().is_none();
            let awaits_wildcard = may_share && uncovered.all(|host| settings.orders_wildcard_for(host));

            let Some(secret) = tls.secret_name.as_deref().filter(|s| !s.is_empty()) else {
                self.report_default_certificate(ingress);
                continue;
            };

            let name = format!("{namespace}/{secret}");
            let read =
                self.certificates.entry(name.clone()).or_insert_with(|| match self.objects.secret(&name) {
                    None => Err(CertificateError::NoSecret),
                    Some(secret) => Certificate::of_secret(&secret),
                });
            match read {
                Ok(certificate) => self.table.certificates.add(&hosts, certificate, namespace),
                Err(CertificateError::NoSecret) if needs_no_secret => {}
                Err(CertificateError::NoSecret) if awaits_wildcard => {
                    let message = format!(
                        "Waiting for a wildcard certificate in place of secret {name}: {}",
                        CertificateError::NoSecret
                    );
                    self.warn(ingress, CERTIFICATE_PENDING, message);
                }
                Err(why) => {
                    let message = format!("Error obtaining TLS certificate from secret {name}: {why}");
                    self.warn(ingress, "InvalidTLS", message);
                    self.report_default_certificate(ingress);
                }
            }
        }
    }

    /// Warns about the hosts that are left without a certificate because they are names of a server.
    fn report_server_names(&mut self, ingress: &Ingress) {
        for host in hosts(ingress) {
            if let Some(refusal) = self.table.certificates.refusal(host) {
                self.warn(ingress, "CertificateRefused", refusal);
            }
        }
    }

    fn report_withheld(&mut self, ingress: &Ingress) {
        let settings = self.settings;
        for host in hosts(ingress) {
            let is_withheld = self.table.routes.withheld.contains(host);
            let Some(assignee) = settings.acme_hosts.get(host).filter(|_| is_withheld) else { continue };
            let message = format!(
                "{host} does not get the cluster's certificate: the IngressClass's acme-hosts assigns it to namespace \
                 {assignee}, which is not its owner"
            );
            self.warn(ingress, "CertificateRefused", message);
        }
    }

    /// For an Ingress that would get the default certificate.
    fn report_default_certificate(&mut self, ingress: &Ingress) {
        if let Some(problem) = &self.settings.cluster_certificates.default_problem {
            self.warn(ingress, "InvalidDefaultCertificate", problem.clone());
        }
    }

    fn backend(&mut self, ingress: &Ingress, backend: &IngressBackend) -> Option<Arc<Backend>> {
        let Some(IngressServiceBackend { name, port: Some(port) }) = &backend.service else {
            self.warn(ingress, "InvalidBackend", "Backends that are no services answer 503".to_owned());
            return None;
        };
        let port = port.name.as_deref().map_or(Port::Tcp(port.number.unwrap_or_default()), Port::Named);
        let service = format!("{}/{name}", namespace(ingress));
        let make =
            || objects::backend(self.objects, self.settings, &service, port).map(|(made, _)| Arc::new(made));
        let made = self.backends.entry(format!("{service}:{port}")).or_insert_with(make).clone();
        made.inspect_err(|why| self.warn(ingress, "InvalidBackend", format!("Service {name} {why}"))).ok()
    }
}
