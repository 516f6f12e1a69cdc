//! Splits nginx's configuration language into directives, and reads their values.

use std::iter::Peekable;
use std::str::Chars;
use std::time::Duration;

use http::{HeaderName, HeaderValue};

use crate::config::template::{OwnVariables, Template};

const DEPTH_MAX: usize = 4;
const DAY: u64 = 24 * 60 * 60;
/// The units of time, in seconds.
const UNITS: [(&str, u64); 8] = [
    ("", 1),
    ("s", 1),
    ("m", 60),
    ("h", 60 * 60),
    ("d", DAY),
    ("w", 7 * DAY),
    ("M", 30 * DAY),
    ("y", 365 * DAY),
];

pub struct Directive {
    words: Vec<String>,
    pub block: Option<Vec<Directive>>,
}

impl Directive {
    /// The name, and then the arguments.
    pub fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }
}

/// `None` if the text is malformed.
pub fn parse(text: &str) -> Option<Vec<Directive>> {
    block(&mut text.chars().peekable(), 0)
}

fn block(text: &mut Peekable<Chars<'_>>, depth: usize) -> Option<Vec<Directive>> {
    let mut directives = vec![];
    let mut words = vec![];
    loop {
        let Some(sign) = text.next_if(|c| c.is_ascii_whitespace() || "#;{}".contains(*c)) else {
            if text.peek().is_none() {
                return (depth == 0 && words.is_empty()).then_some(directives);
            }
            words.push(word(text)?);
            continue;
        };

        match sign {
            '#' => _ = text.find(|c| *c == '\n'),
            '}' => return (depth > 0 && words.is_empty()).then_some(directives),
            ';' | '{' if words.is_empty() || depth > DEPTH_MAX => return None,
            ';' | '{' => {
                let inner = if sign == '{' { Some(block(text, depth + 1)?) } else { None };
                directives.push(Directive { words: std::mem::take(&mut words), block: inner });
            }
            _ => {}
        }
    }
}

fn word(text: &mut Peekable<Chars<'_>>) -> Option<String> {
    let quote = text.next_if(|c| matches!(c, '"' | '\''));
    let mut word = String::new();
    loop {
        let next = *text.peek()?;
        let is_end = next.is_ascii_whitespace() || next == ';' || next == '{' && !word.ends_with('$');
        if is_end && quote.is_none() {
            return Some(word);
        }

        match text.next()? {
            '\\' => match text.next()? {
                plain @ ('"' | '\'' | '\\') => word.push(plain),
                'n' => word.push('\n'),
                'r' => word.push('\r'),
                't' => word.push('\t'),
                other => word.extend(['\\', other]),
            },
            end if Some(end) == quote => return Some(word),
            other => word.push(other),
        }
    }
}

fn number_and_unit(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Reads a size such as `512`, `8k` or `1G`.
pub fn size(text: &str) -> Option<u64> {
    let (number, unit) = number_and_unit(text);
    let power = ["", "k", "m", "g"].iter().position(|known| unit.eq_ignore_ascii_case(known))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

/// Reads a time such as `60`, `500ms` or `1h`.
pub fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = number_and_unit(text);
    let number = u64::from(number.parse::<u32>().ok()?);
    if unit == "ms" {
        return Some(Duration::from_millis(number));
    }

    let (_, seconds) = UNITS.iter().find(|(known, _)| *known == unit)?;
    Some(Duration::from_secs((number * seconds).min(u32::MAX.into())))
}

/// Splits `Name: value`, in which the colon and the value are optional.
pub fn header_line(line: &str) -> (&str, &str) {
    let (name, value) = line.trim().split_once([':', ' ']).unwrap_or((line.trim(), ""));
    (name, value.trim())
}

/// `None` also for an option, a wildcard or a variable in a name's place.
pub fn header_name(text: &str) -> Option<HeaderName> {
    text.parse().ok().filter(|_| !text.starts_with('-') && !text.contains(['*', '$']))
}

/// A value that is spread over several lines becomes one line.
pub fn header_value(text: &str, own: &OwnVariables) -> Option<Template> {
    let text = text.trim().lines().map(str::trim).collect::<Vec<_>>().join(" ");
    HeaderValue::from_bytes(text.as_bytes()).ok()?;
    Template::parse_with(&text, own).ok()
}
