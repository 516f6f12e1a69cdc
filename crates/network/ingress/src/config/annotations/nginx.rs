//! The annotations of ingress-nginx that are served as it documents them. Pure.
//!
//! An annotation that is read here leaves [`Reader::unread`]. An invalid one closes its Ingress if requests would
//! otherwise reach something that they are not meant to, and is only reported if not.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use x509::Authorities;

use crate::config::access::Sources;
use crate::config::affinity::Affinity;
use crate::config::backend_tls::{BackendTls, Trust};
use crate::config::buffering::Buffering;
use crate::config::certificates::Certificate;
use crate::config::client_certificates::{ClientCheck, Demand, revoked};
use crate::config::cors::{Cors, Dialect};
use crate::config::external_auth::ExternalAuth;
use crate::config::headers::is_framing;
use crate::config::objects::{Objects, Port, backend_of_host, is_name, service_of_host};
use crate::config::options::{HeaderTest, Options, Pace, Split};
use crate::config::pattern::Pattern;
use crate::config::rates::{Limits, Rate};
use crate::config::settings::{Settings, ranges};
use crate::config::snippet::syntax::size;
use crate::config::snippet::{self, ServerSnippet, Snippets, Unsupported};
use crate::config::template::Template;

const DOMAINS: [&str; 2] = ["nginx.ingress.kubernetes.io", "ingress.isopod.local"];
const CORS_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE: u32 = 1_728_000;
const BURST_MULTIPLIER: u32 = 5;

/// What the annotations ask for.
#[derive(Default)]
pub struct Nginx {
    pub options: Options,
    /// Whether the paths of its hosts are regular expressions.
    pub regex: bool,
    pub external_auth: Option<ExternalAuth>,
    pub clients: Option<Arc<ClientCheck>>,
    /// Client certificates are asked for, whether or not they can be checked.
    pub wants_clients: bool,
    pub app_root: Option<String>,
    pub snippet: Option<Arc<ServerSnippet>>,
    /// What the `configuration-snippet` says with `allow`, `deny` and `satisfy`.
    pub sources: Sources,
    pub satisfy_any: Option<bool>,
    pub from_to_www: bool,
    pub passthrough: bool,
    pub canary: Option<Split>,
}

/// The objects that annotations name, by `namespace/name`.
#[derive(Default)]
pub struct References {
    pub secrets: Vec<String>,
    pub config_maps: Vec<String>,
    pub services: Vec<String>,
}

/// What can be told of the annotations without compiling an expression or reading another object.
pub struct Outline {
    pub regex: bool,
    pub is_canary: bool,
    pub wants_clients: bool,
    pub has_limits: bool,
    pub expressions: Vec<String>,
    /// The length of all values.
    pub bytes: usize,
}

pub struct Reader<'a> {
    namespace: &'a str,
    name: &'a str,
    /// Key and value by the name without its domain.
    all: BTreeMap<&'a str, (&'a str, &'a str)>,
    read: Vec<&'a str>,
    /// Why the Ingress must not be served.
    pub unenforceable: Vec<String>,
    pub invalid: Vec<String>,
    /// The parts of snippets that have no effect.
    pub ignored: Vec<String>,
}

/// The name of an object of `namespace`, which may be written with it.
pub fn own_name<'a>(namespace: &str, value: &'a str) -> Option<&'a str> {
    Some(value.strip_prefix(namespace).and_then(|s| s.strip_prefix('/')).unwrap_or(value))
        .filter(|name| is_name(name))
}

pub fn boolean(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "on" => Some(true),
        "false" | "f" | "0" | "off" | "none" => Some(false),
        _ => None,
    }
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn seconds(value: &str) -> Option<Duration> {
    value.strip_suffix('s').unwrap_or(value).parse().ok().map(|n: u32| Duration::from_secs(n.into()))
}

fn number(value: &str) -> Option<u32> {
    value.parse().ok()
}

