//! URLs as Go reads them in requests.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::status::quote;

/// The characters that Go escapes in a path. `%` is not among them, so existing escapes stay.
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub text: String,
    pub scheme: String,
    pub host: String,
    pub path: String,
    pub raw_query: String,
}

/// Why a text is no URL, in Go's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {}: {kind}", quote(.text))]
pub struct UrlError {
    pub text: String,
    pub kind: UrlErrorKind,
}

/// What is wrong with a URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlErrorKind {
    #[error("empty url")]
    Empty,
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("missing protocol scheme")]
    NoScheme,
    #[error("invalid URI for request")]
    Relative,
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid character in host name")]
    HostCharacter,
    #[error("invalid port {} after host", quote(.0))]
    Port(String),
    #[error("invalid URL escape {}", quote(.0))]
    Escape(String),
}

impl Url {
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let bad = |kind| Err(UrlError { text: text.to_owned(), kind });
        if text.is_empty() {
            return bad(UrlErrorKind::Empty);
        }
        if text.chars().any(|c| (c as u32) < 0x20 || c as u32 == 0x7f) {
            return bad(UrlErrorKind::ControlCharacter);
        }
        let (mut scheme, mut rest) = (String::new(), text);
        if let Some((before, after)) = text.split_once(':')
            && before.starts_with(|c: char| c.is_ascii_alphabetic())
            && before.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'))
        {
            scheme = before.to_ascii_lowercase();
            rest = after;
        } else if text.starts_with(':') {
            return bad(UrlErrorKind::NoScheme);
        }
        // A request URI has no fragment.
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if !rest.starts_with('/') && text != "*" {
            if scheme.is_empty() {
                return bad(UrlErrorKind::Relative);
            }
            // An opaque part, such as that of `mailto:x`, is neither host nor path.
            let (host, path) = Default::default();
            return Ok(Url { text: text.to_owned(), scheme, host, path, raw_query: query.to_owned() });
        }
        let (mut host, mut path) = (String::new(), rest);
        if (!scheme.is_empty() || !rest.starts_with("///"))
            && let Some(after) = rest.strip_prefix("//")
        {
            let end = after.find('/').unwrap_or(after.len());
            let authority = &after[..end];
            path = &after[end..];
            let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
            let port = match authority.rsplit_once(']') {
                Some((_, after)) => after.strip_prefix(':').or((!after.is_empty()).then_some("x")),
                None if authority.starts_with('[') => return bad(UrlErrorKind::UnclosedBracket),
                None => authority.rsplit_once(':').map(|(_, port)| port),
            };
            if let Some(port) = port
                && !port.bytes().all(|b| b.is_ascii_digit())
            {
                return bad(UrlErrorKind::Port(format!(":{port}")));
            }
            if authority.contains([' ', '<', '>', '"', '\\', '^', '`', '{', '|', '}']) {
                return bad(UrlErrorKind::HostCharacter);
            }
            host = authority.to_owned();
        }
        if let Some(escape) = bad_escape(path) {
            return bad(UrlErrorKind::Escape(escape));
        }
        let path = utf8_percent_encode(path, ESCAPED_IN_PATH).to_string();
        Ok(Url { text: text.to_owned(), scheme, host, path, raw_query: query.to_owned() })
    }

    pub fn hostname(&self) -> &str {
        if let Some(rest) = self.host.strip_prefix('[') {
            return rest.split_once(']').map_or(rest, |(ip, _)| ip);
        }
        self.host.rsplit_once(':').map_or(&self.host, |(host, _)| host)
    }

    pub fn port(&self) -> &str {
        match self.host.rsplit_once(']') {
            Some((_, after)) => after.strip_prefix(':').unwrap_or_default(),
            None => self.host.rsplit_once(':').map_or("", |(_, port)| port),
        }
    }
}

fn bad_escape(path: &str) -> Option<String> {
    let bytes = path.as_bytes();
    (0..bytes.len()).find_map(|i| {
        let fits = bytes[i] != b'%'
            || (bytes.get(i + 1).is_some_and(u8::is_ascii_hexdigit)
                && bytes.get(i + 2).is_some_and(u8::is_ascii_hexdigit));
        (!fits).then(|| String::from_utf8_lossy(&bytes[i..bytes.len().min(i + 3)]).into_owned())
    })
}
