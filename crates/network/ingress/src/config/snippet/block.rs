//! The directives that decide about each request: `rewrite`, `return`, `set`, `if`, `location`, `allow` and `deny`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use http::StatusCode;
use ipnet::IpNet;

use super::condition::Condition;
use super::directives::{self, Unsupported};
use super::response_headers::ResponseHeaders;
use super::syntax::Directive;
use crate::config::access::Sources;
use crate::config::pattern::Pattern;
use crate::config::settings::{ranges, within};
use crate::config::template::{OwnVariable, OwnVariables, Template};

/// What is gathered from all blocks of an Ingress's snippets.
#[derive(Default)]
pub(super) struct Notes {
    ineffective: BTreeSet<String>,
}

impl Notes {
    pub fn ineffective(&mut self, what: &str) {
        self.ineffective.insert(what.to_owned());
    }

    pub fn take_ineffective(&mut self) -> Vec<String> {
        std::mem::take(&mut self.ineffective).into_iter().collect()
    }
}

/// `allow` and `deny`. The first that has the client's address decides. `None` stands for `all`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Clients(Vec<(Option<Vec<IpNet>>, bool)>);

impl Clients {
    pub fn admit(&self, client: IpAddr) -> bool {
        let first =
            self.0.iter().find(|(ranges, _)| ranges.as_ref().is_none_or(|ranges| within(ranges, client)));
        first.is_none_or(|(_, is_allowed)| *is_allowed)
    }

    /// Whether a range is allowed by name.
    pub fn allows_some(&self) -> bool {
        self.0.iter().any(|(ranges, is_allowed)| *is_allowed && ranges.is_some())
    }

