//! The stamp by which a write says which restore, update, move or undo it is part of.

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const ID_BYTES_MAX: usize = 128;

/// What a command says about each of its writes. Any client can send any stamp, so a stamp proves nothing.
///
/// In a request it is `ID` or `ID TIME`, such as `change-1f3a9c20be 2026-05-01T22:00:04Z`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Stamp {
    /// The ID of the command's entry in the journal. A command without a stored entry makes one up.
    pub id: String,
    /// For an undo of objects, the time from which it undoes their writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undoes_since: Option<Timestamp>,
}

impl Stamp {
    /// The request header that has the stamp. Unlike a field manager, it leaves no trace in the object.
    pub const HEADER: &str = "isopod-change";

    /// Reads the header's value. `None` if it is empty or malformed, because no request fails for the history's sake.
    pub fn parse(header: &str) -> Option<Stamp> {
        let (id, undoes_since) = match header.split_once(' ') {
            Some((id, time)) => (id, Some(time.parse().ok()?)),
            None => (header, None),
        };

        let is_valid =
            (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Stamp { id: id.to_owned(), undoes_since })
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)?;
        self.undoes_since.iter().try_for_each(|time| write!(f, " {time}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Head;

    #[test]
    fn a_header_gives_the_stamp_that_was_sent_or_none() {
        for header in ["change-1f", "change-1f 2026-05-01T22:00:04.12Z"] {
            assert_eq!(Stamp::parse(header).unwrap().to_string(), header);
        }
        for header in ["", " 2026-05-01T22:00:04Z", "change-1f yesterday", "a\x1b[2J", &"a".repeat(129)] {
            assert_eq!(Stamp::parse(header), None, "{header}");
        }
    }

    #[test]
    fn a_stored_stamp_stays_readable() {
        let text = include_str!("../tests/released/head-with-stamp.json").trim_end();
        let head: Head = serde_json::from_str(text).unwrap();

        assert_eq!(head.stamp, Stamp::parse("change-1f3a9c20be 2026-05-01T22:00:04.12Z"));
        assert_eq!(serde_json::to_string(&head).unwrap(), text);
    }
}
