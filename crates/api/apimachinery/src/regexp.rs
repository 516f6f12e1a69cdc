//! Regular expressions as Go's library reads them: patterns in schemas and expressions are written for it. The crate `regex` does the
//! matching; its syntax differs in places, such as brackets within classes, and so do its errors.

use regex::Regex;

/// The maximum repeat count of one element, including that of enclosing groups.
const REPEATS_MAX: u32 = 1000;
const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space",
    "upper", "word", "xdigit",
];

/// Why a pattern is invalid, in Go's words: `` missing closing ]: `[a` ``.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind}: `{text}`")]
pub struct Error {
    pub kind: ErrorKind,
    /// The offending part of the pattern.
    pub text: String,
}

/// What is wrong with a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ErrorKind {
    #[error("expression too large")]
    TooLarge,
    #[error("missing closing )")]
    MissingParen,
    #[error("unexpected )")]
    UnexpectedParen,
    #[error("missing closing ]")]
    MissingBracket,
    #[error("invalid repeat count")]
    RepeatCount,
    #[error("invalid nested repetition operator")]
    NestedRepeat,
    #[error("missing argument to repetition operator")]
    MissingRepeatArgument,
    #[error("invalid named capture")]
    NamedCapture,
    #[error("invalid or unsupported Perl syntax")]
    PerlSyntax,
    #[error("invalid escape sequence")]
    Escape,
    #[error("invalid character class range")]
    ClassRange,
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
}

pub fn compile(pattern: &str) -> Result<Regex, Error> {
    Regex::new(&translate(pattern)?).map_err(|_| error(ErrorKind::TooLarge, pattern))
}

/// Validates a pattern, with Go's error messages.
pub fn check(pattern: &str) -> Result<(), Error> {
    translate(pattern).map(|_| ())
}

fn error(kind: ErrorKind, text: &str) -> Error {
    Error { kind, text: text.to_owned() }
}

/// The part of `text` before its end `rest`.
fn before<'a>(text: &'a str, rest: &str) -> &'a str {
    &text[..text.len() - rest.len()]
}

/// The pattern in the syntax of the crate `regex`.
fn translate(pattern: &str) -> Result<String, Error> {
    let mut reader = Reader {
        pattern,
        rest: pattern,
        out: String::with_capacity(pattern.len() + 8),
        groups: Vec::new(),
        element: None,
        most: 1,
        repeated: None,
    };
    while let Some(c) = reader.rest.chars().next() {
        let repeated = reader.next(c)?;
        reader.repeated = repeated;
    }
    if reader.groups.is_empty() { Ok(reader.out) } else { Err(error(ErrorKind::MissingParen, pattern)) }
}

struct Reader<'a> {
    pattern: &'a str,
    rest: &'a str,
    out: String,
    /// Of each open group: the repetitions of what is in it so far.
    groups: Vec<u32>,
    /// The repetitions within the element that was just read, which may be repeated.
    element: Option<u32>,
    /// The most repetitions in the innermost open group.
    most: u32,
    /// Where the text begins that repeated the last element.
    repeated: Option<&'a str>,
}

