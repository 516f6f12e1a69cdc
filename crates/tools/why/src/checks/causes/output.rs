//! What a container has written, and which of its errors belong to its failure.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::chain::{Chain, PATIENCE, QUOTED};
use crate::checks::pod;
use crate::facts::{Flow, Reply, Request, pod_name};
use crate::json::Read;
use crate::words::{has_word, says};

/// Lines at the end of a log that an answer quotes.
const QUOTED_MAX: usize = 5;
/// A program often logs an error, and then what follows from it. It has survived any earlier ones.
const COMPLAINTS_MAX: usize = 2;
/// How long an error counts if the program runs on and logs other lines.
const RECENT: SignedDuration = SignedDuration::from_mins(1);

pub const MISSING: &[&str] =
    &["no such file", "not found", "enoent", "cannot find", "not exist", "nonexistent"];
pub const DENIED: &[&str] =
    &["permission denied", "eacces", "not permitted", "not writable", "not writeable"];
pub const NO_NAME: &[&str] = &[
    "bad address",
    "no such host",
    "not known",
    "not resolve",
    "not be resolved",
    "to resolve",
    "eai_again",
    "name resolution",
    "enotfound",
    "nxdomain",
    "unknownhost",
    "unknown host",
    "unknown server host",
    "unknown mysql server host",
    "host not found",
    "translate host",
];
pub const NO_CONNECTION: &[&str] = &[
    "refused",
    "timed out",
    "i/o timeout",
    "etimedout",
    "unreachable",
    "no route",
    "can't connect",
    "cannot connect",
    "not connect",
    "to connect",
    "not reach",
    "can't reach",
];
const TROUBLE: &[&str] = &[
    "error",
    "fail",
    "panic",
    "[emerg]",
    "exception",
    "invalid",
    "cannot",
    "can't",
    "unable",
    "could not",
    "denied",
    "not set",
    "required",
    "must ",
    "read-only file",
    "a directory",
    "no space left",
    "in use",
    "forbidden",
];
/// With this word, a program says that this error is the one that stops it.
const FATAL: &[&str] = &["fatal"];
const HARMLESS: &[&str] = &[
    "warn",
    "info:",
    "[info",
    "level=info",
    "debug",
    "optional",
    "ignor",
    "skipping",
    "falling back",
    "using default",
    "continuing",
    "as expected",
    "harmless",
    "favicon",
];

#[derive(Default)]
pub struct Output {
    lines: Vec<String>,
    is_forbidden: bool,
    /// The errors that belong to the failure, the newest first.
    pub complaints: Vec<String>,
}

fn is_complaint(line: &str) -> bool {
    [FATAL, TROUBLE, MISSING, DENIED, NO_NAME, NO_CONNECTION].iter().any(|words| says(line, words))
        && !says(line, HARMLESS)
}

/// Whether two lines differ only in times and counters.
fn is_repetition(a: &str, b: &str) -> bool {
    a.chars().filter(|c| !c.is_ascii_digit()).eq(b.chars().filter(|c| !c.is_ascii_digit()))
}

/// The absolute paths in a text.
pub fn paths(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| c.is_whitespace() || "'\"`‘’:,;()[]<>=|&\\".contains(c));
    let paths = words.filter(|word| {
        word.starts_with('/') && !word.starts_with("//") && !word.contains(['$', '*', '?', '{'])
    });
    paths.map(|path| path.trim_end_matches(['.', '/'])).filter(|path| !path.is_empty()).collect()
}

impl Output {
    /// Reads the log of the run that tells most: the last one that ended, if the program `has_exited`.
    pub fn read(chain: &Chain<'_>, pod: &Value, spec: &Value, has_exited: bool) -> Flow<Output> {
        let status = pod::status_of(pod, spec);
        let is_previous = status.has("state.waiting") || has_exited && status.has("state.running");
        if !chain.reads_logs() || status.is_null() || is_previous && !status.has("lastState.terminated") {
            return Ok(Output::default());
        }

        // A container that restarts meanwhile loses the one log, and has the other.
        for previous in [is_previous, !is_previous].into_iter().take(if has_exited { 2 } else { 1 }) {
            match chain.facts.ask(Request::Log(pod_name(pod), spec.text("name").to_owned(), previous))? {
                Reply::Output(_, text) if !text.starts_with("unable to retrieve container logs") => {
                    return Ok(Output::parse(text, has_exited, chain.facts.now));
                }
                Reply::Forbidden => return Ok(Output { is_forbidden: true, ..Output::default() }),
                _ => {}
            }
        }
        Ok(Output::default())
    }

    fn parse(log: &str, has_exited: bool, now: Timestamp) -> Output {
        let entries = log.lines().map(|line| {
            let stamped =
                line.split_once(' ').and_then(|(time, text)| Some((time.parse::<Timestamp>().ok()?, text)));
            stamped.unwrap_or((now, line))
        });
        let entries: Vec<(Timestamp, &str)> = entries.filter(|(_, text)| !text.trim().is_empty()).collect();
        let mut output = Output {
            lines: entries.iter().map(|(_, text)| (*text).to_owned()).collect(),
            ..Output::default()
        };
        let end = entries.last().map_or(now, |(time, _)| *time);

        for (index, (time, text)) in entries.iter().rev().enumerate() {
            let is_current = match has_exited {
                true => end.duration_since(*time) < PATIENCE,
                false => index == 0 || index < QUOTED_MAX && now.duration_since(*time) < RECENT,
            };
            if is_current && is_complaint(text) {
                output.complaints.push((*text).to_owned());
                if output.complaints.len() == COMPLAINTS_MAX || says(text, FATAL) {
                    break;
                }
            }
        }
        output
    }

    pub fn with_message(mut self, message: &str) -> Output {
        let lines = message.lines().rev().filter(|line| !line.trim().is_empty()).take(COMPLAINTS_MAX);
        self.complaints.splice(0..0, lines.map(str::to_owned));
        self
    }

    /// The complaints that have one of these lower-case phrases.
    pub fn saying(&self, phrases: &[&str]) -> Vec<&str> {
        self.complaints.iter().map(String::as_str).filter(|line| says(line, phrases)).collect()
    }

    pub fn says(&self, phrases: &[&str]) -> bool {
        !self.saying(phrases).is_empty()
    }

    /// Whether a complaint has this name, path or value.
    pub fn names(&self, word: &str) -> bool {
        self.complaints.iter().any(|line| has_word(line, word))
    }

    /// The complaints and the end of the log, without repetitions, each line marked as a quotation.
    pub fn quotation(&self) -> Vec<String> {
        if self.is_forbidden {
            return vec!["You may not read its log.".to_owned()];
        }

        let mut quoted: Vec<&String> = vec![];
        for (index, line) in self.lines.iter().rev().enumerate() {
            if (index < QUOTED_MAX || self.complaints.contains(line))
                && !quoted.iter().any(|other| is_repetition(other, line))
            {
                quoted.push(line);
            }
        }
        quoted.into_iter().rev().map(|line| format!("{QUOTED}{line}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_a_program_has_survived_explain_nothing() {
        let refused = "connection refused";
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        for (has_exited, second, next_line, counts) in [
            (true, 99, "panic: giving up", true),
            (true, 99, "FATAL: the licence has expired", false),
            (true, 99, "[emerg] giving up", true),
            (true, 1, "bye", false),
            (false, 99, "GET / 500", true),
            (false, 1, "GET / 500", false),
        ] {
            let log = format!("{} {refused}\n{} {next_line}", at(second), at(99));
            assert_eq!(Output::parse(&log, has_exited, at(100)).says(NO_CONNECTION), counts, "{log}");
        }
    }
}
