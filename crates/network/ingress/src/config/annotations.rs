//! Reads the annotations that Ingresses carry for this and other controllers. Pure.
//!
//! One that restricts access is enforced or closes the Ingress. Restrictions are recognized by the words in their names,
//! so that those of a controller's next release are too.

mod nginx;

use k8s_openapi::api::networking::v1::Ingress;

pub use self::nginx::{Nginx, Outline, References, boolean};
use self::nginx::{Reader, own_name};
use crate::config::access::Sources;
use crate::config::console;
use crate::config::objects::Objects;
use crate::config::settings::{Settings, ranges};

/// The controllers' domains; their subdomains count too.
const CONTROLLERS: &[&str] = &[
    "ingress.isopod.local",
    "ingress.kubernetes.io",
    "nginx.org",
    "nginx.com",
    "f5.com",
    "traefik.io",
    "haproxy.org",
    "haproxy.com",
    "haproxy-ingress.github.io",
    "haproxy.router.openshift.io",
    "konghq.com",
    "projectcontour.io",
    "ingress.pomerium.io",
    "apisix.apache.org",
    "ingress.cilium.io",
    "higress.io",
    "zalando.org",
];

/// Parts of names, compared without hyphens and underscores.
const RESTRICTING: &[&str] = &[
    "auth",
    "snippet",
    "configbackend",
    "configfrontend",
    "whitelist",
    "allowlist",
    "blacklist",
    "denylist",
    "blocklist",
    "sourcerange",
    "cidrs",
    "middleware",
    "plugin",
    "policy",
    "policies",
    "skipperfilter",
    "modsecurity",
    "owasp",
    "waf",
    "appprotect",
    "jwt",
    "oidc",
    "clientca",
    "tls.options",
    "internal",
    "allowed",
    "block",
];
/// Names with such parts that restrict nothing themselves.
const HARMLESS: &[&str] = &[
    "auth-cache-key",
    "auth-cache-duration",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
    "limit-whitelist",
    "limit-allowlist",
    "rate-limit-whitelist",
    "lb-policy",
    "ssl-policy",
    "referrer-policy",
    "content-security-policy",
];

#[derive(Default)]
pub struct Annotations {
    pub nginx: Nginx,
    pub sources: Sources,
    /// The name of the secret with the users of basic authentication.
    pub auth_secret: Option<String>,
    /// Whether that secret has a key for each user, instead of a file `auth`.
    pub auth_map: bool,
    pub realm: Option<String>,
    pub satisfy_any: bool,
    /// Plain HTTP is served even for hosts under `tls`.
    pub no_redirect: bool,
    /// Plain HTTP is redirected even for other hosts.
    pub force_redirect: bool,
    /// A controller other than ingress-nginx would read the paths as regular expressions.
    pub foreign_regex: bool,
    /// The canary of such a controller.
    pub foreign_canary: bool,
    /// Why the Ingress must not be served.
    pub unenforceable: Vec<String>,
    /// The keys that have no effect.
    pub ignored: Vec<String>,
    /// What is wrong with further ones that have none.
    pub invalid: Vec<String>,
}

pub fn read(ingress: &Ingress, objects: &impl Objects, settings: &Settings) -> Annotations {
    let mut reader = Reader::new(ingress);
    let nginx = reader.read(objects, settings);
    let mut out = read_common(ingress, |key| reader.unread(key));
    out.unenforceable.extend(reader.unenforceable);
    out.unenforceable.extend_from_slice(&settings.unenforceable);
    out.ignored.extend(reader.ignored);

    out.sources.allowed.extend_from_slice(&nginx.sources.allowed);
    out.sources.denied.extend_from_slice(&nginx.sources.denied);
    out.satisfy_any = nginx.satisfy_any.unwrap_or(out.satisfy_any);
    Annotations { nginx, invalid: reader.invalid, ..out }
}

/// Reads the annotations of the console's Ingress, of which only address ranges and passwords have an effect.
pub fn read_for_console(ingress: &Ingress, settings: &Settings) -> Annotations {
    let mut out = read_common(ingress, |_| true);
    out.unenforceable.extend_from_slice(&settings.unenforceable);

    let refused = [(out.no_redirect, "ssl-redirect"), (out.foreign_canary, "canary")];
    out.ignored.extend(refused.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name.to_owned()));
    out
}

/// The objects that have to be at hand for [`read`], and for the console's backend.
pub fn references(ingress: &Ingress) -> References {
    let mut references = Reader::new(ingress).references();
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    references
        .secrets
        .extend(read_common(ingress, |_| true).auth_secret.map(|name| format!("{namespace}/{name}")));
    references.config_maps.extend(console::host(ingress).map(|_| console::AUTHORITY.to_owned()));
    references
}

pub fn outline(ingress: &Ingress) -> Outline {
    let mut outline = Reader::new(ingress).outline();
    outline.is_canary |= read_common(ingress, |_| true).foreign_canary;
    outline
}