impl<'a> Reader<'a> {
    /// Reads what begins with `c`. Returns the text from there where that is a repetition.
    fn next(&mut self, c: char) -> Result<Option<&'a str>, Error> {
        let start = self.rest;
        match c {
            '(' if start.starts_with("(?") => self.flags()?,
            '(' => {
                self.open("(");
                self.rest = &start[1..];
            }
            ')' => {
                let outer =
                    self.groups.pop().ok_or_else(|| error(ErrorKind::UnexpectedParen, self.pattern))?;
                let inner = std::mem::replace(&mut self.most, outer);
                self.element(")", inner);
                self.rest = &start[1..];
            }
            '|' => {
                self.out.push('|');
                self.element = None;
                self.rest = &start[1..];
            }
            '^' | '$' | '.' => {
                self.element(&start[..1], 1);
                self.rest = &start[1..];
            }
            '[' => self.class()?,
            '*' | '+' | '?' => {
                self.repeat(None, start, &start[1..])?;
                return Ok(Some(start));
            }
            '{' => match repetitions(start) {
                Some((least, most, rest)) => {
                    let valid =
                        least <= REPEATS_MAX && most.is_none_or(|m| (least..=REPEATS_MAX).contains(&m));
                    if !valid {
                        return Err(error(ErrorKind::RepeatCount, before(start, rest)));
                    }
                    self.repeat(Some(most.unwrap_or(least)), start, rest)?;
                    return Ok(Some(start));
                }
                None => {
                    self.literal('{');
                    self.rest = &start[1..];
                }
            },
            '\\' => self.escape()?,
            c => {
                self.literal(c);
                self.rest = &start[c.len_utf8()..];
            }
        }
        Ok(None)
    }

    fn open(&mut self, text: &str) {
        self.out.push_str(text);
        self.groups.push(std::mem::replace(&mut self.most, 1));
        self.element = None;
    }

    fn element(&mut self, text: &str, repeats: u32) {
        self.out.push_str(text);
        self.most = self.most.max(repeats);
        self.element = Some(repeats);
    }

    fn literal(&mut self, c: char) {
        self.element(&regex::escape(c.encode_utf8(&mut [0; 4])), 1);
    }

    /// `times` is the number in braces.
    fn repeat(&mut self, times: Option<u32>, start: &'a str, rest: &'a str) -> Result<(), Error> {
        let rest = rest.strip_prefix('?').unwrap_or(rest);
        if let Some(last) = self.repeated {
            return Err(error(ErrorKind::NestedRepeat, before(last, rest)));
        }
        let text = before(start, rest);
        let within = self.element.ok_or_else(|| error(ErrorKind::MissingRepeatArgument, text))?;
        let repeats = within.saturating_mul(times.unwrap_or(1).max(1));
        if repeats > REPEATS_MAX {
            return Err(error(ErrorKind::RepeatCount, text));
        }
        self.element(text, repeats);
        self.rest = rest;
        Ok(())
    }

    /// `(?i)`, `(?i:`, `(?P<name>`.
    fn flags(&mut self) -> Result<(), Error> {
        let start = self.rest;
        let name = start.strip_prefix("(?P<").or_else(|| start.strip_prefix("(?<"));
        if let Some(name) = name {
            let Some((name, rest)) = name.split_once('>') else {
                return Err(error(ErrorKind::NamedCapture, start));
            };
            if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return Err(error(ErrorKind::NamedCapture, before(start, rest)));
            }
            // Captures are never used.
            self.open("(");
            self.rest = rest;
            return Ok(());
        }
        let (mut on, mut off) = (String::new(), None::<String>);
        let mut chars = start[2..].chars();
        loop {
            let c = chars.next();
            match c {
                Some(flag @ ('i' | 'm' | 's' | 'U')) => {
                    on.retain(|c| c != flag);
                    let flags = off.as_mut().unwrap_or(&mut on);
                    if !flags.contains(flag) {
                        flags.push(flag);
                    }
                }
                Some('-') if off.is_none() => off = Some(String::new()),
                Some(end @ (':' | ')')) if off.as_ref().is_none_or(|off| !off.is_empty()) => {
                    let off = off.map(|off| format!("-{off}")).unwrap_or_default();
                    let set = format!("(?{on}{off}{end}");
                    match end {
                        ':' => self.open(&set),
                        _ if set == "(?)" => {}
                        _ => self.out.push_str(&set),
                    }
                    self.rest = chars.as_str();
                    return Ok(());
                }
                _ => {
                    return Err(error(ErrorKind::PerlSyntax, before(start, chars.as_str())));
                }
            }
        }
    }

    /// An escape outside classes.
    fn escape(&mut self) -> Result<(), Error> {
        let start = self.rest;
        let known = match start.as_bytes().get(1) {
            Some(b'A') => Some("\\A"),
            Some(b'z') => Some("\\z"),
            // Words are of ASCII letters.
            Some(b'b') => Some("(?-u:\\b)"),
            Some(b'B') => Some("(?-u:\\B)"),
            Some(b'C') => return Err(error(ErrorKind::Escape, &start[..2])),
            Some(b'Q') => {
                let (literal, rest) = start[2..].split_once("\\E").unwrap_or((&start[2..], ""));
                literal.chars().for_each(|c| self.literal(c));
                self.rest = rest;
                return Ok(());
            }
            _ => None,
        };
        if let Some(known) = known {
            self.element(known, 1);
            self.rest = &start[2..];
        } else if let Some((class, rest)) = named_class(start)? {
            self.element(&format!("[{class}]"), 1);
            self.rest = rest;
        } else {
            let (c, rest) = escaped(start)?;
            self.literal(c);
            self.rest = rest;
        }
        Ok(())
    }

    /// `[…]`
    fn class(&mut self) -> Result<(), Error> {
        let start = self.rest;
        let mut rest = &start[1..];
        let mut class = "[".to_owned();
        if let Some(after) = rest.strip_prefix('^') {
            class.push('^');
            rest = after;
        }
        let mut first = true;
        while first || !rest.starts_with(']') {
            first = false;
            if rest.starts_with("[:")
                && let Some(end) = rest[2..].find(":]")
            {
                let (name, after) = rest.split_at(end + 4);
                if !POSIX_CLASSES.contains(&name[2..end + 2].trim_start_matches('^')) {
                    return Err(error(ErrorKind::ClassRange, name));
                }
                class.push_str(name);
                rest = after;
                continue;
            }
            if let Some((inner, after)) = named_class(rest)? {
                class.push_str(&inner);
                rest = after;
                continue;
            }
            let range = rest;
            let (low, after) = class_char(rest, start)?;
            push_class_char(&mut class, low);
            rest = after;
            if let Some(after) =
                rest.strip_prefix('-').filter(|after| !after.is_empty() && !after.starts_with(']'))
            {
                let (high, after) = class_char(after, start)?;
                if high < low {
                    return Err(error(ErrorKind::ClassRange, before(range, after)));
                }
                class.push('-');
                push_class_char(&mut class, high);
                rest = after;
            }
        }
        class.push(']');
        self.element(&class, 1);
        self.rest = &rest[1..];
        Ok(())
    }
}

