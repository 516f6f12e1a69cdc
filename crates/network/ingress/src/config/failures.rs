//! The recent failures of one Ingress or route. A [`Failure`] has nothing that a client wrote.
//!
//! A failure expires without visitors, and is forgotten when its pod is replaced. Neither shows that the site works, so
//! its backend stays a [`Suspect`] until a request succeeds.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The header (RFC 9209) of the errors that the proxy makes itself.
pub const PROXY_STATUS: &str = "proxy-status";
/// The reason of the event that withdraws a node's earlier report.
pub const CLEARED: &str = "FailuresCleared";
/// How often the event of a lasting failure is repeated.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(6 * 60);
const ENTRIES_MAX: usize = 16;
/// How many requests in a row must fail in a way that an odd request can cause, before that is reported.
const IN_A_ROW_MIN: u32 = 3;
/// How long after its last failure a [`Suspect`] is asked for its front page. Shorter than the absence after which a
/// notification calls a problem resolved.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How long a [`Suspect`] is remembered while it cannot be asked, as when its application is stopped.
const SUSPECT_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// Notified when any record gets a new entry.
pub static ADDED: Notify = Notify::const_new();

/// Why a request failed, the gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Refused,
    Unreachable,
    UnknownName,
    ForbiddenAddress,
    NotTls,
    Tls,
    NotHttp,
    Closed,
    Silent,
    Authentication,
    ServerError,
    TooSlow,
    TooLarge,
    NoRoom,
}

/// In the order of [`Cause`]: the reason of its events, and what it says of the backend.
const CAUSES: [(Cause, &str, &str); 14] = [
    (Cause::Refused, "BackendRefused", "refuses connections"),
    (Cause::Unreachable, "BackendUnreachable", "cannot be reached"),
    (Cause::UnknownName, "BackendNameUnknown", "has an external name that does not resolve"),
    (
        Cause::ForbiddenAddress,
        "BackendForbidden",
        "has an address outside the IngressClass's external-ranges",
    ),
    (Cause::NotTls, "BackendNotTLS", "is called with HTTPS, but does not speak TLS"),
    (Cause::Tls, "BackendTLSFailed", "is called with HTTPS, and the TLS handshake fails"),
    (Cause::NotHttp, "BackendNotHTTP", "answers in another protocol than the proxy speaks to it"),
    (Cause::Closed, "BackendClosed", "closes the connection without a response"),
    (Cause::Silent, "BackendSilent", "does not respond within the rule's timeout"),
    (Cause::Authentication, "AuthenticationFailing", "gives no decision"),
    (Cause::ServerError, "BackendErrors", "answers request after request with a server error (5xx)"),
    (Cause::TooSlow, "RequestTimedOut", "took longer for a request than the rule's timeout (504)"),
    (Cause::TooLarge, "RequestTooLarge", "refused a request as too large (413)"),
    (Cause::NoRoom, "UploadNotBuffered", "missed an upload for which the proxy had no disk space (507)"),
];

impl Cause {
    /// Its name in events and in the `details` of [`PROXY_STATUS`].
    pub fn reason(self) -> &'static str {
        CAUSES[self as usize].1
    }

    pub fn from_reason(reason: &str) -> Option<Cause> {
        CAUSES.iter().find(|(_, own, _)| *own == reason).map(|(cause, ..)| *cause)
    }

    /// The rest of a sentence that begins with the backend.
    pub fn description(self) -> &'static str {
        CAUSES[self as usize].2
    }

    /// Whether single requests went beyond a limit. The success of others says nothing about that.
    pub fn is_limit(self) -> bool {
        matches!(self, Cause::TooSlow | Cause::TooLarge | Cause::NoRoom)
    }

    /// Whether an odd request can bring it about at a sound backend.
    fn depends_on_request(self) -> bool {
        matches!(self, Cause::Closed | Cause::Silent | Cause::Authentication | Cause::ServerError)
    }

    fn lifetime(self) -> Duration {
        // Shorter than a notification's delay, so that one burst of odd requests wakes nobody.
        // Some servers answer an odd request with something that is not HTTP.
        let minutes = if self.depends_on_request() || self == Cause::NotHttp { 4 } else { 30 };
        Duration::from_secs(minutes * 60)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub cause: Cause,
    /// What failed: `namespace/service:port`, or an annotation.
    pub source: String,
    /// `None` if no endpoint of an EndpointSlice was tried.
    pub endpoint: Option<SocketAddr>,
}

