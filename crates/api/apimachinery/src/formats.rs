//! Validation of string `format`s in CRD schemas. Unknown formats accept any value.

use std::net::{IpAddr, Ipv6Addr};

use crate::url::Url;

/// Whether the text is of the format, whose name may be spelled with and without dashes.
pub fn fits(format: &str, text: &str) -> bool {
    let name: String = format.chars().filter(|c| *c != '-').collect();
    match name.as_str() {
        "bsonobjectid" => text.len() == 24 && text.bytes().all(|b| b.is_ascii_hexdigit()),
        "uri" => Url::parse(text).is_ok(),
        "email" => is_email(text),
        "hostname" => is_hostname(text),
        "ipv4" => is_ipv4(text),
        "ipv6" => text.contains(':') && text.parse::<IpAddr>().is_ok(),
        "cidr" => is_cidr(text),
        "mac" => is_mac(text),
        "uuid" => is_uuid(text, None),
        "uuid3" => is_uuid(text, Some('3')),
        "uuid4" => is_uuid(text, Some('4')),
        "uuid5" => is_uuid(text, Some('5')),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "creditcard" => is_credit_card(text),
        "ssn" => is_social_security_number(text),
        "hexcolor" => {
            let digits = text.strip_prefix('#').unwrap_or(text);
            matches!(digits.len(), 3 | 6) && digits.bytes().all(|b| b.is_ascii_hexdigit())
        }
        "rgbcolor" => is_rgb(text),
        "byte" => is_base64(text),
        "date" => is_date(text),
        "datetime" => is_date_time(text),
        "duration" => is_duration(text),
        "k8sshortname" => crate::validation::is_dns1123_label(text),
        "k8slongname" => crate::validation::is_dns1123_subdomain(text),
        _ => true,
    }
}

fn digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

/// Leading zeros are decimal, as they were before Go 1.17.
fn is_ipv4(text: &str) -> bool {
    if text.contains(':') {
        return text.contains('.') && text.parse::<Ipv6Addr>().is_ok();
    }
    let part = |p: &str| digits(p) && p.parse::<u8>().is_ok();
    text.split('.').count() == 4 && text.split('.').all(part)
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let max = match address {
        v4 if is_ipv4(v4) && !v4.contains(':') => 32,
        v6 if v6.parse::<Ipv6Addr>().is_ok() => 128,
        _ => return false,
    };
    digits(length) && length.parse::<u32>().is_ok_and(|n| n <= max)
}

/// Of 6, 8 or 20 bytes, in pairs of digits with colons or dashes, or in fours with dots.
fn is_mac(text: &str) -> bool {
    let (separator, width) = match text.as_bytes().get(2) {
        Some(b':') => (':', 2),
        Some(b'-') => ('-', 2),
        _ => ('.', 4),
    };
    let groups: Vec<&str> = text.split(separator).collect();
    let group = |g: &&str| g.len() == width && g.bytes().all(|b| b.is_ascii_hexdigit());
    matches!(groups.len() * width / 2, 6 | 8 | 20) && groups.iter().all(group)
}

/// Dashes are optional. If a version other than 3 is required, the fourth group must also have the variant bits.
fn is_uuid(text: &str, version: Option<char>) -> bool {
    let (mut plain, mut rest) = (String::with_capacity(32), text);
    for width in [8, 4, 4, 4, 12] {
        let Some(group) = rest.get(..width).filter(|g| g.bytes().all(|b| b.is_ascii_hexdigit())) else {
            return false;
        };
        plain.push_str(group);
        rest = &rest[width..];
        if plain.len() < 32 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
    }
    let at = |i: usize| plain.as_bytes()[i].to_ascii_lowercase() as char;
    let variant = || matches!(at(16), '8' | '9' | 'a' | 'b');
    rest.is_empty() && version.is_none_or(|v| at(12) == v && (v == '3' || variant()))
}

fn without(text: &str, dropped: impl Fn(char) -> bool) -> String {
    text.chars().filter(|c| !dropped(*c)).collect()
}

fn isbn_digits(text: &str) -> String {
    without(text, |c| c == '-' || c.is_ascii_whitespace())
}

