//! Text with nginx's variables, such as `https://$host$request_uri`. What a variable stands for is never read for
//! variables again. Pure.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, Method, Uri, header};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use regex_automata::util::captures::Captures;

use crate::config::allowance::{Allowance, Exhausted};
use crate::config::entry::Entry;
use crate::config::headers::{Host, cookie};
use crate::config::paths::{self, ESCAPED};
use crate::config::pattern::Pattern;

/// What has to be escaped within a parameter of a query.
pub const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

#[derive(Clone, Debug, PartialEq)]
enum Piece {
    Text(String),
    Group(usize),
    Scheme,
    Host,
    HostAsWritten,
    Target,
    EscapedTarget,
    Path,
    Query,
    QuestionMark,
    Method,
    Client,
    Port,
    RequestId,
    /// The client's `X-Request-ID`, or else the proxy's.
    AnyRequestId,
    Header(HeaderName),
    Cookie(String),
    Parameter(String),
    Own(OwnVariable),
}

/// A variable that a snippet gives its value with `set`. It is written `namespace/name`, so that the snippets of one
/// namespace cannot decide the conditions of another.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OwnVariable(Arc<str>);

/// The variables that the snippets of one Ingress set, by their names in lower case.
#[derive(Default)]
pub struct OwnVariables(BTreeMap<String, OwnVariable>);

impl OwnVariables {
    /// Adds the variable `name`, which is without its `$`, unless the proxy has a variable of that name.
    pub fn declare(&mut self, namespace: &str, name: &str) {
        let name = name.to_ascii_lowercase();
        let is_valid = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if is_valid && variable(&name).is_none() {
            let own = OwnVariable(format!("{namespace}/{name}").into());
            self.0.insert(name, own);
        }
    }

    /// `name` is without its `$`.
    pub fn get(&self, name: &str) -> Option<OwnVariable> {
        self.0.get(&name.to_ascii_lowercase()).cloned()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Template(Vec<Piece>);

#[derive(Debug, thiserror::Error)]
#[error("has the unknown variable ${0}")]
pub struct UnknownVariable(pub String);

/// What stays with a request, however it is rewritten.
pub struct Arrival {
    uri: Uri,
    id: u128,
    /// The values that snippets have set. Any other of their variables is empty.
    values: Mutex<HashMap<OwnVariable, String>>,
}

impl Arrival {
    /// For a request that has come with this path and query.
    pub fn of(uri: &Uri) -> Arrival {
        Arrival { uri: uri.clone(), id: rand::random(), values: Mutex::default() }
    }
}

/// The request that variables are of.
#[derive(Clone, Copy)]
pub struct Variables<'a> {
    pub entry: &'a Entry,
    pub host: Option<&'a Host>,
    pub method: &'a Method,
    pub uri: &'a Uri,
    pub headers: &'a HeaderMap,
    /// `None`: `uri` counts as what the client has sent.
    pub arrival: Option<&'a Arrival>,
    pub allowance: &'a Allowance,
}

impl Variables<'_> {
    /// Path and query.
    pub fn target(&self) -> &str {
        self.uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Path and query before any rewrite.
    fn original_target(&self) -> &str {
        let original = self.arrival.and_then(|arrival| arrival.uri.path_and_query());
        original.map_or(self.target(), |target| target.as_str())
    }

    /// Appends all values of a header. A second line or a byte that is not text must not hide one from a condition.
    fn write_header(&self, name: &HeaderName, out: &mut String) {
        for (index, value) in self.headers.get_all(name).iter().enumerate() {
            if index > 0 {
                out.push_str(if name == header::COOKIE { "; " } else { ", " });
            }
            out.push_str(&String::from_utf8_lossy(value.as_bytes()));
        }
    }

    /// Gives a snippet's variable its value, for the rest of the request.
    pub fn set(&self, variable: &OwnVariable, value: String) {
        if let Some(arrival) = self.arrival {
            arrival.values.lock().insert(variable.clone(), value);
        }
    }

    fn write_own(&self, variable: &OwnVariable, out: &mut String) {
        if let Some(arrival) = self.arrival
            && let Some(value) = arrival.values.lock().get(variable)
        {
            out.push_str(value);
        }
    }

    pub fn host_name(&self) -> &str {
        self.host.map_or("", |host| &host.name)
    }

    pub fn host_as_written(&self) -> &str {
        self.host.and_then(|host| host.written.to_str().ok()).unwrap_or_default()
    }
}

/// What the groups of an expression matched.
pub struct Groups {
    text: Vec<u8>,
    /// Whether the text is a decoded path, whose parts have to be escaped again.
    is_decoded: bool,
    /// The positions of the slashes that the client wrote as `%2F`. They are data, such as a part of a name.
    escaped_slashes: Vec<usize>,
    captures: Captures,
}

impl Groups {
    /// Matches a text as it is, such as a host.
    pub fn in_text(pattern: &Pattern, text: String) -> Option<Groups> {
        let captures = pattern.captures(text.as_bytes())?;
        Some(Groups { text: text.into_bytes(), is_decoded: false, escaped_slashes: vec![], captures })
    }