#[derive(Debug)]
struct Entry {
    failure: Failure,
    count: u32,
    /// Whether the proxy's own request for the front page has failed in this way.
    is_confirmed: bool,
    last: Instant,
}

/// The properties of a request by which the front page of the same site can be requested.
#[derive(Clone, Copy, Debug)]
pub struct Visit<'a> {
    pub host: &'a str,
    pub scheme: &'static str,
    pub is_grpc: bool,
    /// Whether the proxy makes the request itself, for a [`Suspect`].
    pub is_recheck: bool,
}

/// A backend whose latest request has failed.
#[derive(Clone, Debug)]
pub struct Suspect {
    /// `namespace/service:port`, or the annotation that names an authentication service.
    pub backend: String,
    host: String,
    scheme: &'static str,
    is_grpc: bool,
    failed_at: Instant,
    recheck_at: Instant,
}

impl Suspect {
    /// The request that rechecks the backend.
    pub fn visit(&self) -> Visit<'_> {
        Visit { host: &self.host, scheme: self.scheme, is_grpc: self.is_grpc, is_recheck: true }
    }
}

#[derive(Debug, Default)]
struct Record {
    entries: Vec<Entry>,
    suspects: Vec<Suspect>,
}

#[derive(Debug, Default)]
pub struct Failures {
    /// Spares the requests of a sound route the lock.
    has_entries: AtomicBool,
    record: Mutex<Record>,
}

impl Failures {
    pub fn is_empty(&self) -> bool {
        !self.has_entries.load(Relaxed)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let mut record = self.record.lock();
        let outcome = change(&mut record);
        self.has_entries.store(!record.entries.is_empty() || !record.suspects.is_empty(), Relaxed);
        outcome
    }

    pub fn failed(&self, cause: Cause, source: &str, endpoint: Option<SocketAddr>) {
        let now = Instant::now();
        let is_new = self.update(|Record { entries, .. }| {
            let is_same = |entry: &&mut Entry| entry.failure.cause == cause && entry.failure.source == source;
            if let Some(entry) = entries.iter_mut().find(is_same) {
                entry.count = entry.count.saturating_add(1);
                entry.last = now;
                return false;
            }

            if entries.len() == ENTRIES_MAX {
                entries.remove(0);
            }
            let failure = Failure { cause, source: source.to_owned(), endpoint };
            entries.push(Entry { failure, count: 1, is_confirmed: false, last: now });
            true
        });

        if is_new {
            ADDED.notify_one();
        }
    }

    /// Has `backend` rechecked later, unless a request succeeds before.
    pub fn suspect(&self, backend: &str, Visit { host, scheme, is_grpc, .. }: Visit<'_>) {
        let now = Instant::now();
        self.update(|Record { suspects, .. }| {
            suspects.retain(|suspect| suspect.backend != backend);
            if suspects.len() == ENTRIES_MAX {
                suspects.remove(0);
            }
            suspects.push(Suspect {
                backend: backend.to_owned(),
                host: host.to_owned(),
                scheme,
                is_grpc,
                failed_at: now,
                recheck_at: now + RECHECK_INTERVAL,
            });
        });
    }

    /// Returns the suspects whose recheck is due, and sets the time of their next recheck.
    pub fn take_due_suspects(&self, now: Instant) -> Vec<Suspect> {
        self.update(|Record { suspects, .. }| {
            suspects.retain(|suspect| now.duration_since(suspect.failed_at) < SUSPECT_LIFETIME);

            let mut due = Vec::new();
            for suspect in suspects.iter_mut().filter(|suspect| suspect.recheck_at <= now) {
                suspect.recheck_at = now + RECHECK_INTERVAL;
                due.push(suspect.clone());
            }
            due
        })
    }

    /// Makes a failure count at once, because the proxy's own request has shown that no odd request is its cause.
    pub fn confirm(&self, cause: Cause, source: &str) {
        self.update(|Record { entries, .. }| {
            let is_same = |entry: &&mut Entry| entry.failure.cause == cause && entry.failure.source == source;
            if let Some(entry) = entries.iter_mut().find(is_same) {
                entry.is_confirmed = true;
            }
        });
    }

    pub fn succeeded(&self, source: &str) {
        if !self.is_empty() {
            self.update(|Record { entries, suspects }| {
                entries.retain(|Entry { failure, .. }| failure.source != source || failure.cause.is_limit());
                suspects.retain(|suspect| suspect.backend != source);
            });
        }
    }