/// Whether the Ingress also answers for its hosts with or without `www.`.
pub fn has_www_aliases(ingress: &Ingress) -> bool {
    Reader::new(ingress).is_on("from-to-www-redirect")
}

/// Keys and values of the annotations that restrict access.
pub fn restrictions(ingress: &Ingress) -> impl Iterator<Item = (&String, &String)> {
    ingress.metadata.annotations.iter().flatten().filter(|(key, value)| {
        let Some((domain, name)) = key.split_once('/').filter(|(domain, _)| is_of_controller(domain)) else {
            return false;
        };
        !value.trim().is_empty() && boolean(value) != Some(false) && restricts(domain, name, value)
    })
}

fn is_of_controller(domain: &str) -> bool {
    CONTROLLERS.iter().any(|own| domain.strip_suffix(own).is_some_and(|s| s.is_empty() || s.ends_with('.')))
}

/// Reads those that several controllers have, and sorts the rest.
fn read_common(ingress: &Ingress, is_unread: impl Fn(&str) -> bool) -> Annotations {
    let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
    let mut out = Annotations::default();
    let mut asks_for_login = None;
    for (key, value) in ingress.metadata.annotations.iter().flatten() {
        let (Some((domain, name)), value) = (key.split_once('/'), value.trim()) else { continue };
        let (is_true, is_false) = (boolean(value) == Some(true), boolean(value) == Some(false));
        out.force_redirect |= key == "kubernetes.io/ingress.allow-http" && is_false;
        // Charts leave unused annotations empty.
        if value.is_empty() || !is_of_controller(domain) || !is_unread(key) {
            continue;
        }
        let mut refuse = |why: &str| out.unenforceable.push(format!("{key} {why}"));
        match name {
            "whitelist-source-range"
            | "allowlist-source-range"
            | "whitelist"
            | "allow-list"
            | "ip_whitelist"
            | "ip_allowlist" => match ranges(value) {
                Some(ranges) => out.sources.allowed.push(ranges),
                None => refuse("is no list of addresses and ranges"),
            },
            "denylist-source-range" | "blacklist" | "deny-list" => match ranges(value) {
                Some(ranges) => out.sources.denied.extend(ranges),
                None => refuse("is no list of addresses and ranges"),
            },
            "auth-type" if matches!(value, "basic" | "basic-auth") => asks_for_login = Some(key),
            "auth-secret" | "basic-auth-secret" => {
                match own_name(namespace, value) {
                    None => refuse("names no secret of the Ingress's namespace"),
                    Some(secret)
                        if out
                            .auth_secret
                            .replace(secret.to_owned())
                            .is_some_and(|other| other != secret) =>
                    {
                        refuse("names another secret than a second annotation does")
                    }
                    Some(_) => {}
                }
                out.auth_map |= matches!(domain, "haproxy.org" | "haproxy.com");
            }
            "auth-secret-type" if matches!(value, "auth-file" | "auth-map") => {
                out.auth_map = value == "auth-map"
            }
            "auth-realm" | "basic-auth-realm" => out.realm = Some(value.to_owned()),
            "satisfy" => out.satisfy_any = value == "any",
            "ssl-redirect" if matches!(domain, "ingress.isopod.local" | "nginx.ingress.kubernetes.io") => {
                out.no_redirect |= is_false;
            }
            // These controllers redirect whether or not the host is under `tls`.
            "ssl-redirect" if is_true => out.force_redirect |= domain.starts_with("haproxy."),
            "force-ssl-redirect" | "redirect-to-https" | "force-https" | "router.tls" => {
                out.force_redirect |= is_true
            }
            "router.entrypoints" => {
                let has = |names: [&str; 2]| value.split(',').any(|entry| names.contains(&entry.trim()));
                match (has(["web", "http"]), has(["websecure", "https"])) {
                    (false, false) => refuse("names no entry point of ports 80 and 443"),
                    (plain, _) => out.force_redirect |= !plain,
                }
            }
            "canary" => out.foreign_canary = is_true,
            _ if !is_false && restricts(domain, name, value) => {
                refuse("restricts access and is not supported")
            }
            _ => {
                out.foreign_regex |= name == "rewrite-target" || name.contains("regex") && !is_false;
                out.ignored.push(key.clone());
            }
        }
    }
    if let Some(key) = asks_for_login.filter(|_| out.auth_secret.is_none()) {
        out.unenforceable.push(format!("{key} needs auth-secret"));
    }
    out
}

fn restricts(domain: &str, name: &str, value: &str) -> bool {
    let joined = name.to_ascii_lowercase().replace(['-', '_'], "");
    let is_harmless = HARMLESS.contains(&name) || name.starts_with("cors-");
    // Pomerium serves nothing without a policy.
    domain == "ingress.pomerium.io"
        || name == "scheme" && value == "internal"
        || !is_harmless && RESTRICTING.iter().any(|part| joined.contains(part))
}