    /// Matches a path, as the client has written it.
    pub fn of(pattern: &Pattern, written: &str) -> Option<Groups> {
        let attempt = |path: Vec<u8>, escaped_slashes| {
            Some(Groups { captures: pattern.captures(&path)?, text: path, is_decoded: true, escaped_slashes })
        };
        let normalized = paths::normalized(written);
        if normalized == written {
            return pattern.matches(written).then(|| attempt(written.into(), vec![]))?;
        }

        // Rules match the normalized path, which lacks repeated slashes and `;parameters`.
        let (path, slashes) = paths::decoded_keeping_slashes(written);
        attempt(path, slashes)
            .or_else(|| attempt(paths::decoded(written), vec![]))
            .or_else(|| attempt(normalized.as_bytes().to_vec(), vec![]))
    }

    /// Appends a group, escaped again. `may_be_in_host` if more of a host name follows it.
    fn write(&self, number: usize, may_be_in_host: bool, out: &mut String) {
        let Some(span) = self.captures.get_group(number).filter(|span| !span.is_empty()) else { return };

        // With `/old(.*)` and `https://a.test$1`, the path `/old.b.test` must not lead to the host `a.test.b.test`.
        let is_from_path = self.text.starts_with(b"/");
        let ends_host = self.text[span.start] == b'/' || !self.is_decoded && self.text[span.start] == b'?';
        if is_from_path && !may_be_in_host && !ends_host && ends_in_host(out) {
            out.push('/');
        }
        if !self.is_decoded {
            out.push_str(&String::from_utf8_lossy(&self.text[span.range()]));
            return;
        }

        let escaped = if out.contains('?') { COMPONENT } else { ESCAPED };
        // In `https://a.test$1`, the group's first slash has to end the host, however it was written.
        let kept = span.start + usize::from(!out.ends_with('/'))..span.end;

        let mut start = span.start;
        for &slash in self.escaped_slashes.iter().filter(|slash| kept.contains(slash)) {
            out.extend(percent_encode(&self.text[start..slash], escaped));
            out.push_str("%2F");
            start = slash + 1;
        }
        out.extend(percent_encode(&self.text[start..span.end], escaped));
    }
}

/// Whether a URL so far ends with what could be a whole host.
fn ends_in_host(url: &str) -> bool {
    let host = url.strip_prefix("https://").or(url.strip_prefix("http://")).unwrap_or_default();
    !host.contains(['/', '?']) && host.ends_with(|c: char| c.is_ascii_alphanumeric() || c == ']')
}

fn variable(name: &str) -> Option<Piece> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Piece::Scheme,
        "host" | "server_name" => Piece::Host,
        "server_port" | "pass_port" => Piece::Port,
        "request_id" => Piece::RequestId,
        "req_id" => Piece::AnyRequestId,
        "http_host" | "best_http_host" => Piece::HostAsWritten,
        "request_uri" => Piece::Target,
        "escaped_request_uri" => Piece::EscapedTarget,
        "uri" => Piece::Path,
        "args" | "query_string" => Piece::Query,
        "is_args" => Piece::QuestionMark,
        "request_method" => Piece::Method,
        // The proxy discards a client's `X-Forwarded-For`, so there is nothing to add to.
        "remote_addr" | "binary_remote_addr" | "proxy_add_x_forwarded_for" => Piece::Client,
        _ => match name.split_once('_') {
            None => Piece::Group(name.parse().ok()?),
            Some(("http", header)) => Piece::Header(header.replace('_', "-").parse().ok()?),
            Some(("cookie", name)) => Piece::Cookie(name.to_owned()),
            Some(("arg", name)) => Piece::Parameter(name.to_owned()),
            Some(_) => return None,
        },
    })
}

impl Template {
    pub fn parse(text: &str) -> Result<Template, UnknownVariable> {
        Template::parse_with(text, &OwnVariables::default())
    }

