//! The grammar of all durations in Isopod's own flags: Go's, and also days, weeks and units that are spelled out.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// A time further ahead than this might not fit into a certificate or a timestamp.
const LONGEST: Duration = Duration::from_secs(1000 * 365 * 24 * 3600);

/// Parses a duration such as `1.5h`, `1d12h`, `2 weeks` or `0`. A day has 24 hours.
pub fn parse(text: &str) -> Result<Duration, String> {
    match apimachinery::duration::parse(text).or_else(|| sum_of_terms(text)) {
        Some(duration) if duration <= LONGEST => Ok(duration),
        Some(_) => Err("expected a duration of at most 1000 years".into()),
        None => Err("expected a duration such as 90s, 1h30m, 1.5h or 7d".into()),
    }
}

/// As [`parse`], for a flag that makes no sense with zero.
pub fn positive(text: &str) -> Result<Duration, String> {
    let duration = parse(text)?;
    if duration.is_zero() { Err("expected a duration above zero".into()) } else { Ok(duration) }
}

/// Reads each number with its unit separately, because jiff alone insists on descending units.
fn sum_of_terms(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text;
    loop {
        let unit = rest.find(char::is_alphabetic)?;
        let unit_length = rest[unit..].find(|character: char| !character.is_alphabetic());
        let (first, others) = rest.split_at(unit_length.map_or(rest.len(), |length| unit + length));

        sum = sum.checked_add(term(first.trim_start())?)?;
        if others.is_empty() {
            return Some(sum);
        }
        rest = others;
    }
}

fn term(text: &str) -> Option<Duration> {
    apimachinery::duration::parse(text).or_else(|| {
        let span = jiff::fmt::friendly::SpanParser::new().parse_span(text).ok()?;
        Span::to_duration(&span, SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_durations_of_go_are_accepted_and_so_are_days_and_weeks() {
        let cases = [
            ("0", 0),
            ("90m", 90),
            ("1.5h", 90),
            (".5h", 30),
            ("30m1h", 90),
            ("60000ms", 1),
            ("+1d", 1440),
            ("1d1.5h", 1530),
            ("1h1d", 1500),
            ("1w", 10080),
            ("2 days 1 hour", 2940),
            ("365000d", 525_600_000),
        ];
        for (text, minutes) in cases {
            assert_eq!(parse(text), Ok(Duration::from_secs(minutes * 60)), "{text}");
        }
    }

    #[test]
    fn negative_endless_and_unclear_durations_are_refused() {
        for text in [
            "",
            "7",
            "d",
            "-1h",
            "-1d",
            "1d-1h",
            "1h30",
            "1h ago",
            "1mo",
            "1y",
            "1é",
            "365001d",
            "99999999999999999999d",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(positive("0s").is_err());
    }
}