fn push_class_char(class: &mut String, c: char) {
    if c.is_ascii_punctuation() {
        class.push('\\');
    }
    // `\<` and `\>` mean something else.
    match c {
        '<' | '>' => class.push_str(&format!("x{:02x}", c as u32)),
        c => class.push(c),
    }
}

fn class_char<'a>(text: &'a str, class: &str) -> Result<(char, &'a str), Error> {
    match text.chars().next() {
        None => Err(error(ErrorKind::MissingBracket, class)),
        Some('\\') => escaped(text),
        Some(c) => Ok((c, &text[c.len_utf8()..])),
    }
}

/// Translates a leading `\d`, `\pL` or `\p{Greek}` into its equivalent inside brackets.
fn named_class(text: &str) -> Result<Option<(String, &str)>, Error> {
    let of_perl = match text.get(..2) {
        Some("\\d") => "0-9",
        Some("\\D") => "[^0-9]",
        Some("\\s") => "\\t\\n\\x0c\\r\\x20",
        Some("\\S") => "[^\\t\\n\\x0c\\r\\x20]",
        Some("\\w") => "0-9A-Za-z_",
        Some("\\W") => "[^0-9A-Za-z_]",
        Some("\\p" | "\\P") => {
            let name = &text[2..];
            let length = match name.chars().next() {
                Some('{') => name.find('}').ok_or_else(|| error(ErrorKind::ClassRange, text))? + 1,
                first => first.map_or(0, char::len_utf8),
            };
            let (name, rest) = name.split_at(length);
            let bare = name.trim_start_matches('{').trim_end_matches('}');
            let (negated, bare) = match bare.strip_prefix('^') {
                Some(bare) => (true, bare),
                None => (false, bare),
            };
            let class = if negated == text.starts_with("\\P") { "\\p" } else { "\\P" };
            let class = format!("{class}{{{bare}}}");
            if bare.contains(['=', ':', '!']) || Regex::new(&class).is_err() {
                return Err(error(ErrorKind::ClassRange, before(text, rest)));
            }
            return Ok(Some((class, rest)));
        }
        _ => return Ok(None),
    };
    Ok(Some((of_perl.to_owned(), &text[2..])))
}

/// The character that an escape at the start of a text stands for.
fn escaped(text: &str) -> Result<(char, &str), Error> {
    let mut chars = text[1..].chars();
    let Some(first) = chars.next() else {
        return Err(error(ErrorKind::TrailingBackslash, ""));
    };
    let rest = chars.as_str();
    let octal = |text: &str| text.bytes().take(2).take_while(|b| (b'0'..=b'7').contains(b)).count();
    let found = match first {
        'a' => Some(('\x07', rest)),
        'f' => Some(('\x0c', rest)),
        'n' => Some(('\n', rest)),
        'r' => Some(('\r', rest)),
        't' => Some(('\t', rest)),
        'v' => Some(('\x0b', rest)),
        '0'..='7' if first == '0' || octal(rest) > 0 => {
            let length = octal(rest);
            let value = u32::from_str_radix(&text[1..2 + length], 8).ok().and_then(char::from_u32);
            value.map(|c| (c, &rest[length..]))
        }
        'x' => {
            let (digits, after) = match rest.strip_prefix('{') {
                Some(inner) => inner.split_once('}').unwrap_or(("", rest)),
                None => rest.split_at_checked(2).unwrap_or(("", rest)),
            };
            let digits = Some(digits).filter(|d| d.bytes().all(|b| b.is_ascii_hexdigit()));
            let value = digits.and_then(|d| u32::from_str_radix(d, 16).ok()).and_then(char::from_u32);
            // Go's error quotes the escape up to the offending character.
            let Some(value) = value else {
                let length = match rest.strip_prefix('{') {
                    Some(inner) => inner.bytes().take_while(u8::is_ascii_hexdigit).count() + 2,
                    None => 2,
                };
                let end = rest.chars().take(length).map(char::len_utf8).sum::<usize>();
                return Err(error(ErrorKind::Escape, &text[..2 + end]));
            };
            Some((value, after))
        }
        c if c.is_ascii() && !c.is_ascii_alphanumeric() => Some((c, rest)),
        _ => None,
    };
    found.ok_or_else(|| error(ErrorKind::Escape, before(text, rest)))
}

