//! What the server counts, under CoreDNS' names and labels.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ::metrics::{FamilyWriter, Histogram, Label};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;

const SECONDS: &[f64] = &[
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048,
    4.096, 8.192,
];
const BYTES: &[f64] = &[
    0.0, 100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 8291.0, 16000.0, 32000.0, 48000.0,
    64000.0,
];
/// The labels of CoreDNS' one server in Kubernetes' usual Corefile.
const SERVER: [Label<'static>; 2] = [("server", "dns://:53"), ("zone", ".")];
/// By whether a query came over a stream.
const PROTOCOLS: [&str; 2] = ["udp", "tcp"];

/// A query that was answered.
pub struct Exchange {
    pub is_stream: bool,
    pub is_ipv6: bool,
    pub record_type: Option<RecordType>,
    pub wants_signatures: bool,
    pub code: ResponseCode,
    pub request_bytes: usize,
    pub response_bytes: usize,
    pub took: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    is_stream: bool,
    is_ipv6: bool,
    record_type: &'static str,
}

#[derive(Clone, Default)]
struct Totals {
    requests: BTreeMap<Kind, u64>,
    responses: BTreeMap<&'static str, u64>,
    wanting_signatures: u64,
    durations: Histogram,
    /// In the order of [`PROTOCOLS`].
    request_bytes: [Histogram; 2],
    response_bytes: [Histogram; 2],
}

#[derive(Default)]
pub struct Counts {
    totals: Mutex<Totals>,
    pub forwarded: AtomicU64,
}

/// Figures about the cache of forwarded queries, for responses with records and for those without.
#[derive(Clone, Copy, Default)]
pub struct ByOutcome {
    pub success: u64,
    pub denial: u64,
}

#[derive(Clone, Copy, Default)]
pub struct CacheCounts {
    pub hits: ByOutcome,
    pub misses: u64,
    pub entries: ByOutcome,
}

/// Clients choose the type, so only the common ones get series of their own.
fn type_name(record_type: Option<RecordType>) -> &'static str {
    use RecordType::*;
    match record_type {
        Some(known @ (A | AAAA | ANY | CNAME | DNSKEY | DS | HTTPS | MX | NS | PTR | SOA | SRV | TXT)) => {
            known.into()
        }
        _ => "other",
    }
}

fn code_name(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::FormErr => "FORMERR",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::NotImp => "NOTIMP",
        ResponseCode::Refused => "REFUSED",
        _ => "OTHER",
    }
}

fn with_server<'a>(labels: &[Label<'a>]) -> Vec<Label<'a>> {
    [labels, &SERVER].concat()
}

impl Counts {
    pub fn record(&self, exchange: &Exchange) {
        let Exchange { is_stream, is_ipv6, .. } = *exchange;
        let kind = Kind { is_stream, is_ipv6, record_type: type_name(exchange.record_type) };
        let protocol = usize::from(is_stream);

        let totals = &mut *self.totals.lock();
        *totals.requests.entry(kind).or_default() += 1;
        *totals.responses.entry(code_name(exchange.code)).or_default() += 1;
        totals.wanting_signatures += u64::from(exchange.wants_signatures);
        totals.durations.observe(SECONDS, exchange.took.as_secs_f64(), false);
        totals.request_bytes[protocol].observe(BYTES, exchange.request_bytes as f64, false);
        totals.response_bytes[protocol].observe(BYTES, exchange.response_bytes as f64, false);
    }

    /// The text of `/metrics`.
    pub fn render(&self, cache: CacheCounts) -> String {
        let mut totals = self.totals.lock().clone();
        // Dashboards find the servers by these two series, also before the first query.
        totals.requests.entry(Kind { is_stream: false, is_ipv6: false, record_type: "A" }).or_default();
        totals.responses.entry(code_name(ResponseCode::NoError)).or_default();

        let mut out = String::new();
        totals.write_counters(&mut out);
        totals.write_histograms(&mut out);
        cache.write(&mut out);

        let help = "Queries for names outside the cluster.";
        FamilyWriter::new(&mut out, "coredns_forward_requests_total", "counter", help)
            .sample(&[], self.forwarded.load(Ordering::Relaxed));
        out
    }
}