fn is_isbn10(text: &str) -> bool {
    let text = isbn_digits(text);
    let Some((first, last)) = text.split_at_checked(9).filter(|(first, _)| digits(first)) else {
        return false;
    };
    let check = match last {
        "X" => 10,
        d if d.len() == 1 && digits(d) => u32::from(d.as_bytes()[0] - b'0'),
        _ => return false,
    };
    let sum: u32 = first.bytes().zip(1..).map(|(b, weight)| weight * u32::from(b - b'0')).sum();
    (sum + 10 * check).is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let text = isbn_digits(text);
    let sum: u32 =
        text.bytes().zip([1, 3].iter().cycle()).map(|(b, weight)| weight * u32::from(b & 15)).sum();
    text.len() == 13 && digits(&text) && sum.is_multiple_of(10)
}

fn is_credit_card(text: &str) -> bool {
    let number = without(text, |c| !c.is_ascii_digit());
    let begins = |range: std::ops::RangeInclusive<u32>, width: usize| {
        number.get(..width).and_then(|p| p.parse().ok()).is_some_and(|p| range.contains(&p))
    };
    let issued = match number.len() {
        13 => begins(4..=4, 1),
        14 => begins(300..=305, 3) || begins(36..=36, 2) || begins(38..=38, 2),
        15 => begins(34..=34, 2) || begins(37..=37, 2) || begins(2131..=2131, 4) || begins(1800..=1800, 4),
        16 => {
            begins(4..=4, 1)
                || begins(51..=55, 2)
                || begins(6011..=6011, 4)
                || begins(65..=65, 2)
                || begins(35..=35, 2)
        }
        _ => false,
    };
    let weighted = number.bytes().rev().enumerate().map(|(i, b)| match (i % 2, u32::from(b - b'0')) {
        (0, digit) => digit,
        (_, digit) => digit * 2 / 10 + digit * 2 % 10,
    });
    issued && weighted.sum::<u32>().is_multiple_of(10)
}

fn is_social_security_number(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.len() == 11
        && bytes.iter().enumerate().all(|(i, b)| match i {
            3 | 6 => matches!(b, b' ' | b'-'),
            _ => b.is_ascii_digit(),
        })
}

fn is_rgb(text: &str) -> bool {
    let Some(inner) = text.strip_prefix("rgb(").and_then(|t| t.strip_suffix(')')) else { return false };
    let part = |p: &str| {
        let p = p.trim_ascii();
        digits(p) && (p.len() == 1 || !p.starts_with('0')) && p.parse::<u8>().is_ok()
    };
    inner.split(',').count() == 3 && inner.split(',').all(part)
}

fn is_base64(text: &str) -> bool {
    let plain = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    let alphabet = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/');
    !plain.is_empty() && text.len().is_multiple_of(4) && plain.bytes().all(alphabet)
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()
}

/// Seconds and time zone are required; any character may precede the fraction.
fn is_date_time(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let Some((date, time)) = text.split_once('t') else { return false };
    let two = |from: usize, max: u8| {
        time.get(from..from + 2).is_some_and(|d| digits(d) && d.parse::<u8>().is_ok_and(|n| n <= max))
    };
    let separated = time.get(2..3) == Some(":") && time.get(5..6) == Some(":");
    if !is_date(date) || !separated || !two(0, 23) || !two(3, 59) || !two(6, 59) {
        return false;
    }
    let zone = |rest: &str| {
        let offset = rest.strip_prefix(['+', '-']).and_then(|o| o.split_once(':'));
        rest == "z" || offset.is_some_and(|(h, m)| h.len() == 2 && m.len() == 2 && digits(h) && digits(m))
    };
    let rest = &time[8..];
    let mut after = rest.chars();
    after.next();
    let fraction = after.as_str();
    let end = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
    zone(rest) || end.len() < fraction.len() && zone(end)
}

/// A Go duration, or any string with a number and a common unit name.
fn is_duration(text: &str) -> bool {
    const SHORT: [&str; 11] = ["ns", "us", "µs", "ms", "s", "m", "h", "hr", "d", "w", "wk"];
    const LONG: [&str; 8] = ["nano", "micro", "milli", "sec", "min", "hour", "day", "week"];
    if crate::duration::parse_nanos(text).is_some() {
        return true;
    }
    let (mut rest, mut found) = (text, false);
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let number = &rest[start..];
        let end = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
        rest = number[end..].trim_start_matches(|c: char| c.is_ascii_whitespace());
        let letters = rest.find(|c: char| !c.is_ascii_alphabetic() && c != 'µ').unwrap_or(rest.len());
        if letters == 0 {
            continue;
        }
        if number[..end].parse::<i64>().is_err() {
            return false;
        }
        let unit = rest[..letters].to_lowercase();
        found |= SHORT.contains(&unit.as_str()) || LONG.iter().any(|u| unit.starts_with(u));
        rest = &rest[letters..];
    }
    found
}

