//! Follows restic's messages about requests that it repeats, which newer releases do for 15 minutes. Pure.

use std::time::{Duration, Instant};

/// With restic's growing pauses, so many attempts take about 15 seconds.
const FIRST_CONTACT_ATTEMPTS: u32 = 5;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The failed requests of one restic process. By default, restic decides when to give up.
#[derive(Default)]
pub struct Retries {
    is_first_contact: bool,
    failures_to_open: u32,
    warned_at: Option<Instant>,
}

impl Retries {
    /// Gives up soon, because a wrong address or certificate does not get better by waiting.
    pub fn of_first_contact() -> Retries {
        Retries { is_first_contact: true, ..Retries::default() }
    }

    /// Returns the cause of a retry if the user is to see it now, and fails with it if restic is to be stopped.
    pub fn observe<'a>(&mut self, message: &'a str, now: Instant) -> Result<Option<&'a str>, String> {
        let Some((request, rest)) = message.split_once(" returned error, retrying after ") else {
            return Ok(None);
        };
        let cause = rest.split_once(": ").map_or(rest, |(_pause, cause)| cause);

        self.failures_to_open += u32::from(request.contains("<config/"));
        if self.is_first_contact && self.failures_to_open >= FIRST_CONTACT_ATTEMPTS {
            return Err(cause.to_owned());
        }

        if self.warned_at.is_some_and(|time| now - time < WARNING_INTERVAL) {
            return Ok(None);
        }
        self.warned_at = Some(now);
        Ok(Some(cause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_outage_is_shown_at_once_and_then_every_minute_but_ends_nothing() {
        let message = "Stat(<config/>) returned error, retrying after 1.1s: connect: connection refused";
        let start = Instant::now();
        let mut retries = Retries::default();
        assert_eq!(retries.observe("repository does not exist", start), Ok(None));

        for second in 0..200 {
            let shown = retries.observe(message, start + Duration::from_secs(second));
            assert_eq!(shown, Ok((second % 60 == 0).then_some("connect: connection refused")));
        }
    }
}