impl Totals {
    fn write_counters(&self, out: &mut String) {
        let mut writer = FamilyWriter::new(out, "coredns_dns_requests_total", "counter", "Answered queries.");
        for (Kind { is_stream, is_ipv6, record_type }, count) in &self.requests {
            let (family, protocol) = (if *is_ipv6 { "2" } else { "1" }, PROTOCOLS[usize::from(*is_stream)]);
            writer.sample(
                &with_server(&[("family", family), ("proto", protocol), ("type", record_type)]),
                count,
            );
        }

        let mut writer = FamilyWriter::new(out, "coredns_dns_responses_total", "counter", "Responses.");
        for (code, count) in &self.responses {
            writer.sample(&with_server(&[("rcode", code)]), count);
        }

        FamilyWriter::new(
            out,
            "coredns_dns_do_requests_total",
            "counter",
            "Queries that ask for signatures.",
        )
        .sample(&SERVER, self.wanting_signatures);
    }

    fn write_histograms(&self, out: &mut String) {
        let help = "Seconds from a query to its response.";
        FamilyWriter::new(out, "coredns_dns_request_duration_seconds", "histogram", help).observations(
            &SERVER,
            SECONDS,
            &self.durations,
            false,
        );

        for (name, help, sizes) in [
            ("coredns_dns_request_size_bytes", "Bytes of a query.", &self.request_bytes),
            ("coredns_dns_response_size_bytes", "Bytes of a response.", &self.response_bytes),
        ] {
            let mut writer = FamilyWriter::new(out, name, "histogram", help);
            for (protocol, sizes) in PROTOCOLS.into_iter().zip(sizes) {
                writer.observations(&with_server(&[("proto", protocol)]), BYTES, sizes, false);
            }
        }
    }
}

impl CacheCounts {
    fn write(&self, out: &mut String) {
        let [server, _] = SERVER;
        for (name, kind, help, counts) in [
            ("coredns_cache_hits_total", "counter", "Queries that the cache answered.", self.hits),
            ("coredns_cache_entries", "gauge", "Responses in the cache.", self.entries),
        ] {
            let mut writer = FamilyWriter::new(out, name, kind, help);
            writer.sample(&[server, ("type", "success")], counts.success);
            writer.sample(&[server, ("type", "denial")], counts.denial);
        }

        FamilyWriter::new(
            out,
            "coredns_cache_misses_total",
            "counter",
            "Queries that the cache could not answer.",
        )
        .sample(&[server], self.misses);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_counted_by_kind_and_rare_types_share_one_series() {
        let counts = Counts::default();
        for (record_type, is_stream) in
            [(RecordType::AAAA, true), (RecordType::Unknown(4711), false), (RecordType::Unknown(4712), false)]
        {
            counts.record(&Exchange {
                is_stream,
                is_ipv6: false,
                record_type: Some(record_type),
                wants_signatures: is_stream,
                code: ResponseCode::NXDomain,
                request_bytes: 40,
                response_bytes: 150,
                took: Duration::from_millis(3),
            });
        }

        let page = counts.render(CacheCounts::default()).replace(r#"server="dns://:53",zone=".""#, "…");

        for line in [
            r#"coredns_dns_requests_total{family="1",proto="tcp",type="AAAA",…} 1"#,
            r#"coredns_dns_requests_total{family="1",proto="udp",type="other",…} 2"#,
            r#"coredns_dns_responses_total{rcode="NXDOMAIN",…} 3"#,
            r#"coredns_dns_do_requests_total{…} 1"#,
            r#"coredns_dns_request_duration_seconds_bucket{…,le="0.002"} 0"#,
            r#"coredns_dns_request_duration_seconds_bucket{…,le="0.004"} 3"#,
            r#"coredns_dns_response_size_bytes_sum{proto="udp",…} 300"#,
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
    }
}
