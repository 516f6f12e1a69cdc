//! What snippets change in the headers of responses.

use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Response};

use super::syntax;
use crate::config::allowance::Exhausted;
use crate::config::headers::is_framing;
use crate::config::template::{Groups, OwnVariables, Template, Variables};

/// What `expires max` stands for: ten years.
const MAX_AGE_MAX: u64 = 315_360_000;

/// The directive that gives a header, which decides when and how it is set.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    AddHeader { with_errors: bool },
    MoreSetHeaders,
    Expires,
    DefaultType,
}

/// `V` is a [`Template`] in a rule, and a [`HeaderValue`] for one request.
#[derive(Clone, Debug, PartialEq)]
pub struct ResponseHeaders<V> {
    removed: Vec<HeaderName>,
    given: Vec<(HeaderName, V, Source)>,
}

impl<V> Default for ResponseHeaders<V> {
    fn default() -> Self {
        ResponseHeaders { removed: vec![], given: vec![] }
    }
}

impl ResponseHeaders<Template> {
    /// `None` if the directive is not a supported one for response headers.
    pub(super) fn add(&mut self, words: &[&str], own: &OwnVariables) -> Option<()> {
        match *words {
            ["add_header", name, value] => {
                self.give(name, value, Source::AddHeader { with_errors: false }, own)
            }
            ["add_header", name, value, "always"] => {
                self.give(name, value, Source::AddHeader { with_errors: true }, own)
            }
            ["default_type", value] => self.give(CONTENT_TYPE.as_str(), value, Source::DefaultType, own),
            ["more_set_headers", ref lines @ ..] => lines.iter().try_for_each(|line| {
                let (name, value) = syntax::header_line(line);
                self.give(name, value, Source::MoreSetHeaders, own)
            }),
            ["proxy_hide_header" | "more_clear_headers", ref names @ ..] => {
                names.iter().try_for_each(|name| {
                    self.removed.push(syntax::header_name(name).filter(|name| !is_framing(name))?);
                    Some(())
                })
            }
            ["expires", "off"] => Some(()),
            ["expires", time] => {
                // It goes first, so that `add_header` adds to it wherever that stands.
                self.given.insert(
                    0,
                    (CACHE_CONTROL, syntax::header_value(&cache_control(time)?, own)?, Source::Expires),
                );
                Some(())
            }
            _ => None,
        }
    }

    fn give(&mut self, name: &str, value: &str, source: Source, own: &OwnVariables) -> Option<()> {
        let name = syntax::header_name(name).filter(|name| !is_framing(name))?;
        self.given.push((name, syntax::header_value(value, own)?, source));
        Some(())
    }

    /// Whether no header is changed.
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.given.is_empty()
    }

    /// The headers of a block that a request enters. The snippets' own variables stay, because nginx reads them only
    /// for the response.
    pub fn render_except_own(
        &self,
        request: &Variables<'_>,
        groups: Option<&Groups>,
    ) -> Result<Self, Exhausted> {
        let mut given = vec![];
        for (name, template, source) in &self.given {
            given.push((name.clone(), template.render_except_own(request, groups)?, *source));
        }
        Ok(ResponseHeaders { removed: self.removed.clone(), given })
    }

    /// The headers for one request.
    pub fn render(
        &self,
        request: &Variables<'_>,
        groups: Option<&Groups>,
    ) -> Result<ResponseHeaders<HeaderValue>, Exhausted> {
        let mut given = vec![];
        for (name, template, source) in &self.given {
            if let Ok(value) = HeaderValue::from_bytes(template.render_with(request, groups)?.as_bytes()) {
                given.push((name.clone(), value, *source));
            }
        }
        Ok(ResponseHeaders { removed: self.removed.clone(), given })
    }
}

fn cache_control(expires: &str) -> Option<String> {
    let seconds = match expires {
        _ if expires == "epoch" || expires.starts_with('-') => return Some("no-cache".to_owned()),
        "max" => MAX_AGE_MAX,
        time => syntax::duration(time.trim_start_matches('+'))?.as_secs(),
    };
    Some(format!("max-age={seconds}"))
}

impl<V> ResponseHeaders<V> {
    /// Adds the headers of an inner block. As in nginx, one `add_header` there replaces all of the outer ones.
    pub fn nest(&mut self, inner: ResponseHeaders<V>) {
        let is_added = |(.., source): &(HeaderName, V, Source)| matches!(source, Source::AddHeader { .. });
        if inner.given.iter().any(is_added) {
            self.given.retain(|header| !is_added(header));
        }
        self.removed.extend(inner.removed);
        self.given.extend(inner.given);
    }
}

impl ResponseHeaders<HeaderValue> {
    /// Changes a response, which `is_reply` if a snippet has made it.
    pub fn apply<B>(self, response: &mut Response<B>, is_reply: bool) {
        let is_error = response.status().as_u16() >= 400;
        let headers = response.headers_mut();
        for name in self.removed {
            headers.remove(name);
        }

        for (name, value, source) in self.given {
            match source {
                Source::MoreSetHeaders if value.is_empty() => _ = headers.remove(name),
                _ if value.is_empty() => {}
                Source::AddHeader { with_errors: false } | Source::Expires if is_error => {}
                Source::DefaultType if !is_reply => {}
                Source::AddHeader { .. } if !is_reply || name != CONTENT_TYPE => {
                    _ = headers.append(name, value)
                }
                _ => _ = headers.insert(name, value),
            }
        }
    }
}
