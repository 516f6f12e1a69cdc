//! Since when each problem is known, and whether it has been posted. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use health::Notices;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// With [`TEXT_BYTES_MAX`], this keeps the ledger within a ConfigMap.
const ENTRIES_MAX: usize = 500;
/// So that one namespace leaves room for the problems of the others.
const NAMESPACE_ENTRIES_MAX: usize = 50;
/// The entries that are kept free for nodes, servers and their disks.
const RESERVED_ENTRIES: usize = 100;
const TEXT_BYTES_MAX: usize = 400;
const REMIND_AFTER: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    text: String,
    since: Timestamp,
    #[serde(default)]
    stage: Stage,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    absent_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reminded_at: Option<Timestamp>,
    /// For a problem of several nodes: the keys of the single problems that it stands for.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    members: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Stage {
    #[default]
    New,
    /// It has lasted long enough, and the receiver has yet to take it.
    Due,
    Posted,
}

/// One line of a message.
#[derive(Debug, PartialEq)]
pub struct News {
    pub key: String,
    pub text: String,
    pub has_ended: bool,
    pub is_reminder: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ledger(BTreeMap<String, Entry>);

fn elapsed(since: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(since)).unwrap_or_default()
}

fn shortened(text: &str) -> String {
    match text.char_indices().find(|(at, _)| *at >= TEXT_BYTES_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// That of `object/Service shop/web/` or `disk/a/claim shop/db/`.
fn namespace(key: &str) -> Option<&str> {
    let (kind, object) = key.split_once(' ')?;
    let (namespace, name) = object.split_once('/')?;
    // A node's name is followed by a cause.
    (!name.is_empty() && kind != "object/Node").then_some(namespace)
}

fn is_undecided(notices: &Notices, key: &str) -> bool {
    notices.undecided.iter().any(|start| key.starts_with(start.as_str()))
}

impl Entry {
    fn new(text: &str, since: Timestamp) -> Entry {
        let text = shortened(text);
        Entry {
            text,
            since,
            stage: Stage::New,
            absent_since: None,
            reminded_at: None,
            members: BTreeSet::new(),
        }
    }

    /// A pod in a crash loop looks sound now and then, so a short absence is no end.
    fn has_ended(&self, now: Timestamp, delay: Duration) -> bool {
        self.absent_since.is_some_and(|since| elapsed(since, now) >= delay / 5 * 2)
    }
}

impl Ledger {
    pub fn observe(&mut self, mut notices: Notices, now: Timestamp, delay: Duration) {
        self.replace_members(&mut notices, now);
        for (key, entry) in &mut self.0 {
            let text = notices.problems.get(key);
            let is_undecided = entry.stage != Stage::New && is_undecided(&notices, key);
            entry.absent_since =
                if text.is_some() || is_undecided { None } else { entry.absent_since.or(Some(now)) };

            if let Some(text) = text
                && entry.stage == Stage::New
                && elapsed(entry.since, now) >= delay
            {
                entry.stage = Stage::Due;
                entry.text = shortened(text);
            }
        }
        self.0.retain(|_, entry| entry.stage != Stage::New || !entry.has_ended(now, delay));
        self.remind(&notices, now, delay);

        for (key, text) in notices.problems {
            if self.has_room_for(&key) {
                self.0.entry(key).or_insert_with(|| Entry::new(&text, now));
            }
        }
    }

    /// Replaces the problems that belong to a group by that group's entry. The entry stays the same while nodes join
    /// and leave the group, and lasts until the last member's problem ends.
    fn replace_members(&mut self, notices: &mut Notices, now: Timestamp) {
        let mut texts = BTreeMap::new();
        for (number, group) in std::mem::take(&mut notices.groups).into_iter().enumerate() {
            let known = self.0.iter().find(|(_, entry)| !entry.members.is_disjoint(&group.keys));
            let key =
                known.map_or_else(|| format!("nodes/{}-{number}/", now.as_second()), |(key, _)| key.clone());
            if known.is_some() || self.has_room_for(&key) {
                let entry = self.0.entry(key.clone()).or_insert_with(|| Entry::new(&group.text, now));
                entry.members.extend(group.keys);
                texts.insert(key, group.text);
            }
        }

        for (key, entry) in self.0.iter_mut().filter(|(_, entry)| !entry.members.is_empty()) {
            let is_open =
                |member: &&String| notices.problems.contains_key(*member) || is_undecided(notices, member);
            let open: BTreeSet<String> = entry.members.iter().filter(is_open).cloned().collect();
            if open.is_empty() {
                continue;
            }

            let mut single: Vec<String> =
                open.iter().filter_map(|member| notices.problems.remove(member)).collect();
            notices.problems.extend(texts.remove(key).or(single.pop()).map(|text| (key.clone(), text)));
            // A member that was posted before it joined the group has not ended.
            notices.undecided.extend(open.iter().chain([key]).cloned());
            entry.members = open;
        }
    }

    /// Repeats all lasting problems together, so that reminders take one message a day.
    fn remind(&mut self, notices: &Notices, now: Timestamp, delay: Duration) {
        let posted = self.0.iter_mut().filter(|(_, entry)| entry.stage == Stage::Posted);
        let lasting =
            Vec::from_iter(posted.filter_map(|(key, entry)| Some((entry, notices.problems.get(key)?))));
        let silence = |entry: &Entry| match entry.reminded_at {
            Some(time) => elapsed(time, now),
            None => elapsed(entry.since, now).saturating_sub(delay),
        };

        if lasting.iter().any(|(entry, _)| silence(entry) >= REMIND_AFTER) {
            for (entry, text) in lasting {
                entry.stage = Stage::Due;
                entry.text = shortened(text);
                entry.reminded_at = Some(now);
            }
        }
    }

    fn has_room_for(&self, key: &str) -> bool {
        let Some(own) = namespace(key) else { return self.0.len() < ENTRIES_MAX };
        self.0.len() < ENTRIES_MAX - RESERVED_ENTRIES
            && self.0.keys().filter(|other| namespace(other) == Some(own)).count() < NAMESPACE_ENTRIES_MAX
    }

    /// What is to be posted, the problems before the ends. A problem that began and ended while the receiver was
    /// down is posted as ended.
    pub fn news(&self, now: Timestamp, delay: Duration) -> Vec<News> {
        let mut news = vec![];
        for (key, entry) in &self.0 {
            let has_ended = entry.has_ended(now, delay);
            if has_ended || entry.stage == Stage::Due {
                news.push(News {
                    key: key.clone(),
                    text: entry.text.clone(),
                    has_ended,
                    is_reminder: entry.reminded_at.is_some(),
                });
            }
        }
        // A message has room for few lines, and a machine's problem often explains the others.
        news.sort_by_key(|news| (news.has_ended, news.is_reminder, namespace(&news.key).is_some()));
        news
    }

    pub fn posted(&mut self, news: &[News]) {
        for News { key, has_ended, .. } in news {
            if *has_ended {
                self.0.remove(key);
            } else if let Some(entry) = self.0.get_mut(key) {
                entry.stage = Stage::Posted;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(300);

    /// A character for each minute: `x` broken, `.` sound, `?` undecided. The server restarts every minute, and the
    /// receiver is down before the minute `up_from`. In the result, `P` is a posted problem and `E` a posted end.
    fn posts(minutes: &str, up_from: usize) -> String {
        let mut stored = "{}".to_owned();
        let mut posts = String::new();
        for (minute, state) in minutes.chars().enumerate() {
            let now = Timestamp::from_second(minute as i64 * 60).unwrap();
            let mut notices = Notices::default();
            notices
                .problems
                .extend((state == 'x').then(|| ("disk/a/".to_owned(), format!("for {minute} minutes"))));
            notices.undecided.extend((state == '?').then(|| "disk/".to_owned()));

            let mut ledger: Ledger = serde_json::from_str(&stored).unwrap();
            ledger.observe(notices, now, DELAY);
            let news = if minute < up_from { vec![] } else { ledger.news(now, DELAY) };
            posts.push(news.first().map_or('-', |news| if news.has_ended { 'E' } else { 'P' }));
            ledger.posted(&news);
            stored = serde_json::to_string(&ledger).unwrap();
        }
        posts
    }

    #[test]
    fn a_lasting_problem_and_its_end_are_posted_once() {
        assert_eq!(posts("xxxxxxxx....", 0), "-----P----E-");
        assert_eq!(posts("xxxxx...xx..", 0), "------------");
        assert_eq!(posts("xx.x.xx.x.x.", 0), "-----P------");
    }

    #[test]
    fn what_cannot_be_checked_neither_begins_nor_ends() {
        assert_eq!(posts("xxxxxx????...", 0), "-----P------E");
        assert_eq!(posts("x??????x.....", 0), "-------------");
    }

    #[test]
    fn a_receiver_that_was_down_gets_what_it_missed() {
        assert_eq!(posts("xxxxxxxxxxx", 9), "---------P-");
        assert_eq!(posts("xxxxxx.....", 9), "---------E-");
    }

    #[test]
    fn many_broken_objects_hide_neither_other_namespaces_nor_machines() {
        for (namespaces, key) in
            [(1, "object/Service shop/web/"), (20, "object/Node a/node-down/"), (20, "server/a/down/")]
        {
            let many = (0..1000).map(|number| format!("object/Job n{}/{number}/", number % namespaces));
            let problems = many.chain([key.to_owned()]).map(|key| (key, String::new())).collect();

            let mut ledger = Ledger::default();
            ledger.observe(Notices { problems, ..Notices::default() }, Timestamp::UNIX_EPOCH, DELAY);
            assert!(ledger.0.contains_key(key), "{key}");
        }
    }

    /// The posted lines, each with its minute. The `down` nodes of a minute are a group if there are three of them,
    /// and the node 99 is down from the minute `late` on, for a reason of its own.
    fn posts_about_nodes(down: &[usize], late: usize) -> Vec<String> {
        let key = |node: usize| format!("object/Node n{node}/node-down/");
        let (mut stored, mut posts) = ("{}".to_owned(), Vec::new());
        for (minute, number) in down.iter().copied().enumerate() {
            let mut notices = Notices::default();
            let nodes = (0..number).chain((minute >= late).then_some(99));
            notices.problems.extend(nodes.map(|node| (key(node), format!("n{node}"))));
            if number >= 3 {
                let keys = (0..number).map(key).collect();
                notices.groups.push(health::NoticeGroup { keys, text: format!("{number} nodes") });
            }

            let now = Timestamp::from_second(minute as i64 * 60).unwrap();
            let mut ledger: Ledger = serde_json::from_str(&stored).unwrap();
            ledger.observe(notices, now, DELAY);
            let news = ledger.news(now, DELAY);
            let sign = |news: &News| if news.has_ended { '-' } else { '+' };
            posts.extend(news.iter().map(|news| format!("{minute}: {}{}", sign(news), news.text)));
            ledger.posted(&news);
            stored = serde_json::to_string(&ledger).unwrap();
        }
        posts
    }

    #[test]
    fn a_group_is_posted_once_however_its_size_changes() {
        let sizes = [2, 9, 25, 25, 24, 25, 25, 30, 12, 3, 2, 2, 2, 2, 2, 2, 2, 1, 0, 0, 0, 0];
        assert_eq!(posts_about_nodes(&sizes, usize::MAX), ["6: +25 nodes", "20: -25 nodes"]);
    }

    #[test]
    fn a_group_neither_hides_another_dead_node_nor_ends_a_member_that_was_posted_before() {
        assert_eq!(posts_about_nodes(&[5; 14], 7), ["5: +5 nodes", "12: +n99"]);

        let sizes = [1, 1, 1, 1, 1, 1, 4, 4, 4, 4, 4, 4, 0, 0, 0];
        assert_eq!(
            posts_about_nodes(&sizes, usize::MAX),
            ["5: +n0", "11: +4 nodes", "14: -4 nodes", "14: -n0"]
        );
    }

    #[test]
    fn the_first_stored_format_is_read() {
        let stored = r#"{"disk/a/data/":{"text":"Full.","since":"2020-01-01T00:00:00Z","stage":"posted","absentSince":"2020-01-02T00:00:00Z"},
            "object/Deployment shop/web/":{"text":"Crash.","since":"2020-01-01T00:00:00Z","stage":"due"},
            "server/a/snapshot/":{"text":"Failed.","since":"2020-01-01T00:00:00Z","stage":"new"}}"#;
        let news = serde_json::from_str::<Ledger>(stored).unwrap().news(Timestamp::now(), DELAY);
        let lines: Vec<_> = news.iter().map(|news| (news.text.as_str(), news.has_ended)).collect();
        assert_eq!(lines, [("Crash.", false), ("Full.", true)]);
    }

    #[test]
    fn a_stored_group_keeps_its_members() {
        let stored = include_str!("../released/ledger-with-group.json");
        let ledger: Ledger = serde_json::from_str(stored).unwrap();

        assert_eq!(ledger.0.values().map(|entry| entry.members.len()).collect::<Vec<_>>(), [3]);
        assert_eq!(serde_json::json!(ledger), serde_json::from_str::<serde_json::Value>(stored).unwrap());
    }

    #[test]
    fn a_problem_that_lasts_is_posted_again_every_day() {
        let posts = posts(&"x".repeat(3000), 0);
        assert_eq!(Vec::from_iter(posts.match_indices('P').map(|(minute, _)| minute)), [5, 1445, 2885]);
    }
}
