//! Tells the log lines that show work from those that a broken program prints just as well: records of requests,
//! complaints, and the same line with another time. Pure.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// The most lines that are remembered for one workload. After that, the memory begins anew.
const REMEMBERED_MAX: usize = 100_000;
/// Parts of the lines that record a request or a probe.
const REQUESTS: [&str; 9] =
    ["get /", "head /", "post /", "\"get\"", "=get", "http/1.", "url:/", "kube-probe", "isopod-check"];
/// Parts of the lines that a program repeats, with a counter, while it gets nowhere.
const COMPLAINTS: [&str; 18] = [
    "alive",
    "attempt",
    "cannot",
    "can't",
    "could not",
    "error",
    "exception",
    "fail",
    "fatal",
    "health",
    "heartbeat",
    "refused",
    "request",
    "retry",
    "timeout",
    "unable",
    "waiting",
    "warn",
];

/// How clearly a log line shows work, from the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum News {
    /// The line repeats an earlier one with other numbers, as `moved row 1200` does.
    OtherNumbers,
    /// No earlier line had the same words.
    OtherWords,
    /// The line states a new share of a whole, as `42% done` and `step 7 of 50` do.
    Progress,
}

/// The lines that a workload has logged, as hashes.
#[derive(Default)]
pub(super) struct SeenLines {
    hasher: RandomState,
    wordings: HashSet<u64>,
    lines: HashSet<u64>,
}

impl SeenLines {
    /// Remembers the lines of `log`, and returns the clearest sign of work among those that are new.
    pub fn add(&mut self, log: &str) -> Option<News> {
        if self.lines.len() > REMEMBERED_MAX {
            *self = SeenLines::default();
        }
        log.split(['\n', '\r']).filter_map(|line| self.add_line(&line.to_lowercase())).max()
    }

    fn add_line(&mut self, line: &str) -> Option<News> {
        if REQUESTS.iter().any(|part| line.contains(part)) {
            return None;
        }

        // This keeps an IPv6 address and its port in one token.
        let line = line.replace("]:", ":");
        let tokens = line.split(|letter: char| !letter.is_alphanumeric() && !".:/%-".contains(letter));
        let tokens: Vec<&str> = tokens
            .map(|token| token.trim_matches(['.', ':', '-']))
            .filter(|token| !token.is_empty())
            .collect();
        let stable = without_stamps(&tokens);
        let words: Vec<&&str> = stable.iter().filter(|token| !has_digit(token)).collect();

        let has_new_words = self.wordings.insert(self.hasher.hash_one(&words));
        if stable.is_empty() || !self.lines.insert(self.hasher.hash_one(&stable)) {
            return None;
        }

        let is_retry = ["attempt", "retry", "tries"].iter().any(|part| line.contains(part));
        if states_share(&stable) && !is_retry {
            Some(News::Progress)
        } else if COMPLAINTS.iter().any(|part| line.contains(part)) {
            None
        } else if has_new_words {
            Some(News::OtherWords)
        } else {
            Some(News::OtherNumbers)
        }
    }
}

fn has_digit(token: &str) -> bool {
    token.contains(|letter: char| letter.is_ascii_digit())
}

fn is_number(token: &str) -> bool {
    token.parse::<u32>().is_ok()
}

/// Returns the tokens that do not differ by themselves between two copies of a line.
fn without_stamps<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut stable = Vec::new();
    let mut previous = "";
    for token in tokens {
        // Some programs put a comma between a time and its milliseconds.
        let is_fraction = previous.matches(':').count() == 2 && token.len() == 3 && is_number(token);
        if !is_stamp(token) && !is_fraction && previous != "pid" {
            stable.push(*token);
        }
        previous = token;
    }
    stable
}

/// Whether the token is a time, a duration, an address or a random ID.
fn is_stamp(token: &str) -> bool {
    let digits = token.chars().filter(char::is_ascii_digit).count();
    let is_id = token.len() >= 8 && token.chars().all(|letter| letter.is_ascii_hexdigit() || letter == '-');
    let unit = token.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let is_measure = ["s", "ms", "us", "µs", "ns"].contains(&unit) || unit.is_empty() && token.contains('.');

    digits > 0 && (token.contains(':') || digits >= 10 || is_id && !is_number(token) || is_measure)
}

/// Whether the tokens have a share such as `42%`, `7/50` or `7 of 50`.
fn states_share(tokens: &[&str]) -> bool {
    let is_share = |token: &&str| {
        token.strip_suffix('%').is_some_and(|number| number.parse::<f32>().is_ok())
            || token.split_once('/').is_some_and(|(part, whole)| is_number(part) && is_number(whole))
    };
    tokens.iter().any(is_share)
        || tokens.array_windows().any(|[part, of, whole]| is_number(part) && *of == "of" && is_number(whole))
}

#[cfg(test)]
mod tests {
    use super::News::*;
    use super::*;

    #[test]
    fn a_line_shows_work_only_if_more_than_its_stamps_is_new() {
        for (first, second, expected) in [
            ("migrating: 40% done", "migrating: 42% done", Some(Progress)),
            ("step 6 of 50, 0 errors", "step 7 of 50, 0 errors", Some(Progress)),
            ("10:00:01 table 3/9", "10:00:02 table 4/9", Some(Progress)),
            ("Applying add_users", "Applying add_posts", Some(OtherWords)),
            ("moved row 1100", "moved row 1200", Some(OtherNumbers)),
            ("migrating: 42% done", "migrating: 42% done", None),
            ("Sat Jan  9 10:00:01 UTC 2027 idle", "Sat Jan  9 10:00:02 UTC 2027 idle", None),
            ("2027-01-09 10:00:01,123 no table", "2027-01-09 10:00:02,456 no table", None),
            (r#"{"ts":1799488801.5,"msg":"no table"}"#, r#"{"ts":1799488802.7,"msg":"no table"}"#, None),
            ("[3f1c9a20be] no table (12ms)", "[77ab01c3de] no table (9ms)", None),
            ("no database, attempt 16/999", "no database, attempt 17/999", None),
            ("ERROR 41: no such column", "ERROR 42: no such table", None),
            (r#""GET /a HTTP/1.1" 500 12"#, r#""GET /b HTTP/1.1" 500 14"#, None),
            ("[::ffff:10.0.0.1]:4001: response:500", "[::ffff:10.0.0.1]:4002: response:500", None),
        ] {
            let mut seen = SeenLines::default();
            seen.add(first);
            assert_eq!(seen.add(second), expected, "{second}");
        }
    }
}
