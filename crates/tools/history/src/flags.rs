//! A server's flags about its history.

use std::time::Duration;

use apimachinery::quantity::Quantity;

use crate::log::Limits;

const BYTES_MIN: u64 = 1 << 20;

#[derive(Clone, Debug, clap::Args)]
#[group(id = "history")]
pub struct Flags {
    /// How long the history keeps an entry, such as 36h or 30d
    #[arg(long, default_value = "7d", value_name = "DURATION", value_parser = terminal::duration::positive)]
    pub history_max_age: Duration,
    /// Most disk space for the history on this server; 0 turns it off
    #[arg(long, default_value = "256Mi", value_name = "SIZE", value_parser = size)]
    pub history_max_size: u64,
}

impl Flags {
    /// `None` if the history is off.
    pub fn limits(&self) -> Option<Limits> {
        (self.history_max_size > 0)
            .then_some(Limits { age: self.history_max_age, bytes: self.history_max_size })
    }
}

fn size(text: &str) -> Result<u64, &'static str> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.value()).ok());
    bytes.filter(|bytes| *bytes == 0 || *bytes >= BYTES_MIN).ok_or("expected 0, or a size of at least 1Mi")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_that_would_keep_nothing_are_refused() {
        assert_eq!([size("0"), size("1Gi")], [Ok(0), Ok(1 << 30)]);
        for text in ["256", "256m", "-1Gi", "much"] {
            assert!(size(text).is_err(), "{text}");
        }
    }
}