/// Parses a leading `{2}`, `{2,}` or `{2,5}` into minimum, maximum and remaining text. Other braces are literals.
fn repetitions(text: &str) -> Option<(u32, Option<u32>, &str)> {
    let (inner, rest) = text[1..].split_once('}')?;
    let number = |text: &str| {
        let plain = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let plain = plain && (text.len() == 1 || !text.starts_with('0'));
        plain.then(|| text.parse().unwrap_or(u32::MAX))
    };
    Some(match inner.split_once(',') {
        None => (number(inner)?, Some(number(inner)?), rest),
        Some((least, "")) => (number(least)?, None, rest),
        Some((least, most)) => (number(least)?, Some(number(most)?), rest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, matching, other) in [
            ("^[^[]+$", "ab]", "a[b"),
            ("^[a&&b]+$", "&", "c"),
            ("^[[:alpha:]_-]+$", "a-b_", "1"),
            ("^[]a]$", "]", "b"),
            (r"^\d+$", "12", "१"),
            (r"^\w\s\S$", "a b", "ä b"),
            (r"^[\w.-]+$", "a.b-c", "a b"),
            (r"^[^\W\d]+$", "ab", "a1"),
            (r"\bab\B", "abc", "ab"),
            (r"^\p{L}\pN\P{Greek}$", "ä1a", "ä1α"),
            (r"^\p{^L}$", "1", "a"),
            (r"^\Qa.b\E.$", "a.bc", "axbc"),
            (r"^a{,2}$", "a{,2}", "aa"),
            ("^a{2,}?$", "aaa", "a"),
            ("(?i:A)(?-i:b)", "ab", "aB"),
            ("(?P<1>a)(?<b>b)", "ab", "ba"),
            (r"^\x41\x{42}\103\_\/\-$", "ABC_/-", "ABC"),
            ("^[<-@]$", "=", "A"),
            ("a|", "", "\0none"),
            ("^(?s).$", "\n", "ab"),
        ] {
            let compiled = compile(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
            assert!(compiled.is_match(matching), "{pattern} {matching:?}");
            assert!(other == "\0none" || !compiled.is_match(other), "{pattern} {other:?}");
        }
    }

    #[test]
    fn errors_are_those_of_go() {
        for (pattern, want) in [
            ("[", "missing closing ]: `[`"),
            ("a[b", "missing closing ]: `[b`"),
            ("(a", "missing closing ): `(a`"),
            ("a)", "unexpected ): `a)`"),
            ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
            ("a(?!b)", "invalid or unsupported Perl syntax: `(?!`"),
            ("(?i-)", "invalid or unsupported Perl syntax: `(?i-)`"),
            ("(?P<a", "invalid named capture: `(?P<a`"),
            ("(?P<a b>c)", "invalid named capture: `(?P<a b>`"),
            (r"\Z", r"invalid escape sequence: `\Z`"),
            (r"(a)\1", r"invalid escape sequence: `\1`"),
            (r"\xghi", r"invalid escape sequence: `\xgh`"),
            (r"\x{4g}", r"invalid escape sequence: `\x{4g`"),
            ("\\", "trailing backslash at end of expression: ``"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{3,2}", "invalid repeat count: `{3,2}`"),
            ("(a{100}){11}", "invalid repeat count: `{11}`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a*+?", "invalid nested repetition operator: `*+?`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("(|+?a)", "missing argument to repetition operator: `+?`"),
            ("[b-a]", "invalid character class range: `b-a`"),
            ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
            (r"\p{Foo}", r"invalid character class range: `\p{Foo}`"),
        ] {
            assert_eq!(check(pattern).unwrap_err().to_string(), want, "{pattern}");
        }
    }
}
