//! What a report is asked to hold.

use std::fmt;
use std::str::FromStr;

/// The parameter of `pods/log` that asks for a report instead of the log. Its value is a [`Query`].
pub const PARAMETER: &str = "isopodReport";

const PATH_MAX: usize = 1024;
const NAME_MAX: usize = 253;
const USAGE_SECONDS_MAX: u64 = 5;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Query {
    /// Only what the kubelet is doing, which it knows without the runtime.
    Progress,
    Sockets,
    /// The container's mounts, variables, image and counters.
    Container,
    /// A path that the container's log mentions.
    File(String),
    /// How a host name resolves in the pod.
    Name(String),
    /// How the container uses its volumes during this many seconds, and its sockets.
    Usage(u64),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{} must be progress, sockets, container, file:/PATH (up to {} bytes), name:HOST or usage:SECONDS (up to {})",
    PARAMETER,
    PATH_MAX,
    USAGE_SECONDS_MAX
)]
pub struct InvalidQuery;

fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..64).contains(&label.len()) && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    name.len() <= NAME_MAX && name.strip_suffix('.').unwrap_or(name).split('.').all(is_label)
}

impl FromStr for Query {
    type Err = InvalidQuery;

    fn from_str(text: &str) -> Result<Query, InvalidQuery> {
        match text.split_once(':') {
            None if text == "progress" => Ok(Query::Progress),
            None if text == "sockets" => Ok(Query::Sockets),
            None if text == "container" => Ok(Query::Container),
            Some(("file", path)) if path.starts_with('/') && path.len() <= PATH_MAX => {
                Ok(Query::File(path.into()))
            }
            Some(("name", name)) if is_host_name(name) => Ok(Query::Name(name.into())),
            Some(("usage", seconds)) => seconds
                .parse()
                .ok()
                .filter(|seconds| *seconds <= USAGE_SECONDS_MAX)
                .map(Query::Usage)
                .ok_or(InvalidQuery),
            _ => Err(InvalidQuery),
        }
    }
}

impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Query::Progress => f.write_str("progress"),
            Query::Sockets => f.write_str("sockets"),
            Query::Container => f.write_str("container"),
            Query::File(path) => write!(f, "file:{path}"),
            Query::Name(name) => write!(f, "name:{name}"),
            Query::Usage(seconds) => write!(f, "usage:{seconds}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_read_as_it_is_written_or_refused() {
        for text in ["progress", "sockets", "container", "file:/a:b", "name:db.shop.", "usage:5"] {
            assert_eq!(text.parse::<Query>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "all",
            "file:a",
            "name:",
            "name:a..b",
            "name:a b",
            "usage:6",
            &format!("file:{}", "/a".repeat(600)),
        ] {
            assert!(text.parse::<Query>().is_err(), "{text}");
        }
    }
}
