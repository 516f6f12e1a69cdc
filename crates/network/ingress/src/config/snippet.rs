//! The part of nginx's language that charts put into snippets: rewrites, fixed answers, denied paths and response
//! headers. A snippet is understood as a whole or refused. Pure.

pub(super) mod syntax;

use std::net::IpAddr;

use http::{HeaderName, HeaderValue, Response, StatusCode, Uri};
use ipnet::IpNet;

use self::syntax::Directive;
use crate::config::headers::is_framing;
use crate::config::paths;
use crate::config::pattern::Pattern;
use crate::config::settings::{ranges, within};
use crate::config::template::{Groups, Template, Variables};

/// Directives that are not read, with the annotations that do their job.
const REPLACEMENTS: [(&str, &str); 12] = [
    ("allow", "allowlist-source-range"),
    ("auth_basic", "auth-secret"),
    ("auth_request", "auth-url"),
    ("client_max_body_size", "proxy-body-size"),
    ("deny", "denylist-source-range"),
    ("limit_req", "limit-rps"),
    ("proxy_connect_timeout", "proxy-connect-timeout"),
    ("proxy_read_timeout", "proxy-read-timeout"),
    ("proxy_request_buffering", "proxy-request-buffering"),
    ("proxy_send_timeout", "proxy-send-timeout"),
    ("return", "permanent-redirect"),
    ("rewrite", "rewrite-target"),
];

/// Continues a sentence that begins with the annotation's key.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("is not valid nginx configuration")]
    Syntax,
    #[error("has `{0:.80}`, which is not supported there: use the annotation {1}")]
    Replaced(String, &'static str),
    #[error("has `{0:.80}`, which is not supported there: move it into the application's web server")]
    Other(String),
}

impl Unsupported {
    fn of(directive: &Directive) -> Unsupported {
        let words = directive.words();
        match REPLACEMENTS.iter().find(|(name, _)| words.first() == Some(name)) {
            Some((_, annotation)) => Unsupported::Replaced(words.join(" "), annotation),
            None => Unsupported::Other(words.join(" ")),
        }
    }
}

/// What snippets change in the headers of responses.
#[derive(Debug, Default)]
pub struct ResponseHeaders {
    removed: Vec<HeaderName>,
    /// With whether errors get the header too.
    added: Vec<(HeaderName, HeaderValue, bool)>,
}

impl ResponseHeaders {
    /// Adds a `configuration-snippet`.
    pub fn read(&mut self, text: &str) -> Result<(), Unsupported> {
        let directives = syntax::parse(text).ok_or(Unsupported::Syntax)?;
        directives
            .iter()
            .try_for_each(|directive| self.add(directive).ok_or_else(|| Unsupported::of(directive)))
    }

    fn add(&mut self, directive: &Directive) -> Option<()> {
        let name = |text: &str| {
            let is_plain = !text.starts_with('-') && !text.contains(['*', '$']);
            text.parse::<HeaderName>().ok().filter(|name| is_plain && !is_framing(name))
        };
        let value = |text: &str| HeaderValue::try_from(text.trim()).ok().filter(|_| !text.contains('$'));

        match directive.words()[..] {
            _ if directive.block.is_some() => return None,
            // The proxy behaves so anyway.
            ["server_tokens" | "proxy_buffering", "off"] | ["proxy_http_version", "1.1"] => {}
            ["add_header", key, text] => self.added.push((name(key)?, value(text)?, false)),
            ["add_header", key, text, "always"] => self.added.push((name(key)?, value(text)?, true)),
            ["proxy_hide_header" | "more_clear_headers", ref keys @ ..] => {
                for key in keys {
                    self.removed.push(name(key)?);
                }
            }
            ["more_set_headers", ref lines @ ..] => {
                for line in lines {
                    let (key, text) = line.split_once(':')?;
                    let key = name(key)?;
                    self.added.retain(|(earlier, ..)| *earlier != key);
                    self.removed.push(key.clone());
                    self.added.push((key, value(text)?, true));
                }
            }
            _ => return None,
        }
        Some(())
    }

    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }

    pub fn apply<B>(&self, response: &mut Response<B>) {
        for name in &self.removed {
            response.headers_mut().remove(name);
        }
        for (name, value, with_errors) in &self.added {
            if !value.is_empty() && (*with_errors || response.status().as_u16() < 400) {
                response.headers_mut().append(name, value.clone());
            }
        }
    }
}

