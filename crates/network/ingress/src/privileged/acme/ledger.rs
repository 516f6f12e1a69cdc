//! The orders of the last week, and when they allow the next. The limits lie below those of Let's Encrypt. Pure.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const WEEK: i64 = 7 * 24 * HOUR;
const DELAY_MAX: i64 = 12 * HOUR;
/// A failed renewal is retried after this fraction of the time between two renewals, at the latest.
const RETRY_DIVISOR: i64 = 16;
const FAILURES_OF_A_HOST: Limit = Limit { orders: 4, within: HOUR };
const DUPLICATES: Limit = Limit { orders: 5, within: WEEK };
const ALL: Limit = Limit { orders: 90, within: HOUR };
const ORDERS_OF_A_NAMESPACE: Limit = Limit { orders: 15, within: HOUR };
/// Half of what Let's Encrypt issues for one registered domain, which namespaces may share.
const CERTIFICATES_OF_A_NAMESPACE: Limit = Limit { orders: 25, within: WEEK };
/// Of all orders together, so that they fit into a ConfigMap.
const HOSTS_MAX: usize = 7000;

struct Limit {
    orders: usize,
    within: i64,
}

impl Limit {
    fn next<'a>(&self, orders: impl DoubleEndedIterator<Item = &'a Order>) -> Option<i64> {
        orders.rev().nth(self.orders - 1).map(|order| order.at + self.within)
    }
}

/// Times are seconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Order {
    at: i64,
    /// Hashes.
    hosts: Vec<u32>,
    /// A hash too.
    #[serde(default)]
    namespace: u32,
    issued: bool,
    /// What the CA asked for.
    not_before: i64,
    /// When its certificate may be renewed, whatever the number of other orders. The secret cannot tell: its user writes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renew_at: Option<i64>,
    /// Whether it was such a renewal. These do not count against the limits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    renewal: bool,
    /// A hash of the user's request for a retry, as it was at the time of the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retry: Option<u32>,
}

/// Oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Ledger(Vec<Order>);

fn hash(name: &str) -> u32 {
    Sha256::digest(name).first_chunk().copied().map_or(0, u32::from_be_bytes)
}

fn hashes(hosts: &[String]) -> Vec<u32> {
    hosts.iter().map(String::as_str).map(hash).collect()
}

impl Ledger {
    /// The earliest time for an order of `hosts`, which are sorted.
    ///
    /// A `retry` that differs from the last order's skips the delay after a failure, but no limit.
    pub fn next(&self, namespace: &str, hosts: &[String], retry: Option<&str>) -> i64 {
        let (namespace, hosts) = (hash(namespace), hashes(hosts));
        let same = || self.0.iter().filter(|order| order.hosts == hosts);
        let renewable = same().filter(|order| order.namespace == namespace);
        let renewal = renewable.filter_map(|order| Some((order.renew_at?, order.at))).min();

        let counted = || self.0.iter().filter(|order| !order.renewal);
        let of_namespace = || counted().filter(|order| order.namespace == namespace);
        let limits = [
            DUPLICATES.next(counted().filter(|order| order.issued && order.hosts == hosts)),
            ORDERS_OF_A_NAMESPACE.next(of_namespace()),
            CERTIFICATES_OF_A_NAMESPACE.next(of_namespace().filter(|order| order.issued)),
            ALL.next(counted()),
        ];
        let within_limits = limits.into_iter().flatten().max().unwrap_or_default();
        let allowed = renewal.map_or(within_limits, |(renew_at, _)| renew_at.min(within_limits));

        let delay_max = renewal.map_or(DELAY_MAX, |(renew_at, issued_at)| {
            ((renew_at - issued_at) / RETRY_DIVISOR).clamp(MINUTE, DELAY_MAX)
        });
        let failures = same().rev().take_while(|order| !order.issued).count() as u32;
        let after_failure = same().next_back().filter(|last| !last.issued).map(|last| {
            if retry.is_some() && retry.map(hash) != last.retry {
                return last.not_before;
            }
            let delay = MINUTE.saturating_mul(4i64.saturating_pow(failures - 1)).min(delay_max);
            (last.at + delay).max(last.not_before)
        });
        let of_hosts = hosts.iter().filter_map(|host| {
            FAILURES_OF_A_HOST.next(self.0.iter().filter(|order| !order.issued && order.hosts.contains(host)))
        });
        of_hosts.chain(after_failure).fold(allowed, i64::max)
    }

