//! Prints the output of a project's containers.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use futures::stream::FuturesUnordered;
use futures::{AsyncBufReadExt, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::LogParams;

use super::changes::POLL_INTERVAL;
use super::exec::replicas;
use super::project::Namespace;
use super::state::{container_id, is_stopped};
use crate::names::{SERVICE_LABEL, object_name};
use crate::object::{Meta, service_of};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Logs {
    /// Keep printing, also for containers that start later
    #[arg(long, short)]
    follow: bool,
    /// Only the last lines of each container
    #[arg(long, short = 'n', value_name = "LINES", default_value = "all", value_parser = lines)]
    tail: u32,
    /// Only the lines after a time, such as 2026-01-02T13:00:00Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only the lines before a time
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "follow")]
    until: Option<Timestamp>,
    /// Leave out the name of the service
    #[arg(long)]
    no_log_prefix: bool,
    /// The replica of one service, counted from 1
    #[arg(long)]
    index: Option<usize>,
    /// Print the time of each line
    #[arg(long, short)]
    timestamps: bool,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

const ALL_LINES: u32 = u32::MAX;

fn lines(text: &str) -> Result<u32> {
    Ok(if text == "all" { ALL_LINES } else { text.parse()? })
}

fn time(text: &str) -> Result<Timestamp> {
    match terminal::duration::parse(text) {
        Ok(age) => Ok(Timestamp::now().checked_sub(age)?),
        Err(_) => {
            text.parse().context("expected a duration such as 10m, or a time such as 2026-01-02T13:00:00Z")
        }
    }
}

/// A container that has crashed or finished still has its log.
fn replica_with_log(pods: Vec<Pod>, service: &str, index: Option<usize>) -> Result<Pod> {
    let mut pods = replicas(pods, service, index)?.into_iter();
    pods.find(|pod| !container_id(pod).is_empty())
        .with_context(|| format!("this replica of the service {service} has not run yet"))
}

impl Logs {
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        if self.index.is_some() {
            ensure!(self.services.len() == 1, "--index needs exactly one service");
            let pod = replica_with_log(namespace.pods().await?, &self.services[0], self.index)?;
            return self.copy(namespace, pod).await;
        }

        // The right to read logs does not include that to list workloads.
        let workloads = namespace.workloads().await.unwrap_or_default();
        for service in workloads.iter().filter(|workload| is_stopped(workload)).map(service_of) {
            if self.services.is_empty() || self.services.iter().any(|name| name == service) {
                terminal::note!("note: {service} is stopped, and its log was removed with its pod");
            }
        }

        let mut pods = namespace.pods().await?;
        let chosen: Vec<String> = self.services.iter().map(|service| object_name(service)).collect();
        for (service, member) in self.services.iter().zip(&chosen) {
            let exists = pods.iter().any(|pod| pod.member() == member);
            ensure!(exists, "the project has no container of a service {service}");
        }

        // A container without an ID has not run yet.
        let mut seen = BTreeSet::from([String::new()]);
        let mut streams = FuturesUnordered::new();
        loop {
            pods.retain(|pod| chosen.is_empty() || chosen.iter().any(|member| member == pod.member()));
            pods.retain(|pod| seen.insert(container_id(pod).to_owned()));
            if !self.follow {
                for pod in pods {
                    self.copy(namespace, pod).await?;
                }
                return Ok(());
            }

            streams.extend(pods.into_iter().map(|pod| self.copy(namespace, pod)));
            let next_look = tokio::time::Instant::now() + 4 * POLL_INTERVAL;
            while let Ok(Some(outcome)) = tokio::time::timeout_at(next_look, streams.next()).await {
                outcome.unwrap_or_else(|error| {
                    terminal::note!("isopod: failed to follow a container's log: {error:#}")
                });
            }
            terminal::check_written()?;
            tokio::time::sleep_until(next_look).await;
            pods = namespace.pods().await?;
        }
    }

    async fn copy(&self, namespace: &Namespace, pod: Pod) -> Result<()> {
        let service = pod.annotation(SERVICE_LABEL);
        let options = LogParams {
            container: Some(pod.member().to_owned()),
            follow: self.follow,
            tail_lines: (self.tail != ALL_LINES).then_some(self.tail.into()),
            since_time: self.since,
            timestamps: true,
            ..LogParams::default()
        };
        let stream = super::streams::pods(namespace).log_stream(pod.name(), &options).await;
        let mut stream = Box::pin(stream.with_context(|| format!("read the log of {service}"))?);

        let prefix = if self.no_log_prefix { String::new() } else { format!("{service} | ") };
        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).await? > 0 {
            let stamped = String::from_utf8_lossy(&line);
            let stamped = stamped.trim_end_matches('\n');
            let parts = stamped
                .split_once(' ')
                .and_then(|(time, text)| Some((time.parse::<Timestamp>().ok()?, text)));
            // A log keeps its colours, so it is not escaped.
            let text = match parts {
                Some((time, _)) if self.until.is_some_and(|until| time > until) => break,
                Some((_, text)) if !self.timestamps => text,
                _ => stamped,
            };
            terminal::write_bytes(format!("{prefix}{text}\n").as_bytes());
            line.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_crashed_replica_has_a_log_and_one_that_never_ran_has_none() {
        let pods = [("web-1", None), ("web-0", Some("containerd://a"))].map(|(name, id)| {
            typed::<Pod>(json!({"metadata": {"name": name, "labels": {SERVICE_LABEL: "web"}},
                "status": {"containerStatuses": [{"name": "web", "containerID": id, "state": {"waiting": {}}}]}}))
        });
        let replica = |index| replica_with_log(pods.to_vec(), "web", Some(index));

        assert_eq!(replica(1).unwrap().name(), "web-0");
        assert!(replica(2).is_err() && replica(3).is_err());
    }
}
