//! Resolves plain scalars by YAML 1.1, like the Go library that all of Kubernetes uses.

use std::borrow::Cow;

pub(super) const BINARY: &str = "tag:yaml.org,2002:binary";
const TAGS: &str = "tag:yaml.org,2002:";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Scalar<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Float(f64),
    Text(Cow<'a, str>),
}

impl Scalar<'_> {
    /// The name of its tag, without `!!`.
    fn tag(&self) -> &'static str {
        match self {
            Scalar::Null => "null",
            Scalar::Bool(_) => "bool",
            Scalar::Int(_) | Scalar::Uint(_) => "int",
            Scalar::Float(_) => "float",
            Scalar::Text(_) => "str",
        }
    }
}

/// Resolves an unquoted, untagged scalar.
pub(super) fn plain(text: &str) -> Scalar<'_> {
    let bytes = text.as_bytes();
    let known = match bytes.first() {
        None => Some(Scalar::Null),
        Some(b'y' | b'Y' | b'n' | b'N' | b't' | b'T' | b'f' | b'F' | b'o' | b'O' | b'~') => word(text),
        Some(b'.') => special(text).or_else(|| {
            let digits = without_underscores(text);
            float(&digits)
        }),
        Some(b'+' | b'-') => special(text).or_else(|| number(text)),
        Some(b'0'..=b'9') => number(text),
        _ => None,
    };
    known.unwrap_or(Scalar::Text(Cow::Borrowed(text)))
}

#[derive(Debug, thiserror::Error)]
#[error("cannot decode !!{found} `{text}` as a !!{wanted}")]
pub(super) struct TagMismatch {
    text: String,
    found: &'static str,
    wanted: String,
}

/// Resolves a tagged scalar, or fails if it does not match the tag.
pub(super) fn tagged<'a>(text: &'a str, tag: &str) -> Result<Scalar<'a>, TagMismatch> {
    let as_text = Scalar::Text(Cow::Borrowed(text));
    let Some(wanted) = tag.strip_prefix(TAGS) else { return Ok(as_text) };
    if !matches!(wanted, "bool" | "int" | "float" | "null" | "timestamp") {
        return Ok(as_text);
    }
    let found = plain(text);
    match (wanted, found) {
        ("timestamp", Scalar::Text(_)) if is_time(text) => Ok(as_text),
        ("float", Scalar::Int(n)) => Ok(Scalar::Float(n as f64)),
        (_, found) if found.tag() == wanted => Ok(found),
        (_, found) => Err(TagMismatch { text: text.into(), found: found.tag(), wanted: wanted.into() }),
    }
}

fn word(text: &str) -> Option<Scalar<'static>> {
    Some(match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Scalar::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Scalar::Bool(false)
        }
        "~" | "null" | "Null" | "NULL" => Scalar::Null,
        _ => return None,
    })
}

fn special(text: &str) -> Option<Scalar<'static>> {
    Some(Scalar::Float(match text {
        ".nan" | ".NaN" | ".NAN" => f64::NAN,
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => f64::INFINITY,
        "-.inf" | "-.Inf" | "-.INF" => f64::NEG_INFINITY,
        _ => return None,
    }))
}

fn without_underscores(text: &str) -> Cow<'_, str> {
    if text.contains('_') { Cow::Owned(text.replace('_', "")) } else { Cow::Borrowed(text) }
}

fn number(text: &str) -> Option<Scalar<'static>> {
    let digits = without_underscores(text);
    integer(&digits).or_else(|| float(&digits))
}

/// Parses an integer in the base given by its prefix; a leading zero means octal.
fn integer(text: &str) -> Option<Scalar<'static>> {
    let (sign, digits) = match text.as_bytes().first()? {
        sign @ (b'+' | b'-') => (Some(*sign), &text[1..]),
        _ => (None, text),
    };
    let (base, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', _, ..] => (16, &digits[2..]),
        [b'0', b'o' | b'O', _, ..] => (8, &digits[2..]),
        [b'0', b'b' | b'B', _, ..] => (2, &digits[2..]),
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    if !digits.bytes().all(|b| b.is_ascii_alphanumeric()) {
        return None;
    }
    let value = u64::from_str_radix(digits, base).ok()?;
    match sign {
        Some(b'-') => 0i64.checked_sub_unsigned(value).map(Scalar::Int),
        Some(_) => i64::try_from(value).ok().map(Scalar::Int),
        None => Some(i64::try_from(value).map_or(Scalar::Uint(value), Scalar::Int)),
    }
}