    /// Adds an order as a failed one, which it stays if this server does not see it through.
    pub fn begin(&mut self, namespace: &str, hosts: &[String], now: i64) {
        self.0.retain(|order| order.at + WEEK > now);
        self.0.push(Order {
            at: now,
            hosts: hashes(hosts),
            namespace: hash(namespace),
            issued: false,
            not_before: 0,
            renew_at: None,
            renewal: false,
            retry: None,
        });
        while self.0.iter().map(|order| order.hosts.len()).sum::<usize>() > HOSTS_MAX {
            // Failures cost nothing, and must not push out the certificates that count for a week.
            let failure = self.0.iter().position(|order| !order.issued && order.at + HOUR <= now);
            self.0.remove(failure.unwrap_or(0));
        }
    }

    /// Notes that the order under way has used up this request for a retry.
    pub fn note_retry(&mut self, retry: Option<&str>) {
        if let Some(last) = self.0.last_mut() {
            last.retry = retry.map(hash);
        }
    }

    /// Notes when the certificate of the order under way is due, and forgets the order that it renews.
    pub fn allow_renewal(&mut self, renew_at: i64) {
        let Some(mut last) = self.0.pop() else { return };
        let renewed = self.0.iter().position(|order| {
            order.hosts == last.hosts
                && order.namespace == last.namespace
                && order.renew_at.is_some_and(|due| due <= last.at)
        });
        if let Some(index) = renewed {
            self.0.remove(index);
            last.renewal = true;
        }

        // With a wrong clock, every certificate is due at once.
        last.renew_at = (renew_at > last.at).then_some(renew_at);
        self.0.push(last);
    }