/// `allow` and `deny`. The first that has the client's address decides.
#[derive(Debug, Default, PartialEq)]
struct Clients(Vec<(Vec<IpNet>, bool)>);

impl Clients {
    fn add(&mut self, verb: &str, range: &str) -> Option<()> {
        self.0.push((ranges(if range == "all" { "0.0.0.0/0,::/0" } else { range })?, verb == "allow"));
        Some(())
    }

    fn admit(&self, client: IpAddr) -> bool {
        self.0.iter().find(|(ranges, _)| within(ranges, client)).is_none_or(|(_, is_allowed)| *is_allowed)
    }
}

#[derive(Debug, PartialEq)]
enum Place {
    Exact(String),
    Start { text: String, before_patterns: bool },
    Pattern(Pattern),
}

#[derive(Debug, PartialEq)]
struct Location {
    place: Place,
    clients: Clients,
    reply: Option<(StatusCode, Template)>,
}

impl Location {
    fn read(directive: &Directive) -> Result<Location, Unsupported> {
        let place = match directive.words()[..] {
            [_, "=", text] => Some(Place::Exact(text.to_owned())),
            [_, "^~", text] => Some(Place::Start { text: text.to_owned(), before_patterns: true }),
            [_, text] if text.starts_with('/') => {
                Some(Place::Start { text: text.to_owned(), before_patterns: false })
            }
            _ => pattern(directive).map(Place::Pattern),
        };
        let place = place.ok_or_else(|| Unsupported::of(directive))?;

        let mut location = Location { place, clients: Clients::default(), reply: None };
        for inner in directive.block.iter().flatten() {
            location.add(inner).ok_or_else(|| Unsupported::of(inner))?;
        }

        // nginx sends no request of such a location to the backend, which may be its purpose.
        if location.clients.0.is_empty() {
            location.reply.get_or_insert((StatusCode::NOT_FOUND, Template::default()));
        }
        Ok(location)
    }

    fn add(&mut self, directive: &Directive) -> Option<()> {
        match directive.words()[..] {
            _ if directive.block.is_some() => return None,
            ["log_not_found" | "access_log", "off"] => {}
            [verb @ ("allow" | "deny"), range] => self.clients.add(verb, range)?,
            ["return", code, ref text @ ..] if text.len() <= 1 => {
                let status = code.parse().ok().filter(|status: &StatusCode| !status.is_informational())?;
                self.reply.get_or_insert((status, Template::parse(&text.concat()).ok()?));
            }
            _ => return None,
        }
        Some(())
    }
}

#[derive(Debug, PartialEq)]
struct Rewrite {
    pattern: Pattern,
    target: Template,
    is_last: bool,
    redirect: Option<StatusCode>,
}

impl Rewrite {
    fn read(directive: &Directive) -> Option<Rewrite> {
        let [_, _, target, ref flags @ ..] = directive.words()[..] else { return None };
        let is_url = ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start));
        let redirect = match flags {
            ["permanent"] => Some(StatusCode::MOVED_PERMANENTLY),
            ["redirect"] => Some(StatusCode::FOUND),
            [] | ["last" | "break"] => is_url.then_some(StatusCode::FOUND),
            _ => return None,
        };

        let target = Template::parse(target).ok()?;
        Some(Rewrite { pattern: pattern(directive)?, target, is_last: !flags.is_empty(), redirect })
    }
}

fn expression(directive: &Directive) -> Option<String> {
    match directive.words()[..] {
        ["rewrite", text, ..] | ["location", "~", text] => Some(text.to_owned()),
        ["location", "~*", text] => Some(format!("(?i){text}")),
        _ => None,
    }
}

fn pattern(directive: &Directive) -> Option<Pattern> {
    Pattern::anywhere(&expression(directive)?).ok()
}

/// The regular expressions that [`ServerSnippet::read`] would compile.
pub fn expressions(text: &str) -> Vec<String> {
    syntax::parse(text).iter().flatten().filter_map(expression).collect()
}

/// A response in the backend's place: its status, and its text or the target of its redirect.
pub struct Reply(pub StatusCode, pub String);