/// Text that stays one attribute of a cookie.
fn cookie_text(value: &str) -> Option<String> {
    value.bytes().all(|b| b.is_ascii_graphic() && !b";,=\"".contains(&b)).then(|| value.to_owned())
}

fn header_text(value: &str) -> Option<String> {
    HeaderValue::from_bytes(value.as_bytes()).is_ok().then(|| value.to_owned())
}

fn header_name(value: &str) -> Option<HeaderName> {
    value.parse().ok().filter(|name| !is_framing(name))
}

/// Whether it is HTTPS, the authority, and the rest.
fn split_url(url: &str) -> Option<(bool, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let is_known = matches!(scheme, "http" | "https" | "$scheme") && !authority.contains('@');
    is_known.then_some((scheme != "http", authority, target))
}

fn entry<'a>(secret: &'a Secret, name: &str) -> Option<&'a [u8]> {
    Some(&secret.data.as_ref()?.get(name)?.0[..]).filter(|bytes| !bytes.is_empty())
}

impl<'a> Reader<'a> {
    pub fn new(ingress: &'a Ingress) -> Reader<'a> {
        let mut all = BTreeMap::new();
        for (key, value) in ingress.metadata.annotations.iter().flatten() {
            // Charts leave unused annotations empty.
            if let Some((domain, name)) = key.split_once('/')
                && DOMAINS.contains(&domain)
                && !value.trim().is_empty()
            {
                all.entry(name).or_insert((key.as_str(), value.trim()));
            }
        }
        let [namespace, name] =
            [&ingress.metadata.namespace, &ingress.metadata.name].map(|n| n.as_deref().unwrap_or_default());
        Reader { namespace, name, all, read: vec![], unenforceable: vec![], invalid: vec![], ignored: vec![] }
    }

    pub fn unread(&self, key: &str) -> bool {
        !self.read.contains(&key)
    }

    pub fn references(mut self) -> References {
        let namespace = self.namespace;
        let mut named = |names: &[&str]| {
            let values = names.iter().filter_map(|name| own_name(namespace, self.text(name)?));
            values.map(|name| format!("{namespace}/{name}")).collect()
        };
        let (secrets, config_maps) =
            (named(&["auth-tls-secret", "proxy-ssl-secret"]), named(&["auth-proxy-set-headers"]));
        let host = self
            .text("auth-url")
            .and_then(split_url)
            .and_then(|(_, authority, _)| authority.split(':').next());
        References { secrets, config_maps, services: host.and_then(service_of_host).into_iter().collect() }
    }

    fn text(&mut self, name: &str) -> Option<&'a str> {
        let (key, value) = *self.all.get(name)?;
        self.read.push(key);
        Some(value)
    }

    fn sentence(&self, name: &str, why: impl Display) -> String {
        format!("{} {why}", self.all.get(name).map_or(name, |(key, _)| key))
    }

    fn refuse<T>(&mut self, name: &str, why: impl Display) -> Option<T> {
        self.unenforceable.push(self.sentence(name, why));
        None
    }

