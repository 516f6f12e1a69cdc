//! Messages from commands, such as the outcome of an update.
//!
//! A command may run on a laptop, which does not know the URL. It leaves its message in a ConfigMap of `kube-system`,
//! where only administrators write. The server that posts the problems posts the message, and then removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use backoff::{Backoff, Delays};
use client::JsonApi;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::channel::{Channel, RETRY_DELAY_MAX};
use crate::message::{Message, divide};

/// Each key is a Unix time in nanoseconds. Each value is a line with the subject, followed by the text.
const PATH: &str = "/api/v1/namespaces/kube-system/configmaps/isopod-announcements";
/// Older messages are dropped, so that they do not pile up while notifications are off.
const AGE_MAX: SignedDuration = SignedDuration::from_hours(24);
/// Receivers limit bursts.
const MESSAGES_AT_ONCE: usize = 4;

/// Has a message posted, if the cluster's notifications are on. It leaves the cluster, so it must quote no log. A
/// text that is too long for one message becomes several.
pub async fn announce(api: &JsonApi, subject: &str, text: &str) -> Result<()> {
    let empty =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "isopod-announcements"}});
    let stored = api.apply(&format!("{PATH}?fieldManager=isopod"), &empty).await?;

    let keys = stored["data"].as_object().into_iter().flat_map(Map::keys);
    let mut data: Map<_, _> =
        keys.filter(|key| !is_recent(key)).map(|key| (key.clone(), Value::Null)).collect();
    for (time, part) in (Timestamp::now().as_nanosecond()..).zip(divide(subject, text)) {
        data.insert(time.to_string(), format!("{subject}\n{part}").into());
    }
    api.merge_patch(PATH, &json!({"data": data})).await?;
    Ok(())
}

fn is_recent(key: &str) -> bool {
    key.parse::<i128>().is_ok_and(|time| time > (Timestamp::now() - AGE_MAX).as_nanosecond())
}

/// Posts what [`announce`] has stored.
pub struct Announcer<'a> {
    channel: &'a Channel,
    /// The keys to remove. A store that takes no writes must not make a message repeat.
    done: BTreeSet<String>,
    retries: Delays,
    paused_until: Instant,
}

impl Announcer<'_> {
    pub fn new(channel: &Channel, retry_delay: Duration) -> Announcer<'_> {
        let retries = Backoff::new(retry_delay, RETRY_DELAY_MAX).delays();
        Announcer { channel, done: BTreeSet::new(), retries, paused_until: Instant::now() }
    }

    pub async fn update(&mut self, api: &JsonApi) -> Result<()> {
        if Instant::now() < self.paused_until {
            return Ok(());
        }
        let stored: Option<ConfigMap> = api.find_as(PATH).await?;
        self.post(stored.and_then(|stored| stored.data).unwrap_or_default()).await;

        if !self.done.is_empty() {
            let removed: Map<_, _> = self.done.iter().map(|key| (key.clone(), Value::Null)).collect();
            api.merge_patch(PATH, &json!({"data": removed})).await?;
        }
        Ok(())
    }

    /// Posts the oldest messages that have not arrived yet.
    pub async fn post(&mut self, mut stored: BTreeMap<String, String>) {
        self.done =
            stored.keys().filter(|key| self.done.contains(*key) || !is_recent(key)).cloned().collect();
        stored.retain(|key, _| !self.done.contains(key));

        for (key, value) in stored.into_iter().take(MESSAGES_AT_ONCE) {
            let (subject, text) = value.split_once('\n').unwrap_or((&value, ""));
            if let Err(error) =
                self.channel.send(&Message::new(&self.channel.server_name, subject, text)).await
            {
                tracing::warn!(%error, subject, "failed to post a notification to --notify-url; trying again later");
                self.paused_until = Instant::now() + self.retries.next_delay();
                return;
            }
            self.retries.reset();
            self.done.insert(key);
        }
    }
}
