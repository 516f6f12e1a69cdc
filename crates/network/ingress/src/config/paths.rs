//! Reads a request's path as backends may read it, so that no spelling gets around a rule. Pure.

use std::borrow::Cow;

use http::Uri;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// What has to be escaped within a path.
pub const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'`')
    .add(b'\\')
    .add(b'^')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// The most lenient reading: escapes decoded, `\` as `/`, repeated slashes merged, and without the `;parameters` of
/// segments, which Java's servers ignore.
pub fn normalized(path: &str) -> Cow<'_, str> {
    if !path.bytes().any(|b| matches!(b, b'%' | b'\\' | b';')) && !path.contains("//") {
        return Cow::Borrowed(path);
    }
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let mut out = String::with_capacity(path.len());
    for (index, segment) in decoded.split(['/', '\\']).enumerate() {
        if index > 0 && !out.ends_with('/') {
            out.push('/');
        }
        out.push_str(segment.split(';').next().unwrap_or_default());
    }
    Cow::Owned(out)
}

/// Whether it begins with a slash, and each `%` begins an escape.
pub fn is_well_formed(path: &str) -> bool {
    let is_escape = |rest: &str| {
        rest.as_bytes().first_chunk::<2>().is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit))
    };
    path.starts_with('/') && path.split('%').skip(1).all(is_escape)
}

/// As nginx reads it: escapes decoded and repeated slashes merged.
pub fn decoded(path: &str) -> Vec<u8> {
    let mut out: Vec<u8> = percent_decode_str(path).collect();
    out.dedup_by(|one, before| *one == b'/' && *before == b'/');
    out
}

/// As [`decoded`], but an escaped slash is merged with no other. Also returns the positions of those slashes.
pub fn decoded_keeping_slashes(path: &str) -> (Vec<u8>, Vec<usize>) {
    let mut out = Vec::with_capacity(path.len());
    let mut slashes = vec![];
    for (index, part) in path.split("%2F").flat_map(|part| part.split("%2f")).enumerate() {
        if index > 0 {
            slashes.push(out.len());
            out.push(b'/');
        }
        out.extend(decoded(part));
    }
    (out, slashes)
}

/// The path and query that a rewrite has made, unless they are invalid.
pub fn rewritten_uri(target: String) -> Option<Uri> {
    let target = if target.starts_with('/') { target } else { format!("/{target}") };
    // `/static(.*)` to `/files/$1` would let `/static../key` out of its directory.
    Uri::builder().path_and_query(target).build().ok().filter(|uri| !escapes(&normalized(uri.path())))
}

/// The strictest reading: escapes decoded, but for that of the slash.
fn literal(path: &str) -> String {
    let kept = path.replace("%2f", "%252F").replace("%2F", "%252F");
    percent_decode_str(&kept).decode_utf8_lossy().into_owned()
}

/// What backends may make of a path besides [`normalized`]. Java's servers drop `;parameters` before they decode, so an
/// escaped slash does not end one.
pub fn other_readings(path: &str) -> [String; 3] {
    let mut bare = String::with_capacity(path.len());
    for (index, segment) in path.split('/').enumerate() {
        if index > 0 && !bare.ends_with('/') {
            bare.push('/');
        }
        bare.push_str(segment.split(';').next().unwrap_or_default());
    }
    [literal(path), literal(&bare), normalized(&bare).into_owned()]
}

/// All that nginx or a backend may make of a path, beginning with [`normalized`].
pub fn readings(path: &str) -> Vec<String> {
    let mut readings = vec![normalized(path).into_owned()];
    if readings[0] != path {
        readings.push(String::from_utf8_lossy(&decoded(path)).into_owned());
        readings.extend(other_readings(path));
        readings.dedup();
    }
    readings
}

/// Whether a backend might resolve a normalized path to one outside the rule that matches it.
pub fn escapes(normalized: &str) -> bool {
    normalized.contains('\0') || normalized.split('/').any(|segment| matches!(segment, "." | ".."))
}

/// What follows a rule's `prefix` in a path that it matches, in the client's spelling where the prefix is spelt alike.
pub fn after<'a>(path: &'a str, prefix: &str) -> Cow<'a, str> {
    if let Some(rest) = path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        return Cow::Borrowed(rest);
    }
    let normalized = normalized(path);
    Cow::Owned(utf8_percent_encode(normalized.strip_prefix(prefix).unwrap_or_default(), ESCAPED).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_path_are_normalized_alike() {
        for path in [
            "/admin/x",
            "//admin//x",
            "/%61dmin/x",
            "/admin%2Fx",
            "/admin\\x",
            "/admin;a=1/x;b",
            "/;/admin/x",
        ] {
            assert_eq!(normalized(path), "/admin/x", "{path}");
            assert_eq!(after(path, "/admin"), "/x", "{path}");
        }
        assert_eq!(normalized("/a//"), "/a/");
        assert_eq!(after("/%61/b%3Fc%25", "/a"), "/b%3Fc%25");
        assert_eq!(literal("//%61%2fb;c"), "//a%2Fb;c");
    }

    #[test]
    fn paths_that_may_leave_their_rule_are_recognized() {
        for (path, want) in [
            ("/", false),
            ("/a.b/..c/...", false),
            ("/a%20b", false),
            ("/a/../b", true),
            ("/a/..", true),
            ("/./a", true),
            ("/a/%2e%2E/b", true),
            ("/a%2f..%2fb", true),
            ("/a\\..\\b", true),
            ("/a/..;/b", true),
            ("/a%00/b", true),
        ] {
            assert_eq!(escapes(&normalized(path)), want, "{path}");
        }
    }
}
