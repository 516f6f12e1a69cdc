//! Finds the variables that an Ingress's snippets define with `set`.

use super::syntax::Directive;
use crate::config::template::OwnVariables;

/// Variables by which nginx and ingress-nginx choose the backend, limit a request or cache a login. A snippet that sets
/// one of them asks for something that the proxy does not do.
const RESERVED: [&str; 14] = [
    "auth_cookie",
    "cache_key",
    "connection_upgrade",
    "full_x_forwarded_for",
    "ingress_name",
    "limit_rate",
    "location_path",
    "namespace",
    "pass_server_port",
    "proxy_alternative_upstream_name",
    "proxy_host",
    "proxy_upstream_name",
    "service_name",
    "service_port",
];

/// The variables of the `set` directives at any depth. As in nginx, they can be used before their `set`, and are empty
/// until then.
pub fn declared(namespace: &str, directives: &[Directive]) -> OwnVariables {
    let (mut names, mut of_logins) = (vec![], vec![]);
    let mut pending: Vec<&Directive> = directives.iter().collect();
    while let Some(directive) = pending.pop() {
        match directive.words()[..] {
            ["set", variable, _] => names.extend(variable.strip_prefix('$')),
            ["auth_request_set", variable, _] => of_logins.extend(variable.strip_prefix('$')),
            _ => {}
        }
        pending.extend(directive.block.iter().flatten());
    }

    let mut own = OwnVariables::default();
    for name in names {
        if !RESERVED.iter().chain(&of_logins).any(|taken| taken.eq_ignore_ascii_case(name)) {
            own.declare(namespace, name);
        }
    }
    own
}
