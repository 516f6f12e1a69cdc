//! Prometheus finds its targets through the API, and scrapes them with its service account's token.

use super::{PATIENTLY, Program, Request, images, install, texts, tools};
use crate::cluster::{Cluster, Namespace};

/// For each job, a query that has a result only if its target was found, scraped and understood.
const QUERIES: [&str; 4] = [
    r#"apiserver_request_total{job="api-server",resource="pods"}>0"#,
    r#"kubelet_running_pods{job="kubelet",instance="node-1"}>0"#,
    r#"container_memory_working_set_bytes{job="cadvisor",namespace="prometheus",container="prometheus"}>0"#,
    r#"prometheus_build_info{job="pods",namespace="prometheus"}"#,
];

/// A word is stored as a metric with this prefix.
const WORD_METRIC: &str = "word_";

pub fn discovers_the_cluster(cluster: &Cluster) {
    let Some((lab, namespace)) = install(cluster, &images::PROMETHEUS, include_str!("prometheus.yaml"))
    else {
        return;
    };

    all_targets_are_scraped(&namespace);
    let build = request(&namespace, "GET /api/v1/status/buildinfo").unwrap().send().unwrap();
    println!("Prometheus {}", build["data"]["version"]);

    for query in QUERIES {
        PATIENTLY.block_until(query, || {
            let answer =
                request(&namespace, "POST /api/v1/query")?.send_bytes(format!("query={query}").as_bytes())?;
            if answer["data"]["result"][0].is_object() { Ok(()) } else { Err(answer.to_string()) }
        });
    }

    tools::work_with(&Prometheus, &lab, &namespace);
    all_targets_are_scraped(&namespace);
}

fn all_targets_are_scraped(namespace: &Namespace<'_>) {
    PATIENTLY.block_until("one healthy target for each job", || {
        let answer = request(namespace, "GET /api/v1/targets?state=active")?.send()?;
        let targets = answer["data"]["activeTargets"].as_array().unwrap();

        let healthy = targets.iter().filter(|target| target["health"] == "up");
        let mut jobs: Vec<_> = healthy.filter_map(|target| target["scrapePool"].as_str()).collect();
        jobs.sort();
        if jobs == ["api-server", "cadvisor", "kubelet", "pods"] {
            Ok(())
        } else {
            Err(format!("{answer:#}"))
        }
    });
}

struct Prometheus;

impl Program for Prometheus {
    fn write(&self, namespace: &Namespace<'_>, word: &str) -> Result<(), String> {
        let request =
            request(namespace, "POST /api/v1/write")?.header("Content-Type: application/x-protobuf");
        request.send_bytes(&remote_write(&format!("{WORD_METRIC}{word}"))).map(drop)
    }

    fn read(&self, namespace: &Namespace<'_>) -> Result<Vec<String>, String> {
        let metrics = request(namespace, "GET /api/v1/label/__name__/values")?.send()?;
        Ok(texts(&metrics["data"])
            .filter_map(|name| name.strip_prefix(WORD_METRIC))
            .map(str::to_owned)
            .collect())
    }
}

fn request(namespace: &Namespace<'_>, line: &str) -> Result<Request, String> {
    Request::new(namespace, "prometheus", line)
}

/// The body of a remote write with one sample of `metric`, now: a protobuf message in Snappy's block format.
fn remote_write(metric: &str) -> Vec<u8> {
    const TIMESTAMP_FIELD: u8 = 2 << 3;
    let now = jiff::Timestamp::now().as_millisecond().unsigned_abs();

    let label = [field(1, b"__name__"), field(2, metric.as_bytes())].concat();
    let sample = [vec![TIMESTAMP_FIELD], varint(now)].concat();
    let series = [field(1, &label), field(2, &sample)].concat();
    let message = field(1, &series);

    // Snappy takes up to 60 bytes as they are, after their length and a tag that repeats it.
    assert!(message.len() <= 60, "{metric} is too long");
    let length = message.len() as u8;
    [vec![length, (length - 1) << 2], message].concat()
}

/// A protobuf field that holds a text or a message.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2], &varint(content.len() as u64)[..], content].concat()
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