    /// Ends the last order. `wait` is the number of seconds that the CA asked for.
    pub fn end(&mut self, issued: bool, wait: i64, now: i64) {
        if let Some(last) = self.0.last_mut() {
            (last.at, last.issued, last.not_before) = (now, issued, now + wait.min(WEEK));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The minutes at which orders are placed, each by another namespace and as early as allowed.
    fn minutes(count: usize, hosts: impl Fn(usize) -> Vec<String>, issued: bool, wait: i64) -> Vec<i64> {
        let (mut ledger, mut now) = (Ledger::default(), 0);
        let place = |number: usize| {
            let namespace = number.to_string();
            now = ledger.next(&namespace, &hosts(number), None).max(now);
            ledger.begin(&namespace, &hosts(number), now);
            ledger.end(issued, wait, now);
            // As after a restart.
            ledger = serde_json::from_str(&serde_json::to_string(&ledger).unwrap()).unwrap();
            now / MINUTE
        };
        (0..count).map(place).collect()
    }

    #[test]
    fn orders_stay_within_the_limits() {
        let one = |_| vec!["a".to_owned()];
        assert_eq!(minutes(8, one, false, 0), [0, 1, 5, 21, 85, 341, 1061, 1781]);
        assert_eq!(minutes(3, one, false, 3 * HOUR), [0, 180, 360]);
        assert_eq!(minutes(6, one, true, 0), [0, 0, 0, 0, 0, WEEK / MINUTE]);
        assert_eq!(minutes(5, |n| vec!["a".to_owned(), n.to_string()], false, 0), [0, 0, 0, 0, 60]);
        assert_eq!(minutes(91, |n| vec![n.to_string()], true, 0)[89..], [0, 60]);
    }

    #[test]
    fn an_interrupted_order_counts_as_a_failure_of_its_own_hosts() {
        let mut ledger = Ledger::default();
        ledger.begin("ns", &["a".to_owned()], 1000);
        assert_eq!(["a", "b"].map(|host| ledger.next("ns", &[host.to_owned()], None)), [1000 + MINUTE, 0]);
    }

    #[test]
    fn a_namespace_that_has_used_its_share_waits_and_others_do_not() {
        let (mut ledger, mut now, new) = (Ledger::default(), 0, ["new".to_owned()]);
        for number in 0..25 {
            let hosts = [number.to_string()];
            now = ledger.next("ns", &hosts, None).max(now);
            assert_eq!(now, if number < 15 { 0 } else { HOUR }, "{number}");
            ledger.begin("ns", &hosts, now);
            ledger.end(true, 0, now);
        }
        // More failures than the ledger has room for.
        let many: Vec<String> = (100..200).map(|number: u32| number.to_string()).collect();
        (2..100).for_each(|hour| ledger.begin("failing", &many, hour * HOUR));
        assert_eq!(
            ["ns", "other"].map(|namespace| ledger.next(namespace, &new, None) == WEEK),
            [true, false]
        );
    }

    #[test]
    fn orders_without_a_namespace_are_read() {
        let text = json!([{"at": 1000, "hosts": [hash("a")], "issued": false, "notBefore": 0}]);
        let ledger: Ledger = apimachinery::object::typed(&text).unwrap();
        assert_eq!(ledger.next("ns", &["a".to_owned()], None), 1000 + MINUTE);
    }

    fn issue(ledger: &mut Ledger, hosts: &[String], now: i64, renew_at: i64) {
        assert!(ledger.next("ns", hosts, None) <= now, "{hosts:?} is delayed at {now}");
        ledger.begin("ns", hosts, now);
        ledger.allow_renewal(renew_at);
        ledger.end(true, 0, now);
    }

    #[test]
    fn short_lived_certificates_are_renewed_on_time_and_leave_room_for_new_ones() {
        for period in [6, 16 * HOUR, 96 * HOUR] {
            let mut ledger = Ledger::default();
            for round in 0..40 {
                for host in 0..=round / 4 {
                    issue(&mut ledger, &[host.to_string()], round * period, (round + 1) * period);
                }
            }
        }
    }

    #[test]
    fn orders_before_a_certificate_is_due_stay_limited() {
        let hosts = ["a".to_owned()];
        for (renew_at, want) in [(8 * WEEK, WEEK), (16 * HOUR, 16 * HOUR), (-1, WEEK)] {
            let mut ledger = Ledger::default();
            (0..5).for_each(|_| issue(&mut ledger, &hosts, 0, renew_at));
            assert_eq!(ledger.next("ns", &hosts, None), want);
        }
    }

    #[test]
    fn a_failed_renewal_of_a_stored_order_is_retried_before_the_certificate_expires() {
        let hosts = ["a".to_owned()];
        let stored = json!([{"at": 0, "hosts": [hash("a")], "namespace": hash("ns"), "issued": true, "notBefore": 0,
            "renewAt": 16 * HOUR, "renewal": true}]);
        let mut ledger: Ledger = apimachinery::object::typed(&stored).unwrap();

        let mut now = 16 * HOUR;
        for _ in 0..10 {
            ledger.begin("ns", &hosts, now);
            now = ledger.next("ns", &hosts, None);
        }
        assert!(now < 24 * HOUR, "{now}");
    }

    #[test]
    fn a_new_request_for_a_retry_skips_the_delay_once_but_no_limit() {
        let hosts = ["a".to_owned()];
        let stored =
            json!([{"at": 0, "hosts": [hash("a")], "issued": false, "notBefore": 9, "retry": hash("1")}]);
        let mut ledger: Ledger = apimachinery::object::typed(&stored).unwrap();
        assert_eq!(
            [None, Some("1"), Some("2")].map(|retry| ledger.next("ns", &hosts, retry)),
            [MINUTE, MINUTE, 9]
        );

        for retry in ["2", "3", "4"].map(Some) {
            assert!(ledger.next("ns", &hosts, retry) <= 9);
            ledger.begin("ns", &hosts, 9);
            ledger.note_retry(retry);
            assert!(ledger.next("ns", &hosts, retry) > MINUTE);
        }
        assert_eq!(ledger.next("ns", &hosts, Some("5")), HOUR);
    }
}
