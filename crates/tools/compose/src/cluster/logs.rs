//! Prints the output of a project's containers.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use api::value::Read;
use futures::stream::FuturesUnordered;
use futures::{AsyncBufReadExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::api::LogParams;
use serde_json::Value;

use super::namespace::{Namespace, POLL_INTERVAL};
use super::state::container_status;
use crate::names::{SERVICE_LABEL, annotation, label, name_of};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Logs {
    /// Keep printing, also for containers that start later
    #[arg(long, short)]
    follow: bool,
    /// Only the last lines of each container
    #[arg(long, short = 'n', value_name = "LINES")]
    tail: Option<u32>,
    /// Print the time of each line
    #[arg(long, short)]
    timestamps: bool,
    /// The services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

impl Logs {
    pub async fn run(&self, namespace: &Namespace) -> Result<()> {
        let mut pods = namespace.pods(&self.services).await?;
        let chosen: BTreeSet<String> = pods.iter().map(|pod| label(pod, SERVICE_LABEL).to_owned()).collect();
        // A container without an ID has not run yet.
        let mut seen = BTreeSet::from([String::new()]);
        let mut streams = FuturesUnordered::new();
        loop {
            pods.retain(|pod| self.services.is_empty() || chosen.contains(label(pod, SERVICE_LABEL)));
            pods.retain(|pod| seen.insert(container_status(pod).text("containerID").to_owned()));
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
                    eprintln!("isopod: failed to follow a container's log: {error:#}")
                });
            }
            terminal::check_written()?;
            tokio::time::sleep_until(next_look).await;
            pods = namespace.pods(&[]).await?;
        }
    }

    async fn copy(&self, namespace: &Namespace, pod: Value) -> Result<()> {
        let service = annotation(&pod, SERVICE_LABEL);
        let options = LogParams {
            container: Some(label(&pod, SERVICE_LABEL).to_owned()),
            follow: self.follow,
            tail_lines: self.tail.map(i64::from),
            timestamps: self.timestamps,
            ..LogParams::default()
        };
        let pods = kube::Api::<Pod>::namespaced(namespace.api.kube().clone(), &namespace.name);
        let stream = pods.log_stream(name_of(&pod), &options).await;
        let mut stream = Box::pin(stream.with_context(|| format!("read the log of {service}"))?);

        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).await? > 0 {
            terminal::print_line!("{service} | {}", String::from_utf8_lossy(&line).trim_end_matches('\n'));
            line.clear();
        }
        Ok(())
    }
}