    /// A value that can be done without.
    fn optional<T>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let parsed = parse(self.text(name)?);
        if parsed.is_none() {
            self.invalid.push(self.sentence(name, "has an invalid value"));
        }
        parsed
    }

    /// A value without which the Ingress is closed.
    fn essential<T>(&mut self, name: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        parse(self.text(name)?).or_else(|| self.refuse(name, "has an invalid value"))
    }

    pub fn is_on(&mut self, name: &str) -> bool {
        self.optional(name, boolean).unwrap_or(false)
    }

    fn template_of(&mut self, name: &str, text: &str) -> Option<Template> {
        header_text(text).or_else(|| self.refuse(name, "has control characters"))?;
        Template::parse(text).map_or_else(|why| self.refuse(name, why), Some)
    }

    fn template(&mut self, name: &str) -> Option<Template> {
        let text = self.text(name)?;
        self.template_of(name, text)
    }

    fn secret(&mut self, name: &str, objects: &impl Objects) -> Option<Secret> {
        let found = own_name(self.namespace, self.text(name)?)
            .and_then(|n| objects.secret(&format!("{}/{n}", self.namespace)));
        found.or_else(|| self.refuse(name, "names no secret of the Ingress's namespace"))
    }

    pub fn read(&mut self, objects: &impl Objects, settings: &Settings) -> Nginx {
        let passthrough = self.essential("ssl-passthrough", boolean).unwrap_or(false);
        let protocol =
            self.essential("backend-protocol", |value| match value.to_ascii_uppercase().as_str() {
                "HTTP" => Some((false, false)),
                "HTTPS" => Some((false, true)),
                "GRPC" => Some((true, false)),
                "GRPCS" => Some((true, true)),
                _ => None,
            });
        let (http2, secure) = protocol.unwrap_or_default();

        let mut snippets = self.snippets();
        let directives = std::mem::take(&mut snippets.equivalents);
        let timeouts = [
            ("proxy-connect-timeout", directives.connect_within),
            ("proxy-send-timeout", directives.send_within),
            ("proxy-read-timeout", directives.read_within),
        ];
        let [connect_within, send_within, read_within] = timeouts.map(|(name, of_directive)| {
            let own = self.optional(name, seconds);
            self.or_directive(name, own, of_directive).filter(|time| !time.is_zero())
        });
        let switches = [
            ("proxy-request-buffering", directives.buffers_requests),
            ("enable-access-log", directives.is_logged),
        ];
        let [buffers_requests, is_logged] = switches.map(|(name, of_directive)| {
            let own = self.optional(name, boolean);
            self.or_directive(name, own, of_directive)
        });
        let body_max = self.essential("proxy-body-size", size);
        let location = self.location();
        let mut external_auth = self.external_auth(objects, settings);

        let options = Options {
            headers: self.request_headers(&mut snippets, external_auth.as_mut()),
            response_headers: snippets.response_headers,
            script: snippets.script.map(Arc::new),
            buffering: if buffers_requests == Some(false) { Buffering::Never } else { Buffering::Always },
            limits: self.limits(),
            pace: self.pace(),
            body_max: self
                .or_directive("proxy-body-size", body_max, directives.body_max)
                .filter(|size| *size > 0),
            cors: self.is_on("enable-cors").then(|| self.cors()),
            redirect: self.redirect(),
            rewrite: self.template("rewrite-target"),
            location: self.or_directive("proxy-redirect-from", location, directives.location),
            http2,
            tls: (secure || passthrough).then(|| self.backend_tls(objects)).flatten(),
            connect_within,
            send_within,
            read_within,
            affinity: self
                .optional("affinity", |kind| (kind == "cookie").then_some(()))
                .map(|()| self.affinity()),
            hash_by: self.optional("upstream-hash-by", |key| Template::parse(key).ok()),
            unlogged: is_logged == Some(false),
        };
        // Redirects keep it anyway.
        self.optional("preserve-trailing-slash", |value| boolean(value).filter(|on| *on));
        // Responses are never buffered.
        if self.all.get("proxy-buffering").is_some_and(|(_, value)| boolean(value) == Some(false)) {
            self.text("proxy-buffering");
        }
        let demand = self.demand();
        Nginx {
            regex: self.uses_regex(),
            options,
            snippet: snippets.server.map(Arc::new),
            sources: directives.sources,
            satisfy_any: directives.satisfy_any,
            external_auth,
            clients: demand.and_then(|demand| self.clients(demand, objects)).map(Arc::new),
            wants_clients: demand.is_some(),
            app_root: self.optional("app-root", |path| {
                header_text(path).filter(|path| path.starts_with('/') && path != "/")
            }),
            from_to_www: self.is_on("from-to-www-redirect"),
            passthrough,
            canary: self.essential("canary", boolean).unwrap_or(false).then(|| self.split()),
        }
    }

    fn snippets(&mut self) -> Snippets {
        let texts = ["server-snippet", "configuration-snippet"].map(|name| self.text(name));
        let mut snippets = Snippets::new(self.namespace, texts.into_iter().flatten());
        self.snippet("server-snippet", |text| snippets.add_server(text));
        self.snippet("configuration-snippet", |text| snippets.add_configuration(text));
        snippets
    }

    fn snippet(&mut self, name: &str, add: impl FnOnce(&str) -> Result<Vec<String>, Unsupported>) {
        match self.text(name).map(add) {
            Some(Ok(ineffective)) if !ineffective.is_empty() => {
                self.ignored.push(self.sentence(name, format!("in part ({:.200})", ineffective.join(", "))));
            }
            Some(Err(why)) => self.unenforceable.push(self.sentence(name, why)),
            _ => {}
        }
    }

    /// The annotation's value, or else that of the directive which means the same.
    fn or_directive<T: PartialEq>(
        &mut self,
        name: &str,
        own: Option<T>,
        of_directive: Option<T>,
    ) -> Option<T> {
        if own.is_some() && of_directive.is_some() && own != of_directive {
            self.ignored.push(format!("the directive of a snippet that {name} overrides"));
        }
        own.or(of_directive)
    }

    /// The headers that annotations and snippets set in requests to the backend, but for those that `auth` sets.
    fn request_headers(
        &mut self,
        snippets: &mut Snippets,
        auth: Option<&mut ExternalAuth>,
    ) -> Vec<(HeaderName, Template)> {
        let annotated = [
            ("upstream-vhost", header::HOST),
            ("x-forwarded-prefix", HeaderName::from_static("x-forwarded-prefix")),
        ];
        let mut headers = std::mem::take(&mut snippets.request_headers);
        headers
            .extend(annotated.into_iter().filter_map(|(name, header)| Some((header, self.template(name)?))));

        let copied = std::mem::take(&mut snippets.copied_headers);
        match auth {
            Some(auth) => {
                auth.renamed_headers = copied;
                // Such a removal is meant for what the client has sent.
                headers.retain(|(name, value)| !value.is_text("") || !auth.sets(name));
            }
            None => headers.extend(copied.into_iter().map(|(_, name)| (name, Template::default()))),
        }
        headers
    }

    fn uses_regex(&mut self) -> bool {
        self.essential("use-regex", boolean).unwrap_or(false) || self.all.contains_key("rewrite-target")
    }

    pub fn outline(mut self) -> Outline {
        let snippets = ["server-snippet", "configuration-snippet"].map(|name| self.text(name));
        let of_snippet = snippets.into_iter().flatten().flat_map(snippet::expressions);
        let expressions = ["canary-by-header-pattern", "auth-tls-match-cn"].map(|name| self.text(name));
        Outline {
            regex: self.uses_regex(),
            is_canary: self.is_on("canary"),
            wants_clients: self.demand().is_some(),
            has_limits: self.limits().is_some(),
            expressions: expressions.into_iter().flatten().map(str::to_owned).chain(of_snippet).collect(),
            bytes: self.all.values().map(|(_, value)| value.len()).sum(),
        }
    }

    fn limits(&mut self) -> Option<Limits> {
        let [connections, per_minute, per_second] = ["limit-connections", "limit-rpm", "limit-rps"]
            .map(|name| self.essential(name, number).filter(|n| *n > 0));
        connections.or(per_minute).or(per_second)?;
        let multiplier =
            self.essential("limit-burst-multiplier", number).filter(|n| *n > 0).unwrap_or(BURST_MULTIPLIER);
        let rate = |(count, seconds): (Option<u32>, u64)| {
            count.map(|count| Rate {
                interval: Duration::from_secs(seconds) / count,
                burst: count.saturating_mul(multiplier),
            })
        };
        let exempt = ["limit-whitelist", "limit-allowlist"].map(|name| self.optional(name, ranges));
        Some(Limits {
            zone: format!("{}/{}", self.namespace, self.name).into(),
            connections: connections.map(|n| n as usize),
            rates: [(per_minute, 60), (per_second, 1)].map(rate),
            exempt: exempt.into_iter().flatten().flatten().collect(),
        })
    }

    fn pace(&mut self) -> Option<Pace> {
        let rate = self.essential("limit-rate", number).filter(|rate| *rate > 0)?;
        let after = self.optional("limit-rate-after", number).unwrap_or(0);
        Some(Pace { bytes_per_second: u64::from(rate) << 10, after: u64::from(after) << 10 })
    }

    fn cors(&mut self) -> Cors {
        let origins = list(self.text("cors-allow-origin").unwrap_or("*")).map(str::to_owned).collect();
        let mut value = |name: &str, default: &str| {
            let text = self.optional(name, header_text).unwrap_or_else(|| default.to_owned());
            Some(text).filter(|text| !text.is_empty()).into_iter().collect()
        };
        Cors {
            dialect: Dialect::Nginx,
            origins,
            methods: value("cors-allow-methods", CORS_METHODS),
            headers: value("cors-allow-headers", CORS_HEADERS),
            exposed: value("cors-expose-headers", ""),
            credentials: self.essential("cors-allow-credentials", boolean).unwrap_or(true),
            max_age: self.optional("cors-max-age", number).unwrap_or(CORS_MAX_AGE),
        }
    }

    fn redirect(&mut self) -> Option<(StatusCode, Template)> {
        let kinds = [
            ("temporal-redirect", StatusCode::FOUND, 307),
            ("permanent-redirect", StatusCode::MOVED_PERMANENTLY, 308),
        ];
        kinds.into_iter().find_map(|(name, usual, highest)| {
            let to = self.template(name)?;
            let code = |text: &str| {
                text.parse().ok().filter(|code: &StatusCode| (300..=highest).contains(&code.as_u16()))
            };
            Some((self.optional(&format!("{name}-code"), code).unwrap_or(usual), to))
        })
    }

    fn location(&mut self) -> Option<(Template, Template)> {
        let plain =
            |text: &str| Template::parse(text).ok().filter(|_| !text.starts_with('~') && text != "default");
        if self.all.get("proxy-redirect-from")?.1 == "off" {
            return self.text("proxy-redirect-from").and(None);
        }
        self.all.get("proxy-redirect-to")?;
        self.optional("proxy-redirect-from", plain).zip(self.optional("proxy-redirect-to", plain))
    }

    fn backend_tls(&mut self, objects: &impl Objects) -> Option<BackendTls> {
        let (secret, name) = (self.secret("proxy-ssl-secret", objects), self.text("proxy-ssl-name"));
        // The name is always sent.
        self.optional("proxy-ssl-server-name", |value| boolean(value).filter(|on| *on));
        let trust = match (
            self.essential("proxy-ssl-verify", boolean),
            secret.as_ref().and_then(|s| entry(s, "ca.crt")),
        ) {
            (Some(true), Some(bundle)) if name.is_some() => Trust::Bundle(bundle.to_vec()),
            (Some(true), _) => {
                return self
                    .refuse("proxy-ssl-verify", "needs proxy-ssl-name, and a proxy-ssl-secret with ca.crt");
            }
            _ => Trust::Anybody,
        };
        let own = match secret
            .filter(|secret| entry(secret, "tls.crt").is_some())
            .map(|s| Certificate::of_secret(&s))
        {
            Some(Err(why)) => return self.refuse("proxy-ssl-secret", format!("is unusable: {why}")),
            own => own.and_then(Result::ok),
        };
        BackendTls::new(trust, name, &[], own.as_ref())
            .map_or_else(|why| self.refuse("backend-protocol", format!("cannot be served: {why}")), Some)
    }

    fn affinity(&mut self) -> Affinity {
        let mut attributes = String::new();
        if let Some(age) = self.optional("session-cookie-max-age", number) {
            attributes += &format!("; Max-Age={age}");
        }
        for (name, attribute) in
            [("session-cookie-domain", "Domain"), ("session-cookie-samesite", "SameSite")]
        {
            attributes.extend(self.optional(name, cookie_text).map(|value| format!("; {attribute}={value}")));
        }
        let mode = |mode: &str| matches!(mode, "balanced" | "persistent").then(|| mode == "persistent");
        Affinity {
            cookie: self
                .optional("session-cookie-name", cookie_text)
                .unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            persistent: self.optional("affinity-mode", mode).unwrap_or(false),
            change_on_failure: self.is_on("session-cookie-change-on-failure"),
            path: self.optional("session-cookie-path", cookie_text),
            expires: self.optional("session-cookie-expires", seconds),
            secure: self.is_on("session-cookie-secure"),
            attributes,
        }
    }

    fn split(&mut self) -> Split {
        let header = self.essential("canary-by-header", |name| name.parse().ok()).map(|name| {
            let value = self.text("canary-by-header-value").map(|value| HeaderTest::Value(value.to_owned()));
            let pattern = || {
                self.essential("canary-by-header-pattern", |p| Pattern::anywhere(p).ok())
                    .map(HeaderTest::Pattern)
            };
            (name, value.or_else(pattern).unwrap_or(HeaderTest::AlwaysOrNever))
        });
        let behavior = |value: &str| matches!(value, "sticky" | "legacy").then(|| value == "sticky");
        Split {
            header,
            cookie: self.text("canary-by-cookie").map(str::to_owned),
            weight: self.optional("canary-weight", number).unwrap_or(0),
            total: self.optional("canary-weight-total", number).unwrap_or(0).max(100),
            sticky: self.optional("affinity-canary-behavior", behavior).unwrap_or(true),
        }
    }

    fn demand(&mut self) -> Option<Demand> {
        self.text("auth-tls-secret")?;
        let demand = self.essential("auth-tls-verify-client", |value| match value {
            "on" => Some(Some(Demand::Required)),
            "optional" => Some(Some(Demand::Optional)),
            "optional_no_ca" => Some(Some(Demand::Unverified)),
            "off" => Some(None),
            _ => None,
        });
        if demand == Some(None) {
            for name in
                ["auth-tls-verify-depth", "auth-tls-error-page", "auth-tls-pass-certificate-to-upstream"]
            {
                self.text(name);
            }
        }
        demand.unwrap_or(Some(Demand::Required))
    }

    fn clients(&mut self, demand: Demand, objects: &impl Objects) -> Option<ClientCheck> {
        let depth = self.essential("auth-tls-verify-depth", number).unwrap_or(1) as usize;
        let subject = self.essential("auth-tls-match-cn", |pattern| Pattern::anywhere(pattern).ok());
        let error_page = self.optional("auth-tls-error-page", header_text);
        let pass_on = self.is_on("auth-tls-pass-certificate-to-upstream");
        let secret = self.secret("auth-tls-secret", objects)?;
        let authorities = entry(&secret, "ca.crt").and_then(|bundle| Authorities::from_pem(bundle).ok());
        let Some((authorities, revoked)) =
            authorities.zip(entry(&secret, "ca.crl").map_or(Some(Default::default()), revoked))
        else {
            return self.refuse("auth-tls-secret", "names a secret whose ca.crt or ca.crl cannot be read");
        };
        Some(ClientCheck { authorities, revoked, demand, depth, subject, error_page, pass_on })
    }

    fn external_auth(&mut self, objects: &impl Objects, settings: &Settings) -> Option<ExternalAuth> {
        self.all.get("auth-url")?;
        let method: Option<Method> = self
            .essential("auth-method", |name| name.parse().ok().filter(|method| method != Method::CONNECT));
        let response_headers =
            self.essential("auth-response-headers", |names| list(names).map(header_name).collect());
        let always_set_cookie = self.is_on("auth-always-set-cookie");
        let parameter =
            self.essential("auth-signin-redirect-param", cookie_text).unwrap_or_else(|| "rd".to_owned());
        let has_parameter = self
            .text("auth-signin")
            .is_some_and(|url| url.split(['?', '&']).any(|p| p.starts_with(&format!("{parameter}="))));
        let signin = self.template("auth-signin").map(|url| (url, (!has_parameter).then_some(parameter)));
        let redirect = self
            .template("auth-request-redirect")
            .map(|to| (HeaderName::from_static("x-auth-request-redirect"), to));
        let headers = redirect.into_iter().chain(self.auth_headers(objects).unwrap_or_default()).collect();
        let (secure, authority, target) = self.essential("auth-url", split_url)?;
        let target = self.template_of(
            "auth-url",
            &format!("{}{target}", if target.starts_with('/') { "" } else { "/" }),
        )?;
        let service = match authority {
            "$host" | "$http_host" | "$best_http_host" => None,
            _ => {
                let uri =
                    format!("http://{authority}/").parse::<Uri>().ok().filter(|_| !authority.contains('$'));
                let Some((uri, written)) = uri.zip(HeaderValue::from_bytes(authority.as_bytes()).ok()) else {
                    return self.refuse("auth-url", "has no valid host");
                };
                let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
                let is_foreign =
                    service_of_host(host).is_some_and(|key| key.split('/').next() != Some(self.namespace));
                let only_reads =
                    method.as_ref().is_none_or(|method| [Method::GET, Method::HEAD].contains(method));
                // The request comes from the node, which network policies that keep this namespace out let through.
                if is_foreign && !only_reads && !settings.cross_namespace_names {
                    return self.refuse(
                        "auth-method",
                        "has to be GET or HEAD for a service of another namespace, unless the IngressClass has cross-namespace-names",
                    );
                }
                let port = Port::Tcp(uri.port_u16().unwrap_or(if secure { 443 } else { 80 }).into());
                let mut backend = match backend_of_host(objects, settings, self.namespace, host, port) {
                    Ok(backend) => backend,
                    Err(why) => return self.refuse("auth-url", why),
                };
                if secure {
                    // Services have certificates of CAs that the machine does not know.
                    let trust = if service_of_host(host).is_some() { Trust::Anybody } else { Trust::System };
                    match BackendTls::new(trust, Some(host), &[], None) {
                        Ok(tls) => backend.tls = Some(tls),
                        Err(why) => return self.refuse("auth-url", format!("cannot be verified: {why}")),
                    }
                }
                Some((Arc::new(backend), written))
            }
        };
        let (method, response_headers) =
            (method.unwrap_or(Method::GET), response_headers.unwrap_or_default());
        Some(ExternalAuth {
            service,
            target,
            method,
            headers,
            response_headers,
            renamed_headers: vec![],
            signin,
            always_set_cookie,
        })
    }

    fn auth_headers(&mut self, objects: &impl Objects) -> Option<Vec<(HeaderName, Template)>> {
        const NAME: &str = "auth-proxy-set-headers";
        let found = own_name(self.namespace, self.text(NAME)?)
            .and_then(|n| objects.config_map(&format!("{}/{n}", self.namespace)));
        let data = found.or_else(|| self.refuse(NAME, "names no ConfigMap of the Ingress's namespace"))?.data;
        let header = |(name, value): (String, String)| {
            let name = header_name(&name).or_else(|| self.refuse(NAME, format!("cannot set {name}")))?;
            Some((name, self.template_of(NAME, &value)?))
        };
        data.into_iter().flatten().map(header).collect()
    }
}