/// Digits with a point or an exponent. A value that overflows a double stays a string: `123e4567` may be a commit hash.
fn float(text: &str) -> Option<Scalar<'static>> {
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (mantissa, exponent) = match rest.find(['e', 'E']) {
        Some(at) => (&rest[..at], Some(&rest[at + 1..])),
        None => (rest, None),
    };
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let mantissa_fits = match mantissa.split_once('.') {
        None => is_digits(mantissa),
        Some(("", fraction)) => is_digits(fraction),
        Some((whole, fraction)) => is_digits(whole) && (fraction.is_empty() || is_digits(fraction)),
    };
    let exponent_fits = exponent.is_none_or(|e| is_digits(e.strip_prefix(['+', '-']).unwrap_or(e)));
    if !mantissa_fits || !exponent_fits {
        return None;
    }
    text.parse::<f64>().ok().filter(|n| n.is_finite()).map(Scalar::Float)
}

/// Whether a text is a date, or a date and a time, as the tag `!!timestamp` wants it.
pub(super) fn is_time(text: &str) -> bool {
    let date = text.split(['T', 't', ' ']).next().unwrap_or_default();
    let parts: Vec<&str> = date.split('-').collect();
    parts.len() == 3
        && parts[0].len() == 4
        && parts.iter().all(|p| !p.is_empty() && p.len() <= 4 && p.bytes().all(|b| b.is_ascii_digit()))
}

/// Whether other readers of YAML 1.1 would take a text for a number in base 60, such as `12:30`.
pub(super) fn is_base_60(text: &str) -> bool {
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut parts = rest.split(':');
    let first = parts.next().unwrap_or_default();
    let rest: Vec<&str> = parts.collect();
    let Some((last, between)) = rest.split_last() else { return false };
    let digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || b == b'_');
    let sixtieth = |text: &str| match text.as_bytes() {
        [one] => one.is_ascii_digit(),
        [ten, one] => (b'0'..=b'5').contains(ten) && one.is_ascii_digit(),
        _ => false,
    };
    let (last, fraction) = last.split_once('.').unwrap_or((last, ""));
    first.starts_with(|c: char| c.is_ascii_digit())
        && digits(first)
        && between.iter().all(|t| sixtieth(t))
        && sixtieth(last)
        && digits(fraction)
}

/// Formats a number like Go's `%g`: shortest representation, exponents of at least two digits. `shortest` is its `{:e}`
/// form.
pub(super) fn as_g(shortest: &str) -> String {
    /// From here on, numbers are written with an exponent.
    const EXPONENT_MAX: i32 = 6;
    let (mantissa, exponent) = shortest.split_once('e').unwrap_or((shortest, "0"));
    let (sign, mantissa) = mantissa.strip_prefix('-').map_or(("", mantissa), |m| ("-", m));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let digits: String = mantissa.chars().filter(|c| *c != '.').collect();
    if !(-4..EXPONENT_MAX).contains(&exponent) {
        let direction = if exponent < 0 { '-' } else { '+' };
        return format!("{sign}{mantissa}e{direction}{:02}", exponent.abs());
    }
    if exponent < 0 {
        return format!("{sign}0.{}{digits}", "0".repeat((-exponent - 1) as usize));
    }
    let whole = exponent as usize + 1;
    match digits.split_at_checked(whole) {
        Some((whole, "")) => format!("{sign}{whole}"),
        Some((whole, fraction)) => format!("{sign}{whole}.{fraction}"),
        None => format!("{sign}{digits}{}", "0".repeat(whole - digits.len())),
    }
}
