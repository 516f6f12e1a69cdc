//! Durations and times in JSON.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

pub const SECOND: i64 = 1_000_000_000;

/// A duration as CEL spells it: seconds with a fraction.
pub fn duration_text(nanos: i64) -> String {
    let (whole, part) = (nanos / SECOND, (nanos % SECOND).unsigned_abs());
    if part == 0 {
        return format!("{whole}s");
    }
    let sign = if nanos < 0 && whole == 0 { "-" } else { "" };
    let fraction = format!("{part:09}");
    format!("{sign}{whole}.{}s", fraction.trim_end_matches('0'))
}

/// What the formats `date` and `date-time` allow.
pub fn parse_date_or_time(text: &str) -> Option<Timestamp> {
    if let Ok(t) = text.parse::<Timestamp>() {
        return Some(t);
    }
    let date: Date = text.parse().ok()?;
    date.to_zoned(TimeZone::UTC).ok().map(|z| z.timestamp())
}