/// What a `server-snippet` does to a host's requests before they are matched to rules.
#[derive(Debug, Default, PartialEq)]
pub struct ServerSnippet {
    rewrites: Vec<Rewrite>,
    locations: Vec<Location>,
    clients: Clients,
}

impl ServerSnippet {
    /// `None` if the snippet only changes `headers`.
    pub fn read(text: &str, headers: &mut ResponseHeaders) -> Result<Option<ServerSnippet>, Unsupported> {
        let mut snippet = ServerSnippet::default();
        for directive in &syntax::parse(text).ok_or(Unsupported::Syntax)? {
            let unsupported = || Unsupported::of(directive);
            match (&directive.words()[..], &directive.block) {
                (["location", ..], Some(_)) => snippet.locations.push(Location::read(directive)?),
                (["rewrite", ..], None) => {
                    snippet.rewrites.push(Rewrite::read(directive).ok_or_else(unsupported)?)
                }
                ([verb @ ("allow" | "deny"), range], None) => {
                    snippet.clients.add(verb, range).ok_or_else(unsupported)?
                }
                _ => headers.add(directive).ok_or_else(unsupported)?,
            }
        }
        Ok(Some(snippet).filter(|snippet| *snippet != ServerSnippet::default()))
    }

    /// Returns the request's new path and query, if it is rewritten.
    pub fn apply(&self, request: &Variables<'_>) -> Result<Option<Uri>, Reply> {
        let rewritten = self.rewrite(request)?;
        let request = Variables { uri: rewritten.as_ref().unwrap_or(request.uri), ..*request };

        // No spelling may get a path past its location.
        let written = request.uri.path();
        let normalized = paths::normalized(written);
        self.check(&normalized, &request)?;
        if normalized != written {
            self.check(&String::from_utf8_lossy(&paths::decoded(written)), &request)?;
            paths::other_readings(written).iter().try_for_each(|path| self.check(path, &request))?;
        }
        Ok(rewritten)
    }

    fn rewrite(&self, request: &Variables<'_>) -> Result<Option<Uri>, Reply> {
        let mut rewritten = None;
        for rewrite in &self.rewrites {
            let request = Variables { uri: rewritten.as_ref().unwrap_or(request.uri), ..*request };
            let Some(groups) = Groups::of(&rewrite.pattern, request.uri.path()) else { continue };
            let target = rewrite.target.render_target(&request, Some(&groups));
            if let Some(status) = rewrite.redirect {
                return Err(Reply(status, target));
            }

            let invalid = || Reply(StatusCode::BAD_REQUEST, "the rewritten path is invalid".to_owned());
            rewritten = Some(paths::rewritten_uri(target).ok_or_else(invalid)?);
            if rewrite.is_last {
                break;
            }
        }
        Ok(rewritten)
    }

    fn check(&self, path: &str, request: &Variables<'_>) -> Result<(), Reply> {
        let location = self.location(path);
        if let Some(Location { place, reply: Some((status, text)), .. }) = location {
            let groups = match place {
                Place::Pattern(pattern) => Groups::of(pattern, request.uri.path()),
                _ => None,
            };
            return Err(Reply(*status, text.render_with(request, groups.as_ref())));
        }

        // A location opens nothing that the host denies: with nginx, its requests would not reach the backend.
        let client = request.entry.address;
        if self.clients.admit(client) && location.is_none_or(|location| location.clients.admit(client)) {
            return Ok(());
        }
        Err(Reply(StatusCode::FORBIDDEN, "the Ingress's server-snippet denies this request".to_owned()))
    }

    /// The exact location, else the first expression, else the longest start.
    fn location(&self, path: &str) -> Option<&Location> {
        let matching = self.locations.iter().filter_map(|location| match &location.place {
            Place::Exact(text) if text == path => Some((usize::MAX, true, location)),
            Place::Start { text, before_patterns } if path.starts_with(text) => {
                Some((text.len(), *before_patterns, location))
            }
            _ => None,
        });
        let longest = matching.max_by_key(|(length, ..)| *length);
        if let Some((_, true, location)) = longest {
            return Some(location);
        }

        let is_match =
            |location: &&Location| matches!(&location.place, Place::Pattern(own) if own.matches(path));
        self.locations.iter().find(is_match).or(longest.map(|(.., location)| location))
    }
}
