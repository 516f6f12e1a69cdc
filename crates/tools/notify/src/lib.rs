//! Sends notifications to a webhook (`--notify-url`) when a problem that the crate `health` finds has lasted for a
//! while, and when the problem ends.
//!
//! One server posts the cluster's `problems`. Every server itself posts a slow `start` and `outages` of the store, and
//! sends its `heartbeat`. A `ledger` tracks which problems have been posted, an `outbox` decides when to try posting,
//! and the `channel` delivers the `message` to the `webhook`. Commands leave `announcements` for the server that posts
//! the problems.
//!
//! # Invariants
//!
//! - A problem is not resolved merely because its check failed.
//! - No error repeats a URL, which may hold a token.

#![forbid(unsafe_code)]

mod announcements;
mod channel;
mod heartbeat;
mod ledger;
mod message;
mod outages;
mod outbox;
mod problems;
mod start;
#[cfg(test)]
mod tests;
mod webhook;

use std::time::Duration;

pub use announcements::announce;
use client::{Client, JsonApi, LeaderElection};
use futures::future::OptionFuture;
use membership::tasks::{Task, Tasks};
pub use start::report_slow_start;
use tokio_util::sync::CancellationToken;
pub use webhook::Webhook;

use crate::channel::Channel;
use crate::heartbeat::Heartbeat;
use crate::message::Message;

/// The API path at which a POST makes the server send test notifications, by [`Notifier::test`].
pub const TEST_PATH: &str = "/isopod/v1/notifications/test";
/// The name under which sending notifications appears in a server's list of background tasks.
const NOTIFICATIONS: &str = "notifications";
/// The name under which sending heartbeats appears in a server's list of background tasks.
const HEARTBEAT: &str = "heartbeat";

#[derive(Clone)]
pub struct Config {
    /// The URL that problems are posted to (`--notify-url`); `None` turns notifications off.
    pub webhook: Option<Webhook>,
    /// The URL that is requested regularly while the cluster works (`--notify-heartbeat-url`); `None` turns heartbeats
    /// off.
    pub heartbeat: Option<Webhook>,
    /// How long a problem must last before it is posted.
    pub delay: Duration,
    /// This server's name, which each message gives as its sender.
    pub server_name: String,
}

/// Whether the cluster is known to have no `--notify-url`; false if the server cannot be asked. The flag is
/// cluster-wide, so any server can tell.
pub async fn is_off(api: &JsonApi) -> bool {
    api.get_as::<Vec<Task>>(membership::tasks::PATH).await.is_ok_and(|tasks| !posts_messages(&tasks))
}

fn posts_messages(tasks: &[Task]) -> bool {
    tasks.iter().any(|task| task.name == NOTIFICATIONS)
}

/// Sends one server's notifications and heartbeats. While it exists, they appear in the server's list of background
/// tasks.
pub struct Notifier {
    channel: Option<Channel>,
    heartbeat: Option<Heartbeat>,
    delay: Duration,
    tasks: Tasks,
}

impl Notifier {
    pub fn new(config: Config, tasks: &Tasks) -> Notifier {
        let Config { webhook, heartbeat, delay, server_name } = config;
        Notifier {
            channel: webhook.map(|webhook| Channel::new(webhook, server_name, tasks.register(NOTIFICATIONS))),
            heartbeat: heartbeat.map(|webhook| Heartbeat { webhook, task: tasks.register(HEARTBEAT) }),
            delay,
            tasks: tasks.clone(),
        }
    }

    /// Posts the cluster's problems and the outages of its datastore to the webhook, and sends heartbeats, each if it
    /// is configured, until `shutdown`. `election` chooses the one server that posts the cluster's problems; it is
    /// `None` in a cluster with a single server.
    pub async fn run(&self, client: &Client, election: Option<LeaderElection>, shutdown: CancellationToken) {
        let kube = client.kube();
        let channel = self.channel.as_ref();
        let problems = channel.map(|channel| problems::run(channel, self.delay, client, election, &shutdown));
        let outages = channel.map(|channel| outages::run(channel, self.delay, &kube));
        let heartbeat = self.heartbeat.as_ref().map(|heartbeat| heartbeat.run(&kube));

        tokio::join!(
            OptionFuture::from(problems),
            shutdown.run_until_cancelled(OptionFuture::from(outages)),
            shutdown.run_until_cancelled(OptionFuture::from(heartbeat)),
        );
    }

    /// Sends a test message and a heartbeat, each if it is configured. Returns the statuses of their background tasks,
    /// which hold the outcomes.
    pub async fn test(&self) -> Vec<Task> {
        // Both report their outcomes as tasks.
        if let Some(channel) = &self.channel {
            let _ =
                channel.send(&Message::new(&channel.server_name, "test", "Notifications arrive here.")).await;
        }
        if let Some(heartbeat) = &self.heartbeat {
            let _ = heartbeat.send().await;
        }

        let mut tasks = self.tasks.list();
        tasks.retain(|task| [NOTIFICATIONS, HEARTBEAT].contains(&task.name.as_str()));
        tasks
    }
}
