//! Reads the part of nginx's language that charts put into snippets. Pure.
//!
//! Each directive is followed, or says what the proxy does anyway, or is reported as having no effect. Any other may
//! restrict access, so it makes the whole snippet [`Unsupported`].

mod block;
mod condition;
pub(super) mod directives;
mod response_headers;
mod run;
mod size;
pub(super) mod syntax;
mod variables;

use std::collections::HashMap;
use std::time::Duration;

use http::HeaderName;

pub use self::block::Block;
use self::block::Notes;
pub use self::directives::Unsupported;
pub use self::response_headers::ResponseHeaders;
pub use self::run::{Reply, Run, Stop};
use self::syntax::Directive;
use crate::config::access::Sources;
use crate::config::headers::{is_always_sent, is_framing, is_hop_by_hop};
use crate::config::template::{OwnVariables, Template};

/// What a `server-snippet` does to a host's requests before they are matched to rules.
#[derive(Debug)]
pub struct ServerSnippet {
    pub block: Block,
    /// For the responses that the snippet makes itself.
    pub headers: ResponseHeaders<Template>,
}

/// The directives that mean the same as an annotation.
#[derive(Default)]
pub struct Equivalents {
    pub body_max: Option<u64>,
    pub buffers_requests: Option<bool>,
    pub connect_within: Option<Duration>,
    pub send_within: Option<Duration>,
    pub read_within: Option<Duration>,
    pub is_logged: Option<bool>,
    /// Replaces the start of the backend's `Location`.
    pub location: Option<(Template, Template)>,
    pub sources: Sources,
    pub satisfy_any: Option<bool>,
}

/// What the snippets of one Ingress ask for.
#[derive(Default)]
pub struct Snippets {
    pub server: Option<ServerSnippet>,
    /// What the `configuration-snippet` does to the requests of the Ingress's rules.
    pub script: Option<Block>,
    pub response_headers: ResponseHeaders<Template>,
    /// An empty value removes the header.
    pub request_headers: Vec<(HeaderName, Template)>,
    /// Headers of the authentication service's response, with their names in the request to the backend.
    pub copied_headers: Vec<(HeaderName, HeaderName)>,
    pub equivalents: Equivalents,
    /// The variables of `auth_request_set`, with the headers that they stand for.
    auth_variables: HashMap<String, HeaderName>,
    variables: OwnVariables,
    notes: Notes,
}