    /// `None` if the order matters in a way that source ranges cannot express.
    pub fn as_sources(&self) -> Option<Sources> {
        let (mut allowed, mut sources) = (Vec::<IpNet>::new(), Sources::default());
        for (ranges, is_allowed) in &self.0 {
            match (ranges, is_allowed) {
                (Some(ranges), true) => allowed.extend(ranges),
                (Some(ranges), false) if allowed.is_empty() => sources.denied.extend(ranges),
                (Some(_), false) => return None,
                (None, true) => break,
                (None, false) => return Some(Sources { allowed: vec![allowed], ..sources }),
            }
        }
        Some(sources)
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Place {
    Exact(String),
    Start { text: String, before_patterns: bool },
    Pattern(Pattern),
}

impl Place {
    fn read(words: &[&str]) -> Option<Place> {
        Some(match *words {
            [_, "=", text] => Place::Exact(text.to_owned()),
            [_, "^~", text] => Place::Start { text: text.to_owned(), before_patterns: true },
            [_, text] if text.starts_with('/') => {
                Place::Start { text: text.to_owned(), before_patterns: false }
            }
            _ => Place::Pattern(pattern(words)?),
        })
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Location {
    pub place: Place,
    pub block: Block,
}

impl Location {
    /// Whether a request that it does not answer goes on to its rule.
    ///
    /// nginx would look for a file, and hiding the backend may be the location's purpose. For `/` it finds an index
    /// page, which it then requests from the backend.
    pub fn lets_through(&self) -> bool {
        let is_root = matches!(&self.place, Place::Exact(text) if text == "/");
        !self.block.clients.0.is_empty() || is_root && !self.block.steps.is_empty()
    }
}

/// What follows a rewrite.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Flag {
    Continue,
    Last,
    Break,
    Redirect(StatusCode),
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Rewrite(Pattern, Template, Flag),
    Return(StatusCode, Template),
    Set(OwnVariable, Template),
    If(Condition, Block),
}

impl Step {
    fn rewrite(words: &[&str], own: &OwnVariables) -> Option<Step> {
        let [_, _, target, ref flags @ ..] = *words else { return None };
        let flag = match flags {
            ["permanent"] => Flag::Redirect(StatusCode::MOVED_PERMANENTLY),
            ["redirect"] => Flag::Redirect(StatusCode::FOUND),
            [] | ["last" | "break"] if is_url(target) => Flag::Redirect(StatusCode::FOUND),
            // The start of a URL that a later rewrite completes.
            _ if target.starts_with(':') => return None,
            [] => Flag::Continue,
            ["last"] => Flag::Last,
            ["break"] => Flag::Break,
            _ => return None,
        };
        Some(Step::Rewrite(pattern(words)?, Template::parse_with(target, own).ok()?, flag))
    }

    fn set(words: &[&str], own: &OwnVariables) -> Option<Step> {
        let [_, variable, value] = *words else { return None };
        Some(Step::Set(own.get(variable.strip_prefix('$')?)?, Template::parse_with(value, own).ok()?))
    }

    fn reply(words: &[&str], own: &OwnVariables) -> Option<Step> {
        let (code, text) = match *words {
            [_, url] if is_url(url) => ("302", url),
            [_, code] => (code, ""),
            [_, code, text] => (code, text),
            _ => return None,
        };
        let status = code.parse().ok().filter(|status: &StatusCode| !status.is_informational())?;
        Some(Step::Return(status, Template::parse_with(text, own).ok()?))
    }
}

/// Whether the name of a directive, at any depth, has this start.
fn has_directive(content: &[Directive], start: &str) -> bool {
    content.iter().any(|directive| {
        directive.words().first().is_some_and(|name| name.starts_with(start))
            || directive.block.as_deref().is_some_and(|inner| has_directive(inner, start))
    })
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}

fn pattern(words: &[&str]) -> Option<Pattern> {
    Pattern::anywhere(&directives::expression(words)?).ok()
}

/// A whole snippet, or the content of a `location` or an `if`.
#[derive(Debug, Default, PartialEq)]
pub struct Block {
    pub(super) steps: Vec<Step>,
    pub(super) locations: Vec<Location>,
    pub(super) clients: Clients,
    pub(super) headers: ResponseHeaders<Template>,
}

impl Block {
    fn read(content: &[Directive], own: &OwnVariables, notes: &mut Notes) -> Result<Block, Unsupported> {
        // The block's other directives would only distract from what has to be replaced.
        if let Some(pass) = content.iter().find(|directive| directive.words().first() == Some(&"proxy_pass"))
        {
            return Err(Unsupported::of(pass, own));
        }

        let has_no_body =
            content.iter().any(|directive| matches!(directive.words()[..], ["return", "200" | "204"]));
        let mut block = Block::default();
        for directive in content {
            match directive.words()[..] {
                // The proxy has no files, and a location that does not answer gives 404 anyway.
                ["try_files", .., "=404"] => {}
                ["add_header", name, "0", ..]
                    if has_no_body && name.eq_ignore_ascii_case("content-length") => {}
                _ => block.add(directive, own, notes)?,
            }
        }
        Ok(block)
    }

    pub(super) fn add(
        &mut self,
        directive: &Directive,
        own: &OwnVariables,
        notes: &mut Notes,
    ) -> Result<(), Unsupported> {
        let unsupported = || Unsupported::of(directive, own);
        let words = directive.words();
        match (&words[..], &directive.block) {
            (["location", ..], Some(content)) => {
                let place = Place::read(&words).ok_or_else(unsupported)?;
                let location = Location { place, block: Block::read(content, own, notes)? };
                let is_idle = location.block == Block::default();
                // It is meant for the backend. Left out, it cannot hide another location's refusal either.
                if is_idle && has_directive(content, "proxy_") && !has_directive(content, "try_files") {
                    return Ok(());
                }

                // Any other may be there to hide the backend, or be a mistake. An empty one can only mean 404.
                let is_unclear = is_idle && !content.is_empty() && !has_directive(content, "try_files");
                let only_sets_headers = !location.block.headers.is_empty()
                    && location.block.steps.iter().all(|step| matches!(step, Step::Set(..)))
                    && !location.lets_through();
                if is_unclear || only_sets_headers {
                    return Err(Unsupported::WithoutBackend(words.join(" ")));
                }
                self.locations.push(location);
            }
            (["if", rest @ ..], Some(content)) => {
                let condition = Condition::read(rest, own).ok_or_else(unsupported)?;
                let block = Block::read(content, own, notes)?;
                if !block.locations.is_empty() || !block.clients.0.is_empty() {
                    return Err(Unsupported::Syntax);
                }
                self.steps.push(Step::If(condition, block));
            }
            (_, Some(_)) => return Err(unsupported()),
            (["rewrite", ..], _) => self.steps.push(Step::rewrite(&words, own).ok_or_else(unsupported)?),
            (["set", ..], _) => self.steps.push(Step::set(&words, own).ok_or_else(unsupported)?),
            (["return", ..], _) => self.steps.push(Step::reply(&words, own).ok_or_else(unsupported)?),
            ([verb @ ("allow" | "deny"), range], _) => {
                let ranges =
                    if *range == "all" { None } else { Some(ranges(range).ok_or_else(unsupported)?) };
                self.clients.0.push((ranges, *verb == "allow"));
            }
            _ if directives::is_default(&words) => {}
            ([name, ..], _) if directives::is_dispensable(&words) => notes.ineffective(name),
            _ => self.headers.add(&words, own).ok_or_else(unsupported)?,
        }
        Ok(())
    }

    /// Whether it may answer with an error.
    pub(super) fn refuses(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Return(status, _) if status.as_u16() >= 400))
    }

    /// Whether it has a `set`, at any depth.
    pub fn sets_variables(&self) -> bool {
        let is_or_has_set = |step: &Step| match step {
            Step::Set(..) => true,
            Step::If(_, inner) => inner.sets_variables(),
            Step::Rewrite(..) | Step::Return(..) => false,
        };
        self.steps.iter().any(is_or_has_set)
            || self.locations.iter().any(|location| location.block.sets_variables())
    }

    /// What [`Block::locate`] costs of a request's allowance, at most.
    pub(super) fn cost_of_locating(&self, path: &str) -> usize {
        let costs = self.locations.iter().map(|location| match &location.place {
            Place::Pattern(pattern) => pattern.cost(path.as_bytes()),
            Place::Exact(_) | Place::Start { .. } => 0,
        });
        let inner = self.locations.iter().map(|location| location.block.cost_of_locating(path));
        costs.chain(inner).fold(0, usize::saturating_add)
    }

    /// The location that nginx would choose for a path, after those that contain it.
    pub(super) fn locate(&self, path: &str) -> Vec<&Location> {
        let matching = self.locations.iter().filter_map(|location| match &location.place {
            Place::Exact(text) if text == path => Some((usize::MAX, true, location)),
            Place::Start { text, before_patterns } if path.starts_with(text) => {
                Some((text.len(), *before_patterns, location))
            }
            _ => None,
        });
        let longest = matching.max_by_key(|(length, ..)| *length);
        let by_text = longest.map(|(.., location)| with_inner(location, path)).unwrap_or_default();

        let is_final = longest.is_some_and(|(_, before_patterns, _)| before_patterns)
            || by_text.last().is_some_and(|location| !matches!(location.place, Place::Start { .. }));
        let is_match =
            |location: &&Location| matches!(&location.place, Place::Pattern(own) if own.matches(path));
        match self.locations.iter().filter(|_| !is_final).find(is_match) {
            Some(location) => with_inner(location, path),
            None => by_text,
        }
    }
}

fn with_inner<'a>(location: &'a Location, path: &str) -> Vec<&'a Location> {
    [location].into_iter().chain(location.block.locate(path)).collect()
}
