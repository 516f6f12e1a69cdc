//! Traefik's middlewares as annotations of an Ingress.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

use super::labels::{defined, items, key_of};
use crate::file::Project;

/// Ends a cycle of chains.
const MIDDLEWARES_MAX: usize = 32;

#[derive(Clone, Default, PartialEq)]
pub struct Effects {
    /// Without their prefix.
    pub annotations: BTreeMap<&'static str, String>,
    /// As in an htpasswd file.
    pub users: Option<String>,
    pub redirects_to_https: bool,
}

/// Fails unless every option of every middleware in the list can be honoured.
pub fn effects(project: &Project, list: &str) -> Result<Effects> {
    let mut effects = Effects::default();
    let mut pending: Vec<String> = items(list).map(key_of).collect();
    for _ in 0..MIDDLEWARES_MAX {
        let Some(name) = pending.pop() else { return Ok(effects) };
        let services = project.services.values();
        let mut definitions = services.filter_map(|service| defined(service, "middlewares").remove(&name));
        let Some(options) = definitions.next() else {
            bail!("the middleware {name} is not defined in this project")
        };
        ensure!(definitions.all(|other| other == options), "the middleware {name} has several definitions");

        for (key, value) in &options {
            if key == "chain.middlewares" {
                pending.extend(items(value).map(key_of));
            } else if let Some(directive) = super::headers::directive(key, &options) {
                // The list is read from its end, which is the way that a response takes.
                if !directive.is_empty() {
                    effects.annotations.entry("configuration-snippet").or_default().push_str(&directive);
                }
            } else {
                let lacks_users = key.starts_with("basicauth") && !options.contains_key("basicauth.users");
                ensure!(
                    !lacks_users && effects.add(key, value),
                    "the Ingress cannot honour {key} of the middleware {name}"
                );
            }
        }
    }
    bail!("it has more than {MIDDLEWARES_MAX} middlewares")
}

impl Effects {
    /// Returns whether the option takes effect. A second restriction of the same kind would replace the first.
    fn add(&mut self, key: &str, value: &str) -> bool {
        let annotation = match (key, value) {
            _ if items(value).next().is_none() => return false,
            ("redirectscheme.scheme", "https") => {
                self.redirects_to_https = true;
                return true;
            }
            ("redirectscheme.port", "443")
            | ("redirectscheme.permanent" | "basicauth.removeheader" | "compress", _)
            | ("headers.customrequestheaders.x-forwarded-proto", "https") => return true,
            ("basicauth.users", _) => {
                return self.users.replace(items(value).collect::<Vec<_>>().join("\n")).is_none();
            }
            ("basicauth.realm", _) => "auth-realm",
            ("ipallowlist.sourcerange" | "ipwhitelist.sourcerange", _) => "whitelist-source-range",
            ("buffering.maxrequestbodybytes", _) => "proxy-body-size",
            _ => return false,
        };
        self.annotations.insert(annotation, value.into()).is_none()
    }
}