    /// Reads text of a snippet, which may have the snippets' `own` variables too.
    pub fn parse_with(text: &str, own: &OwnVariables) -> Result<Template, UnknownVariable> {
        let mut parts = text.split('$');
        let mut pieces = vec![Piece::Text(parts.next().unwrap_or_default().to_owned())];
        for part in parts {
            let (name, rest) = match part.strip_prefix('{').and_then(|part| part.split_once('}')) {
                Some(braced) => braced,
                None if part.starts_with(|c: char| c.is_ascii_digit()) => part.split_at(1),
                None => part.split_at(
                    part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len()),
                ),
            };
            let piece = variable(name).or_else(|| own.get(name).map(Piece::Own));
            pieces.push(piece.ok_or_else(|| UnknownVariable(name.to_owned()))?);
            pieces.push(Piece::Text(rest.to_owned()));
        }
        Ok(Template(pieces))
    }

    pub fn is_text(&self, text: &str) -> bool {
        matches!(&self.0[..], [Piece::Text(own)] if own == text)
    }

    pub fn render(&self, of: &Variables<'_>) -> Result<String, Exhausted> {
        self.render_with(of, None)
    }

    /// As the target of a rewrite, which keeps the request's query unless it ends in `?` or has it already.
    pub fn render_target(&self, of: &Variables<'_>, groups: Option<&Groups>) -> Result<String, Exhausted> {
        let mut target = self.render_with(of, groups)?;
        if target.ends_with('?') {
            target.pop();
        } else if let Some(query) = of.uri.query().filter(|_| !self.0.contains(&Piece::Target)) {
            of.allowance.spend(query.len())?;
            target.push(if target.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        Ok(target)
    }

    /// Spends the length of the result, and of the text that is searched for it, from the request's allowance.
    pub fn render_with(&self, of: &Variables<'_>, groups: Option<&Groups>) -> Result<String, Exhausted> {
        self.render_pieces(0..self.0.len(), of, groups)
    }

    /// Fills in all but the snippets' own variables, which a later `set` may still change.
    pub fn render_except_own(
        &self,
        of: &Variables<'_>,
        groups: Option<&Groups>,
    ) -> Result<Template, Exhausted> {
        let (mut pieces, mut start) = (vec![], 0);
        for (index, piece) in self.0.iter().enumerate() {
            if matches!(piece, Piece::Own(_)) {
                pieces.extend([Piece::Text(self.render_pieces(start..index, of, groups)?), piece.clone()]);
                start = index + 1;
            }
        }
        pieces.push(Piece::Text(self.render_pieces(start..self.0.len(), of, groups)?));
        Ok(Template(pieces))
    }

    fn render_pieces(
        &self,
        pieces: Range<usize>,
        of: &Variables<'_>,
        groups: Option<&Groups>,
    ) -> Result<String, Exhausted> {
        let mut out = String::new();
        for index in pieces {
            let before = out.len();
            let searched = match self.0[index] {
                Piece::Cookie(_) => of.headers.get_all(header::COOKIE).iter().map(|line| line.len()).sum(),
                Piece::Parameter(_) => of.uri.query().map_or(0, str::len),
                // How a group is escaped depends on the text before it.
                Piece::Group(_) => before,
                _ => 0,
            };

            self.write_piece(index, of, groups, &mut out);
            of.allowance.spend(searched + out.len() - before)?;
        }
        Ok(out)
    }

    fn write_piece(&self, index: usize, of: &Variables<'_>, groups: Option<&Groups>, out: &mut String) {
        let query = of.uri.query().unwrap_or_default();
        let text = match &self.0[index] {
            Piece::Text(text) => text,
            Piece::Scheme => of.entry.scheme(),
            Piece::Host => of.host_name(),
            Piece::HostAsWritten => of.host_as_written(),
            Piece::Target => of.original_target(),
            Piece::Path => of.uri.path(),
            Piece::Query => query,
            Piece::QuestionMark if query.is_empty() => "",
            Piece::QuestionMark => "?",
            Piece::Method => of.method.as_str(),
            Piece::Client => of.entry.client.to_str().unwrap_or_default(),
            Piece::Port => of.entry.client_port.to_str().unwrap_or_default(),
            Piece::Cookie(name) => cookie(of.headers, name).unwrap_or_default(),
            Piece::Parameter(name) => {
                let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
                pairs.find(|(own, _)| own.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
            }
            Piece::Own(variable) => return of.write_own(variable, out),
            Piece::Header(name) => return of.write_header(name, out),
            Piece::AnyRequestId if of.headers.contains_key(REQUEST_ID) => {
                return of.write_header(&REQUEST_ID, out);
            }
            Piece::RequestId | Piece::AnyRequestId => {
                &format!("{:032x}", of.arrival.map_or_else(rand::random, |arrival| arrival.id))
            }
            Piece::EscapedTarget => {
                return out.extend(percent_encode(of.original_target().as_bytes(), COMPONENT));
            }
            Piece::Group(number) => {
                if let Some(groups) = groups {
                    let next = self.0.get(index + 1);
                    let may_be_in_host =
                        matches!(next, Some(Piece::Text(text)) if text.starts_with(['.', '-']));
                    groups.write(*number, may_be_in_host, out);
                }
                return;
            }
        };
        out.push_str(text);
    }
}
