//! Changes of the node's pods on their way from the informer, which cannot wait, to the pods' workers.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::object::Encoded;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// What has become of a pod in the API.
pub enum News {
    Present(Arc<Encoded>),
    Gone(Arc<Encoded>),
}

/// Holds at most three items for each pod, however often it changes: its latest revision, its deletion, and its return
/// after a restore.
#[derive(Default)]
pub struct Inbox {
    waiting: Mutex<Waiting>,
    filled: Notify,
}

#[derive(Default)]
struct Waiting {
    /// In the order of each pod's first item, so a deleted pod comes before its successor of the same name.
    pods: Vec<Vec<News>>,
    /// Positions in `pods`, by UID.
    positions: HashMap<String, usize>,
}

impl Inbox {
    /// Adds an item in place of those that it supersedes.
    pub fn add(&self, news: News) {
        let (News::Present(pod) | News::Gone(pod)) = &news;
        let Waiting { pods, positions } = &mut *self.waiting.lock();
        let position = *positions.entry(pod.uid().to_owned()).or_insert_with(|| {
            pods.push(Vec::new());
            pods.len() - 1
        });

        let items = &mut pods[position];
        let is_gone = |item: &News| matches!(item, News::Gone(_));
        if !is_gone(&news) {
            items.pop_if(|last| !is_gone(last));
        } else if let Some(earlier_deletion) = items.iter().position(is_gone) {
            items.truncate(earlier_deletion);
        }
        items.push(news);
        self.filled.notify_one();
    }

    /// Waits for an addition, and takes all items. Safe to cancel.
    pub async fn take(&self) -> Vec<News> {
        self.filled.notified().await;
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.pods.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use serde_json::json;

    use super::*;

    /// A word is `+` for present or `-` for gone, a letter for the UID, and the revision.
    fn parse(word: &str) -> News {
        let body = json!({"metadata": {"name": "p", "uid": &word[1..2]}}).to_string();
        let pod = Arc::new(Encoded::new(body.into(), word[2..].parse().unwrap(), |_| vec![]).unwrap());
        if word.starts_with('+') { News::Present(pod) } else { News::Gone(pod) }
    }

    fn show(news: &News) -> String {
        match news {
            News::Present(pod) => format!("+{}{}", pod.uid(), pod.resource_version),
            News::Gone(pod) => format!("-{}{}", pod.uid(), pod.resource_version),
        }
    }

    #[test]
    fn revisions_replace_each_other_and_no_deletion_or_return_is_lost() {
        let inbox = Inbox::default();
        for (added, want) in [
            ("+a1 +b2 +a3 +a4", "+a4 +b2"),
            ("+a1 +a2 -a3 +b4", "+a2 -a3 +b4"),
            ("+a5 -a6 +a1 +a2", "+a5 -a6 +a2"),
            ("+a5 -a6 +a1 -a2", "+a5 -a2"),
        ] {
            added.split(' ').for_each(|word| inbox.add(parse(word)));

            let taken: Vec<String> = inbox.take().now_or_never().unwrap().iter().map(show).collect();
            assert_eq!(taken.join(" "), want, "{added}");
            assert!(inbox.take().now_or_never().is_none(), "{added}");
        }
    }
}
