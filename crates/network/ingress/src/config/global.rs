//! Carries over the restrictions that ingress-nginx's ConfigMap puts on all Ingresses. Pure.
//!
//! They become annotations of the Ingresses before the table is built. One that has no annotation closes all Ingresses.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::Ingress;

use crate::config::annotations::{self, boolean};
use crate::config::console;
use crate::config::settings::Settings;
use crate::config::snippet::{directives, syntax};

pub const LABEL: &str = "app.kubernetes.io/name";
pub const LABEL_VALUES: [&str; 2] = ["ingress-nginx", "rke2-ingress-nginx"];
pub const USUAL_NAMESPACE: &str = "ingress-nginx";
const USUAL_NAMES: [&str; 2] = ["ingress-nginx-controller", "nginx-configuration"];
/// A ConfigMap elsewhere may be a tenant's, who must not restrict or intercept the requests of others.
pub const TRUSTED_NAMESPACES: [&str; 2] = [USUAL_NAMESPACE, "kube-system"];

/// The only key of the server's copy if several ConfigMaps have restrictions. Its value names them. Like every unknown
/// key with this prefix, it closes all Ingresses.
pub const SEVERAL_ORIGINALS: &str = "block-for-several-config-maps";

const NGINX: &str = "nginx.ingress.kubernetes.io";
const OWN: &str = "ingress.isopod.local";
const SETTING: &str = "the IngressClass's annotation ingress.isopod.local/nginx-config-map";

const ALLOW_LISTS: [&str; 2] = ["whitelist-source-range", "allowlist-source-range"];
/// Keys that make ingress-nginx see other client addresses than those of its connections.
const BEHIND_PROXY: [&str; 3] = ["use-forwarded-headers", "use-proxy-protocol", "enable-real-ip"];
/// Directives that only add a header, or define something for other directives.
const HARMLESS_DIRECTIVES: [&str; 6] =
    ["add_header", "geo", "limit_conn_zone", "limit_req_zone", "log_format", "map"];

/// What a key of the ConfigMap is.
#[derive(Clone, Copy, PartialEq)]
enum Key {
    /// The default of the annotation with the same name.
    Default,
    /// Holds whatever an Ingress says.
    Blocked,
    Login,
    Unenforceable,
    Other,
}

impl Key {
    fn of(key: &str, value: &str) -> Key {
        match key {
            _ if ALLOW_LISTS.contains(&key) => Key::Default,
            "denylist-source-range"
            | "proxy-body-size"
            | "limit-rate"
            | "limit-rate-after"
            | "force-ssl-redirect" => Key::Default,
            "block-cidrs" => Key::Blocked,
            "enable-modsecurity" | "enable-owasp-modsecurity-crs" | "plugins" => Key::Unenforceable,
            // These do not act on HTTP requests by themselves.
            "main-snippet" | "stream-snippet" | "modsecurity-snippet" => Key::Other,
            "http-snippet" | "server-snippet" | "location-snippet" if is_harmless(value) => Key::Other,
            _ if key.ends_with("-snippet") || key.starts_with("block-") => Key::Unenforceable,
            _ if key.starts_with("global-auth-") => Key::Login,
            _ => Key::Other,
        }
    }
}

/// Whether a snippet surely restricts nothing.
fn is_harmless(snippet: &str) -> bool {
    let Some(directives) = syntax::parse(snippet) else { return false };
    directives.iter().all(|directive| match directive.words().as_slice() {
        // Without a value, it removes the header.
        ["more_set_headers", header] => {
            header.split_once(':').is_some_and(|(_, value)| !value.trim().is_empty())
        }
        words @ [name, ..] => HARMLESS_DIRECTIVES.contains(name) || directives::is_dispensable(words),
        [] => false,
    })
}

/// Whether a ConfigMap looks like one of ingress-nginx. `label` is the value of its [`LABEL`].
pub fn is_of_nginx(namespace: &str, name: &str, label: Option<&str>) -> bool {
    label.is_some_and(|value| LABEL_VALUES.contains(&value))
        || namespace == USUAL_NAMESPACE && USUAL_NAMES.contains(&name)
}

/// The keys that are set, and not switched off.
type Data<'a> = BTreeMap<&'a str, &'a str>;

fn data(map: &ConfigMap) -> Data<'_> {
    let entries = map.data.iter().flatten().map(|(key, value)| (key.as_str(), value.trim()));
    entries.filter(|(_, value)| !value.is_empty() && boolean(value) != Some(false)).collect()
}

/// Whether a ConfigMap has a key that restricts requests.
pub fn restricts(map: &ConfigMap) -> bool {
    data(map).iter().any(|(key, value)| Key::of(key, value) != Key::Other)
}

fn several_config_maps(ids: &str) -> String {
    format!("ingress-nginx has several ConfigMaps ({ids}): set {SETTING} to one, or to none")
}

fn keys(data: &Data<'_>, is_wanted: impl Fn(Key) -> bool) -> String {
    data.keys().copied().filter(|key| is_wanted(Key::of(key, data[key]))).collect::<Vec<_>>().join(", ")
}