    /// Notes a successful recheck. It says nothing about the failures that only other pages have had.
    pub fn front_page_answered(&self, source: &str) {
        self.update(|Record { entries, suspects }| {
            entries.retain(|Entry { failure, is_confirmed, .. }| {
                let is_of_other_pages = failure.cause.depends_on_request() && !is_confirmed;
                failure.source != source || failure.cause.is_limit() || is_of_other_pages
            });
            suspects.retain(|suspect| suspect.backend != source);
        });
    }

    /// Drops failures that may be outdated. Their backends stay suspects.
    pub fn forget(&self, is_over: impl Fn(&Failure) -> bool) {
        self.update(|record| record.entries.retain(|entry| !is_over(&entry.failure)));
    }

    /// Drops what is too old, and returns the gravest failure that is no accident.
    pub fn gravest(&self, now: Instant) -> Option<Failure> {
        let is_recent = |entry: &Entry| now.duration_since(entry.last) < entry.failure.cause.lifetime();
        self.update(|record| record.entries.retain(is_recent));

        let record = self.record.lock();
        let is_certain = |entry: &&Entry| {
            entry.is_confirmed || entry.count >= IN_A_ROW_MIN || !entry.failure.cause.depends_on_request()
        };
        record
            .entries
            .iter()
            .filter(is_certain)
            .map(|entry| &entry.failure)
            .min_by_key(|failure| failure.cause)
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause_after(failures: &Failures, minutes: u64) -> Option<Cause> {
        failures.gravest(Instant::now() + Duration::from_secs(minutes * 60)).map(|failure| failure.cause)
    }

    #[test]
    fn each_cause_is_found_by_its_reason() {
        for (cause, ..) in CAUSES {
            assert_eq!(Cause::from_reason(cause.reason()), Some(cause));
        }
    }

    #[test]
    fn a_success_clears_the_failures_of_its_own_backend_but_no_limit() {
        let failures = Failures::default();
        failures.failed(Cause::TooLarge, "api", None);
        failures.failed(Cause::Refused, "api", None);

        failures.succeeded("web");
        assert_eq!(cause_after(&failures, 0), Some(Cause::Refused));
        failures.succeeded("api");
        assert_eq!(cause_after(&failures, 0), Some(Cause::TooLarge));
        assert_eq!(cause_after(&failures, 30), None);
        assert!(failures.is_empty());
    }

    #[test]
    fn errors_of_the_application_count_from_the_third_in_a_row_and_briefly() {
        let failures = Failures::default();
        for expected in [None, None, Some(Cause::ServerError)] {
            failures.failed(Cause::ServerError, "api", None);
            assert_eq!(cause_after(&failures, 0), expected);
        }
        assert_eq!(cause_after(&failures, 4), None);
    }

    #[test]
    fn one_malformed_answer_is_forgotten_before_it_would_be_posted() {
        let failures = Failures::default();
        failures.failed(Cause::NotHttp, "api", None);
        assert_eq!(cause_after(&failures, 0), Some(Cause::NotHttp));
        assert_eq!(cause_after(&failures, 4), None);
    }

    #[test]
    fn a_front_page_that_answers_ends_only_its_own_errors() {
        let failures = Failures::default();
        (0..IN_A_ROW_MIN).for_each(|_| failures.failed(Cause::ServerError, "api", None));
        failures.front_page_answered("api");
        assert_eq!(cause_after(&failures, 0), Some(Cause::ServerError));

        failures.confirm(Cause::ServerError, "api");
        failures.front_page_answered("api");
        assert!(failures.is_empty());
    }

    #[test]
    fn a_suspect_is_due_once_in_each_interval_and_not_for_ever() {
        let failures = Failures::default();
        failures.suspect("api", Visit { host: "a.test", scheme: "http", is_grpc: false, is_recheck: false });
        let start = Instant::now();

        for (seconds, due) in [(0, 0), (30, 1), (33, 0), (60, 1), (30 * 60, 0)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(failures.take_due_suspects(now).len(), due, "{seconds}");
        }
        assert!(failures.is_empty());
    }

    #[test]
    fn the_record_is_bounded() {
        let failures = Failures::default();
        (0..100).for_each(|number| failures.failed(Cause::Refused, &number.to_string(), None));
        assert_eq!(failures.record.lock().entries.len(), ENTRIES_MAX);
    }
}