/// One label with at most a dash behind its first character, or labels that end in a name of two letters and more.
fn is_hostname(text: &str) -> bool {
    let symbol = |c: char| match c.is_ascii() {
        true => "$+<=>^`|~".contains(c),
        false => !c.is_alphanumeric() && !c.is_whitespace() && !c.is_control(),
    };
    let plain = |c: char| c.is_alphanumeric() || symbol(c);
    let Some((labels, top)) = text.rsplit_once('.') else {
        let mut characters = text.chars();
        let first = characters.next().is_some_and(plain);
        let rest = characters.as_str();
        return first && text.len() <= 63 && rest.strip_prefix('-').unwrap_or(rest).chars().all(plain);
    };
    let label = |l: &str| {
        let ends = l.chars().next().is_some_and(plain) && l.chars().next_back().is_some_and(plain);
        ends && l.len() <= 63 && l.chars().all(|c| c == '-' || plain(c))
    };
    let named = top.chars().count() >= 2 && top.len() <= 63 && top.chars().all(char::is_alphabetic);
    text.len() <= 255 && named && labels.split('.').all(label)
}

/// An address of RFC 5322, with or without a name before it.
fn is_email(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t']);
    let comment = |rest: &str| {
        let rest = rest.trim_start_matches([' ', '\t']);
        rest.is_empty() || rest.starts_with('(') && rest.ends_with(')')
    };
    if let Some(rest) = address(text) {
        return comment(rest);
    }
    let Some((name, rest)) = text.split_once('<') else { return false };
    let named = name.is_empty() || is_phrase(name.trim_end_matches([' ', '\t']));
    named && address(rest).and_then(|rest| rest.strip_prefix('>')).is_some_and(comment)
}

fn is_atom(c: char) -> bool {
    c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~".contains(c) || !c.is_ascii()
}

/// Skips a quoted string and returns the rest.
fn quoted(text: &str) -> Option<&str> {
    let inner = text.strip_prefix('"')?;
    let mut escaped = false;
    let end = inner.char_indices().find(|(_, c)| {
        let ends = *c == '"' && !escaped;
        escaped = *c == '\\' && !escaped;
        ends
    })?;
    Some(&inner[end.0 + 1..])
}

/// Skips dot-separated names and returns the rest.
fn dotted(text: &str) -> Option<&str> {
    let end = text.find(|c| c != '.' && !is_atom(c)).unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    name.split('.').all(|part| !part.is_empty()).then_some(rest)
}

/// Skips `local@domain` and returns the rest.
fn address(text: &str) -> Option<&str> {
    let local = quoted(text).or_else(|| dotted(text))?;
    let domain = local.strip_prefix('@')?;
    match domain.strip_prefix('[') {
        Some(literal) => {
            let (address, rest) = literal.split_once(']')?;
            address.trim_start_matches("IPv6:").parse::<IpAddr>().ok().map(|_| rest)
        }
        None => dotted(domain),
    }
}

fn is_phrase(text: &str) -> bool {
    let mut rest = text.trim_start_matches([' ', '\t']);
    while !rest.is_empty() {
        let end = rest.find(|c| c != '.' && !is_atom(c)).unwrap_or(rest.len());
        let Some(after) = quoted(rest).or_else(|| (end > 0).then(|| &rest[end..])) else { return false };
        rest = after.trim_start_matches([' ', '\t']);
    }
    !text.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `formats.tsv` holds upstream v1.36's results: format, whether the string is valid, the string as JSON.
    #[test]
    fn format_validation_matches_upstream() {
        let mut different = Vec::new();
        for line in include_str!("formats.tsv").lines() {
            let columns: Vec<&str> = line.splitn(3, '\t').collect();
            let text: String = serde_json::from_str(columns[2]).unwrap();
            if fits(columns[0], &text) != (columns[1] == "yes") {
                different.push(line);
            }
        }
        assert!(different.is_empty(), "{}", different.join("\n"));
    }
}