/// Restricts `ingresses` by the one of `maps` that applies, and notes in `settings` what their owners have to know.
pub fn apply(maps: &[ConfigMap], settings: &mut Settings, ingresses: &mut [Ingress]) {
    let Some((id, data)) = choose(maps, settings) else { return };

    let unenforceable = keys(&data, |key| key == Key::Unenforceable);
    if let Some(ids) = data.get(SEVERAL_ORIGINALS) {
        settings.unenforceable.push(several_config_maps(ids));
    } else if !unenforceable.is_empty() {
        settings.unenforceable.push(format!(
            "ingress-nginx's ConfigMap {id} has {unenforceable}, which cannot be enforced: remove that, or set {SETTING} to none"
        ));
    }

    // The load balancer's own address may be within the allowed ranges.
    let mut ranges = data.clone();
    ranges.retain(|key, value| key.ends_with("-source-range") || Key::of(key, value) == Key::Blocked);
    if let Some(key) = BEHIND_PROXY.into_iter().find(|key| data.contains_key(key))
        && !ranges.is_empty()
        && settings.trusted_proxies.is_empty()
    {
        settings.unenforceable.push(format!(
            "ingress-nginx's ConfigMap {id} has address ranges and {key}: set {OWN}/trusted-proxies on the IngressClass"
        ));
    }

    let ignored = keys(&data, |key| key == Key::Other);
    if !ignored.is_empty() {
        settings.notices.push(format!("These keys of ConfigMap {id} have no effect: {ignored}"));
    }

    // A canary's requests have passed the restrictions of its main Ingress.
    for ingress in ingresses.iter_mut().filter(|ingress| !annotations::outline(ingress).is_canary) {
        // The console has a login of its own, and an authentication service would get its cookie.
        let applicable = if console::host(ingress).is_some() { &ranges } else { &data };
        annotate(ingress.metadata.annotations.get_or_insert_default(), applicable);
    }
}

/// The ConfigMap that the administrator has named, else the only trusted one that has restrictions.
fn choose<'a>(maps: &'a [ConfigMap], settings: &mut Settings) -> Option<(String, Data<'a>)> {
    let named = settings.nginx_config_maps.clone();
    let mut chosen = BTreeMap::new();
    let mut untrusted = BTreeMap::new();
    for map in maps {
        let namespace = map.metadata.namespace.as_deref().unwrap_or_default();
        let name = map.metadata.name.as_deref().unwrap_or_default();
        let label = map.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL));
        let id = format!("{namespace}/{name}");
        let data = data(map);

        let restricts = restricts(map);
        let is_found = named.is_empty() && is_of_nginx(namespace, name, label.map(String::as_str));
        let is_trusted = is_found && TRUSTED_NAMESPACES.contains(&namespace);
        if named.contains(&id) || is_trusted && restricts {
            chosen.insert(id, data);
        } else if is_found && restricts {
            untrusted.insert(id, data);
        } else if is_trusted && data.keys().any(|key| key.ends_with("-snippet")) {
            // They may set security headers, which must not vanish unnoticed.
            settings.notices.push(format!("The snippets of ingress-nginx's ConfigMap {id} have no effect"));
        }
    }

    if let Some((id, data)) = untrusted.pop_first() {
        let keys = keys(&data, |key| key != Key::Other);
        settings.notices.push(format!(
            "The restrictions of ingress-nginx's ConfigMap {id} do not apply ({keys:.200}). Set {SETTING} to that name, or to none"
        ));
    }
    for missing in named.iter().filter(|id| *id != "none" && !chosen.contains_key(*id)) {
        settings.unenforceable.push(format!("{SETTING} names the ConfigMap {missing}, which does not exist"));
    }
    if chosen.len() > 1 {
        let ids = chosen.into_keys().collect::<Vec<_>>().join(", ");
        settings.unenforceable.push(several_config_maps(&ids));
        return None;
    }

    let (id, data) = chosen.pop_first()?;
    if named.is_empty() {
        let keys = keys(&data, |key| key != Key::Other);
        settings.notices.push(format!(
            "The restrictions of ingress-nginx's ConfigMap {id} apply until it is deleted ({keys}). Set {SETTING} to a copy, or to none"
        ));
    }
    Some((id, data))
}

fn annotate(annotations: &mut BTreeMap<String, String>, data: &Data<'_>) {
    let written = annotations.clone();
    let own = |name: &str| {
        let values = [OWN, NGINX].into_iter().filter_map(|domain| written.get(&format!("{domain}/{name}")));
        values.map(|value| value.trim()).find(|value| !value.is_empty())
    };

    let has_login = data.contains_key("global-auth-url");
    let is_exempt = own("auth-url").is_some() || own("enable-global-auth").and_then(boolean) == Some(false);
    if has_login {
        annotations.retain(|key, _| !key.ends_with("/enable-global-auth"));
    }

    for (&key, &value) in data {
        let has_own_list =
            ALLOW_LISTS.contains(&key) && ALLOW_LISTS.into_iter().any(|name| own(name).is_some());
        match Key::of(key, value) {
            Key::Default if own(key).is_none() && !has_own_list => {
                annotations.insert(format!("{NGINX}/{key}"), value.to_owned());
            }
            Key::Login if has_login && !is_exempt => {
                annotations
                    .insert(format!("{NGINX}/{}", key.trim_start_matches("global-")), value.to_owned());
            }
            Key::Blocked => annotations.entry(format!("{OWN}/deny-list")).or_default().extend([",", value]),
            _ => {}
        }
    }
}