impl Snippets {
    /// Prepares for adding `texts`, the snippets of an Ingress in `namespace`. Each may use the variables of the others.
    pub fn new<'a>(namespace: &str, texts: impl Iterator<Item = &'a str>) -> Snippets {
        let directives: Vec<Directive> = texts.filter_map(|text| parse(text).ok()).flatten().collect();
        Snippets { variables: variables::declared(namespace, &directives), ..Snippets::default() }
    }

    /// Adds a `server-snippet`. Returns the names of its directives that have no effect.
    pub fn add_server(&mut self, text: &str) -> Result<Vec<String>, Unsupported> {
        let mut block = Block::default();
        for directive in &parse(text)? {
            let words = directive.words();
            match words[..] {
                // Each location of ingress-nginx sets headers itself, and so inherits none.
                [name @ ("proxy_set_header" | "grpc_set_header"), _, _] if directive.block.is_none() => {
                    if !directives::is_default(&words) {
                        self.notes.ineffective(name);
                    }
                }
                _ => self.add(directive, &mut block)?,
            }
        }

        if block != Block::default() {
            self.server = Some(ServerSnippet { block, headers: self.response_headers.clone() });
        }
        Ok(self.notes.take_ineffective())
    }

    /// Adds a `configuration-snippet`. Returns the names of its directives that have no effect.
    pub fn add_configuration(&mut self, text: &str) -> Result<Vec<String>, Unsupported> {
        let mut block = Block::default();
        for directive in &parse(text)? {
            match directive.words()[..] {
                ["satisfy", kind @ ("any" | "all")] => self.equivalents.satisfy_any = Some(kind == "any"),
                _ => self.add(directive, &mut block)?,
            }
        }

        // As source ranges, `allow` and `deny` combine with logins in the way that `satisfy` says.
        let clients = std::mem::take(&mut block.clients);
        self.equivalents.sources = clients.as_sources().ok_or(Unsupported::Order)?;
        if clients.allows_some() && self.equivalents.sources.allowed.is_empty() {
            self.notes.ineffective("allow");
        }

        self.script = Some(block).filter(|block| *block != Block::default());
        Ok(self.notes.take_ineffective())
    }

    /// Adds a directive that is in no block.
    fn add(&mut self, directive: &Directive, block: &mut Block) -> Result<(), Unsupported> {
        let words = directive.words();
        if directive.block.is_none() && self.add_setting(&words).is_some() {
            return Ok(());
        }
        block.add(directive, &self.variables, &mut self.notes)
    }

    /// `None` if the directive is not a setting for all of the Ingress's requests.
    fn add_setting(&mut self, words: &[&str]) -> Option<()> {
        let own = &mut self.equivalents;
        match *words {
            ["client_max_body_size", size] => own.body_max = Some(syntax::size(size)?),
            ["proxy_request_buffering", state @ ("on" | "off")] => own.buffers_requests = Some(state == "on"),
            ["proxy_connect_timeout" | "grpc_connect_timeout", time] => {
                own.connect_within = Some(syntax::duration(time)?);
            }
            ["proxy_send_timeout" | "grpc_send_timeout", time] => {
                own.send_within = Some(syntax::duration(time)?)
            }
            ["proxy_read_timeout" | "grpc_read_timeout", time] => {
                own.read_within = Some(syntax::duration(time)?)
            }
            ["proxy_redirect", from, to] if own.location.is_none() && !from.starts_with('~') => {
                own.location = Some((
                    Template::parse_with(from, &self.variables).ok()?,
                    Template::parse_with(to, &self.variables).ok()?,
                ));
            }
            ["access_log", "off"] => own.is_logged = Some(false),
            ["auth_request_set", variable, value] => {
                let header = value.strip_prefix("$upstream_http_")?.replace('_', "-").parse().ok()?;
                self.auth_variables.insert(variable.to_owned(), header);
            }
            ["proxy_set_header" | "grpc_set_header", name, value] => self.set_request_header(name, value)?,
            ["more_set_input_headers", ref lines @ ..] => {
                for (name, value) in lines.iter().map(|line| syntax::header_line(line)) {
                    self.set_request_header(name, value)?;
                }
            }
            ["more_clear_input_headers", ref names @ ..] => {
                names.iter().try_for_each(|name| self.set_request_header(name, ""))?;
            }
            _ => self.response_headers.add(words, &self.variables)?,
        }
        Some(())
    }

    fn set_request_header(&mut self, name: &str, value: &str) -> Option<()> {
        let name = syntax::header_name(name).filter(|name| !is_framing(name) && !is_hop_by_hop(name))?;

        if let Some(source) = self.auth_variables.get(value) {
            self.copied_headers.retain(|(_, earlier)| *earlier != name);
            self.copied_headers.push((source.clone(), name));
        } else if value.is_empty() && is_always_sent(&name) {
            self.notes.ineffective(&format!("the removal of {name}"));
        } else {
            self.request_headers.push((name, syntax::header_value(value, &self.variables)?));
        }
        Some(())
    }
}

/// Refuses a snippet that is too large before any of its expressions is compiled.
fn parse(text: &str) -> Result<Vec<Directive>, Unsupported> {
    let directives = syntax::parse(text).ok_or(Unsupported::Syntax)?;
    let items = size::items(&directives);
    if items > size::ITEMS_MAX {
        return Err(Unsupported::TooLarge(items));
    }
    Ok(directives)
}

/// The regular expressions that reading the snippet would compile.
pub fn expressions(text: &str) -> Vec<String> {
    let mut expressions = vec![];
    let mut pending = parse(text).unwrap_or_default();
    while let Some(directive) = pending.pop() {
        expressions.extend(directives::expression(&directive.words()));
        pending.extend(directive.block.into_iter().flatten());
    }
    expressions
}
