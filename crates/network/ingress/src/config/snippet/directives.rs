//! What is known of the directives that the proxy does not follow: which are harmless, and what replaces the others.

use super::condition;
use super::size::ITEMS_MAX;
use super::syntax::Directive;
use crate::config::pattern::Pattern;
use crate::config::template::{OwnVariables, Template};

/// Directives that tune nginx. They neither refuse nor divert a request, and hide nothing from anybody.
const TUNING: &[&str] = &[
    "access_log",
    "charset",
    "chunked_transfer_encoding",
    "client_body_buffer_size",
    "client_body_timeout",
    "client_header_buffer_size",
    "client_header_timeout",
    "error_log",
    "etag",
    "fastcgi_read_timeout",
    "fastcgi_send_timeout",
    "large_client_header_buffers",
    "limit_conn_status",
    "limit_req_status",
    "log_not_found",
    "proxy_busy_buffers_size",
    "proxy_connect_timeout",
    "proxy_http_version",
    "proxy_ignore_client_abort",
    "proxy_ignore_headers",
    "proxy_max_temp_file_size",
    "proxy_no_cache",
    "proxy_read_timeout",
    "proxy_send_timeout",
    "proxy_socket_keepalive",
    "proxy_ssl_name",
    "proxy_ssl_server_name",
    "proxy_ssl_session_reuse",
    "proxy_temp_file_write_size",
    "resolver",
    "resolver_timeout",
    "rewrite_log",
    "send_timeout",
    "sendfile",
    "server_tokens",
];
/// The starts of the names of further ones.
const TUNING_FAMILIES: &[&str] = &[
    "brotli",
    "fastcgi_buffer",
    "grpc_buffer",
    "grpc_next_upstream",
    "gzip",
    "http2_",
    "keepalive_",
    "lingering_",
    "proxy_buffer",
    "proxy_cache",
    "proxy_headers_hash",
    "proxy_next_upstream",
    "sub_filter_",
    "tcp_no",
];
/// Features that the proxy lacks, so that a directive to turn them off is followed.
const ALWAYS_OFF: &[&str] = &[
    "absolute_redirect",
    "access_log",
    "brotli",
    "gzip",
    "ignore_invalid_headers",
    "log_not_found",
    "port_in_redirect",
    "proxy_buffering",
    "proxy_cache",
    "proxy_intercept_errors",
    "proxy_redirect",
    "proxy_ssl_verify",
    "server_tokens",
];
/// Directives that are not followed, with what does their job.
const REPLACEMENTS: [(&str, &str); 9] = [
    ("auth_basic", "the annotation auth-secret"),
    ("auth_request", "the annotation auth-url"),
    ("limit_conn", "the annotation limit-connections"),
    ("limit_rate", "the annotation limit-rate"),
    ("limit_req", "the annotation limit-rps"),
    ("proxy_pass", "an Ingress with this path and that Service"),
    ("proxy_redirect", "a single one, without an expression"),
    ("ssl_client_certificate", "the annotation auth-tls-secret"),
    ("ssl_verify_client", "the annotation auth-tls-verify-client"),
];

/// Why a snippet cannot be followed. Continues a sentence that begins with the annotation's key.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("is not valid nginx configuration")]
    Syntax,
    #[error("has `{0:.80}`, which is not supported: use {1}")]
    Replaced(String, &'static str),
    #[error(
        "has `{0:.80}`, whose expression is too large or not RE2, which has no lookarounds or backreferences"
    )]
    Expression(String),
    #[error("has `{0:.80}`, but the proxy has no variable ${1:.40}")]
    Variable(String, String),
    #[error(
        "has `{0:.80}`, which is not supported there and may restrict access: remove it if the site is safe without"
    )]
    Other(String),
    #[error(
        "has `{0:.80}`, which has no backend, so that nginx answers 404: add `return 404`, or use `if ($uri ~ …)`"
    )]
    WithoutBackend(String),
    #[error("has `deny` for a range after `allow`: put the denied ranges first")]
    Order,
    #[error("has {0} directives and variables, and may have {ITEMS_MAX} at most")]
    TooLarge(usize),
}

impl Unsupported {
    /// The most specific reason for which a directive is not followed.
    pub(super) fn of(directive: &Directive, own: &OwnVariables) -> Unsupported {
        let words = directive.words();
        let text = words.join(" ");
        if let Some((_, replacement)) = REPLACEMENTS.iter().find(|(name, _)| words.first() == Some(name)) {
            return Unsupported::Replaced(text, replacement);
        }
        if expression(&words).is_some_and(|expression| Pattern::anywhere(&expression).is_err()) {
            return Unsupported::Expression(text);
        }

        if let ["set", variable, _] = words[..]
            && variable.strip_prefix('$').and_then(|name| own.get(name)).is_none()
        {
            return Unsupported::Replaced(
                text,
                "a variable that neither nginx nor another directive defines",
            );
        }

        // The `$` at the end of an expression looks like a variable without a name.
        let mut unknown = words.iter().filter_map(|word| Template::parse_with(word, own).err());
        match unknown.find(|variable| !variable.0.is_empty()) {
            Some(variable) => Unsupported::Variable(text, variable.0),
            None => Unsupported::Other(text),
        }
    }
}

/// The regular expression that a directive has.
pub(super) fn expression(words: &[&str]) -> Option<String> {
    match *words {
        ["rewrite", text, ..] | ["location", "~", text] => Some(text.to_owned()),
        ["location", "~*", text] => Some(format!("(?i){text}")),
        ["if", ref rest @ ..] => condition::expression(rest),
        _ => None,
    }
}

/// Whether the proxy behaves as the directive says, without being told.
pub(super) fn is_default(words: &[&str]) -> bool {
    match *words {
        [name, "off"] => ALWAYS_OFF.contains(&name),
        ["underscores_in_headers" | "proxy_ssl_server_name" | "proxy_pass_request_headers", "on"] => true,
        ["proxy_http_version", "1.1"] | ["proxy_pass_header", _] => true,
        // The proxy passes on a client's request for an upgrade, and otherwise keeps its connections open.
        ["proxy_set_header", name, value] => matches!(
            (name.to_ascii_lowercase().as_str(), value.to_ascii_lowercase().as_str()),
            ("upgrade", "$http_upgrade" | "websocket")
                | ("connection", "upgrade" | "$connection_upgrade" | "$http_connection" | "keep-alive" | "")
                | ("host" | "x-forwarded-host", "$host" | "$http_host")
                | ("x-real-ip" | "x-forwarded-for", "$remote_addr")
                | ("x-forwarded-for", "$proxy_add_x_forwarded_for")
                | ("x-forwarded-proto", "$scheme")
        ),
        _ => false,
    }
}

/// Whether doing without the directive changes nothing about who may see what.
pub fn is_dispensable(words: &[&str]) -> bool {
    match *words {
        // It adds to a page, such as a theme. One that replaces text may be there to hide it.
        ["sub_filter", old, new] => new.contains(old),
        ["proxy_set_header", name, _] => name.eq_ignore_ascii_case("connection"),
        [name, ..] => TUNING.contains(&name) || TUNING_FAMILIES.iter().any(|start| name.starts_with(start)),
        [] => false,
    }
}
