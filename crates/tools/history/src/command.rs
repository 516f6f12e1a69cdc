//! `isopod history`: its arguments and its output.

use std::fmt::Write as _;

use application::Application;
use application::versions::read_labels;
use futures::future::BoxFuture;
use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use terminal::printable;

use crate::applications::Filter;
use crate::changes::{self, Change};
use crate::client::{Client, Error};
pub use crate::command_error::CommandError;
use crate::entry::{Action, Entry};
use crate::query::{Category, LIMIT_MAX, Query};
use crate::{hint, last_lines, routine};

/// Without `--since` or `--limit`.
const ENTRIES: usize = 100;
/// A row with a longer name is not aligned, so that it does not widen all the others.
const COLUMN_MAX: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Json,
    Yaml,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// One object, such as deployment/web, a kind, or an application [default: all that you may read]
    #[arg(value_name = "KIND[/NAME]|APPLICATION")]
    object: Option<String>,
    #[arg(hide = true)]
    name: Option<String>,
    /// Namespace [default: that of the kubeconfig for one object, otherwise all]
    #[arg(long, short)]
    namespace: Option<String>,
    /// All namespaces, as is the default without a name
    #[arg(long, short = 'A', conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Only entries from this time on: 12h or 2d ago, "2026-05-01 22:00" in local time, or 2026-05-01T20:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only entries up to this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// Only what this user did
    #[arg(long)]
    user: Option<String>,
    /// Only these kinds of entries
    #[arg(long, value_delimiter = ',')]
    only: Vec<Category>,
    /// Leave out the changes that the cluster's own components made
    #[arg(long)]
    skip_system: bool,
    /// Show every changed field in full, and a workload's last lines and usage [default: for one object]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    diff: Option<bool>,
    /// Only the newest N entries [default: 100, or all with --since]
    #[arg(long, value_name = "N")]
    limit: Option<std::num::NonZeroUsize>,
    /// Print the object as it was at this time, ready for kubectl apply
    #[arg(long, value_name = "TIME", value_parser = time, requires = "object",
        conflicts_with_all = ["since", "until", "user", "only", "skip_system", "diff", "limit"])]
    at: Option<Timestamp>,
    /// Only an application's list of changes, whose IDs isopod undo --change takes
    #[arg(long, requires = "object", conflicts_with_all = ["name", "at", "user", "only", "skip_system", "diff"])]
    list: bool,
    /// Output format [default: a table, or yaml with --at]
    #[arg(long, short)]
    output: Option<Format>,
}

/// Reads an application's list of changes. The crate `changes` does that, and depends on this one.
pub type ReadChanges = fn(kube::Client, Application) -> BoxFuture<'static, Result<Vec<Change>, String>>;

/// The application that the command is about.
struct Subject {
    filter: Filter,
    changes: Vec<Change>,
}

pub struct Output {
    pub text: String,
    /// For standard error.
    pub notes: Vec<String>,
}

/// The zone of `TZ`, or else of the machine.
pub fn local_zone() -> TimeZone {
    let from_file = |path: &str| TimeZone::tzif("local", &std::fs::read(path).ok()?).ok();
    let zone = match std::env::var("TZ") {
        Ok(name) => from_file(&format!("/usr/share/zoneinfo/{}", name.trim_start_matches(':')))
            .or_else(|| TimeZone::posix(&name).ok()),
        Err(_) => from_file("/etc/localtime"),
    };
    zone.unwrap_or(TimeZone::UTC)
}

/// Reads a time on the command line.
pub fn time(text: &str) -> Result<Timestamp, &'static str> {
    let ago = || Timestamp::now().checked_sub(terminal::duration::positive(text).ok()?).ok();
    let local = || local_zone().to_timestamp(text.parse::<civil::DateTime>().ok()?).ok();
    let now = (text == "now").then(Timestamp::now);
    now.or_else(|| text.parse().ok())
        .or_else(ago)
        .or_else(local)
        .ok_or("expected a duration such as 12h or 2d, or a time such as \"2026-05-01 22:00\"")
}

impl Arguments {
    fn query(&self, default_namespace: &str) -> Result<Query, CommandError> {
        let object = self.object.as_deref().unwrap_or_default();
        let (kind, name) = match (object.split_once('/'), &self.name) {
            (None, name) => (object, name.as_deref().unwrap_or_default()),
            (Some((kind, name)), None) if !kind.is_empty() && !name.is_empty() => (kind, name),
            _ => return Err(CommandError::Usage("name one object as KIND/NAME, such as deployment/web")),
        };
        if name.is_empty() && self.at.is_some() {
            return Err(CommandError::Usage("--at needs one object, such as deployment/web"));
        }
        if !name.is_empty() && self.all_namespaces {
            return Err(CommandError::Usage("one object cannot be in all namespaces"));
        }
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            return Err(CommandError::Usage("--since is later than --until"));
        }
        let namespace =
            self.namespace.as_deref().unwrap_or(if name.is_empty() { "" } else { default_namespace });
        Ok(Query {
            user: self.user.clone().unwrap_or_default(),
            only: self.only.clone(),
            skip_system: self.skip_system,
            since: self.since,
            until: self.until,
            ..Query::object(kind, namespace, name)
        })
    }

    pub async fn run(&self, kube: kube::Client, read_changes: ReadChanges) -> Result<Output, CommandError> {
        let query = self.query(kube.default_namespace())?;
        let is_one_word = !query.kind.is_empty() && query.name.is_empty();

        if !self.list {
            match self.answer(kube.clone(), query.clone(), None).await {
                // A word that is no kind may be the name of an application.
                Err(CommandError::History(Error::Refused { code: 400, .. })) if is_one_word => {}
                outcome => return outcome,
            }
        } else if !is_one_word {
            return Err(CommandError::Usage("--list needs the name of an application"));
        }

        let filter = Filter::named(&kube, self.namespace.as_deref(), &query.kind).await?;
        let (changes, failure) = match read_changes(kube.clone(), filter.application.clone()).await {
            Ok(changes) => (changes, None),
            Err(reason) if self.list => return Err(CommandError::Changes(reason)),
            Err(reason) => (Vec::new(), Some(CommandError::Changes(reason).to_string())),
        };
        if self.list {
            return self.list_only(&changes);
        }

        let namespace = filter.application.namespace.clone();
        let query = Query { kind: String::new(), namespace, with_objects: filter.needs_objects(), ..query };
        let mut output = self.answer(kube, query, Some(&Subject { filter, changes })).await?;
        output.notes.extend(failure);
        Ok(output)
    }

    /// The changes within `--since`, `--until` and `--limit`.
    fn select<'a>(&self, changes: &'a [Change]) -> &'a [Change] {
        let end = changes.partition_point(|change| self.until.is_none_or(|until| change.time <= until));
        let start = changes.partition_point(|change| self.since.is_some_and(|since| change.time < since));
        &changes[start.max(end.saturating_sub(self.limit()))..end]
    }

    fn limit(&self) -> usize {
        self.limit.map_or(if self.since.is_some() { usize::MAX } else { ENTRIES }, usize::from)
    }

    fn list_only(&self, changes: &[Change]) -> Result<Output, CommandError> {
        let (selected, zone) = (self.select(changes), local_zone());
        let text = match self.output {
            Some(format) => encode(&serde_json::to_value(selected)?, format)?,
            None => changes::table(selected, |time| clock(time, &zone)),
        };

        let note = match selected.len() {
            0 => Some("no changes".to_owned()),
            shown if shown == self.limit() && shown < changes.len() => {
                Some(format!("these are the newest {shown} changes; --since or --limit shows more"))
            }
            _ => None,
        };
        Ok(Output { text, notes: note.into_iter().collect() })
    }

    async fn answer(
        &self,
        kube: kube::Client,
        mut query: Query,
        subject: Option<&Subject>,
    ) -> Result<Output, CommandError> {
        let filter = subject.map(|subject| &subject.filter);
        let changes = subject.map_or(&[][..], |subject| &subject.changes);
        let (client, zone) = (Client::new(kube.clone()), local_zone());
        if let Some(at) = self.at {
            let past = client.at(&query.kind, &query.namespace, &query.name, at).await?;
            let text = encode(&past.object, self.output.unwrap_or(Format::Yaml))?;
            return Ok(Output { text, notes: past.warnings });
        }
        let limit = self.limit();
        let is_abridged =
            filter.is_some() && self.output.is_none() && self.only.is_empty() && self.user.is_none();
        let is_shown = |entry: &Entry| !(is_abridged && routine::is_routine(entry));

        let (mut entries, mut notes) = (Vec::<Entry>::new(), Vec::new());
        loop {
            query.limit = if filter.is_some() { LIMIT_MAX } else { (limit - entries.len()).min(LIMIT_MAX) };
            let page = client.page(&query).await?;
            let selected =
                page.entries.into_iter().filter(|entry| filter.is_none_or(|filter| filter.selects(entry)));
            entries.extend(selected.map(|entry| Entry { before: None, ..entry }));
            notes.extend(page.warnings);

            let shown = Vec::from_iter((0..entries.len()).filter(|index| is_shown(&entries[*index])));
            match page.next {
                Some(next) if shown.len() < limit => query.before = next,
                next if next.is_some() || shown.len() > limit => {
                    entries.truncate(shown.get(limit).copied().unwrap_or(entries.len()));
                    notes
                        .push(format!("these are the newest {limit} entries; --since or --limit shows more"));
                    break;
                }
                _ => {
                    if entries.is_empty() || self.since.is_some_and(|since| since < page.begins) {
                        let none = if entries.is_empty() { "no entries; " } else { "" };
                        notes.push(format!("{none}the history begins at {}", clock(page.begins, &zone)));
                    }
                    break;
                }
            }
        }
        entries.reverse();
        notes.sort();
        notes.dedup();
        if let hidden @ 1.. = entries.iter().filter(|entry| !is_shown(entry)).count() {
            notes.push(format!("routine entries left out: {hidden}; --only changes,events shows them"));
        }

        if let Some(filter) = filter.filter(|filter| !filter.is_deleted) {
            let hint = filter.hint(changes).filter(|_| self.output.is_none() && self.until.is_none());
            notes.extend(hint.as_deref().map(printable));
        } else if (self.namespace.is_some() || filter.is_some())
            && self.output.is_none()
            && let Some(last) = hint::last_action(&entries, &query.name)
        {
            notes.extend(how_to_undo(&client, last).await?);
        }

        entries.retain(is_shown);
        let with_diffs = self.diff.unwrap_or(!query.name.is_empty());
        if self.output.is_none() && !with_diffs && !query.namespace.is_empty() {
            let labels = read_labels(&::client::JsonApi::new(kube.clone()), &query.namespace).await;
            for change in entries.iter_mut().flat_map(|entry| &mut entry.changes) {
                *change = change.with_labels(&labels);
            }
        }

        let mut text = match self.output {
            Some(format) => encode(&with_changes(&entries, changes)?, format)?,
            None => table(&entries, with_diffs, &zone),
        };
        if is_abridged && !self.select(changes).is_empty() {
            text += &format!("\n{}", changes::table(self.select(changes), |time| clock(time, &zone)));
        }

        let has_details = self.output.is_none() && self.diff != Some(false);
        if has_details && let Some(about) = last_lines::query(&query) {
            match about.send(&::client::JsonApi::new(kube)).await {
                Ok(kept) => {
                    notes.extend(kept.gaps.iter().cloned());
                    text += &last_lines::text(kept, &query, |time| clock(time, &zone));
                }
                Err(error) => notes.push(format!("cannot read last lines and past usage: {error}")),
            }
        }
        Ok(Output { text, notes })
    }
}

/// A sentence with the command that undoes the whole command of which `last` is a write.
pub async fn how_to_undo(client: &Client, last: &Entry) -> Result<Option<String>, Error> {
    let context = client.page(&hint::context(last)).await?.entries;
    let zone = local_zone();
    Ok(hint::undo(last, &context, |time| clock(time, &zone)))
}

/// The entries as JSON. Each write that belongs to one of the `changes` has its ID in the field `change`.
fn with_changes(entries: &[Entry], changes: &[Change]) -> serde_json::Result<serde_json::Value> {
    let mut values = Vec::new();
    for entry in entries {
        let mut value = serde_json::to_value(entry)?;
        if let Some(change) = changes.iter().find(|change| change.revisions.contains(&entry.revision)) {
            value["change"] = change.id.as_str().into();
        }
        values.push(value);
    }
    Ok(values.into())
}

fn encode(value: &serde_json::Value, format: Format) -> serde_json::Result<String> {
    Ok(match format {
        Format::Json => serde_json::to_string_pretty(value)? + "\n",
        Format::Yaml => String::from_utf8_lossy(&apimachinery::codec::encode_yaml(value)).into_owned(),
    })
}

/// As exact as entries are, so that `--at` with it gives the state that the entry left.
pub fn clock(time: Timestamp, zone: &TimeZone) -> String {
    time.to_zoned(zone.clone()).strftime("%Y-%m-%dT%H:%M:%S%.3f").to_string()
}

fn table(entries: &[Entry], with_diffs: bool, zone: &TimeZone) -> String {
    if entries.is_empty() {
        return String::new();
    }
    let cells = |entry: &Entry| {
        let what = match entry.action {
            Action::Created => "created",
            Action::Changed => "changed",
            Action::Deleting => "deleting",
            Action::Deleted => "deleted",
            Action::Restarted => "restart",
            Action::Condition => "condition",
            Action::Event if entry.warning => "warning",
            Action::Event | Action::Gap => "event",
        };
        let namespace = if entry.namespace.is_empty() { "-" } else { &entry.namespace };
        let object = format!("{}/{}", entry.kind.to_lowercase(), entry.name);
        let details = match (entry.action.is_change(), entry.summary()) {
            (false, summary) => summary,
            (true, summary) if summary.is_empty() || with_diffs => format!("by {}", entry.author()),
            (true, summary) => format!("by {}: {summary}", entry.author()),
        };
        [&*clock(entry.time, zone), namespace, &object, what, &details].map(printable)
    };
    let header = ["TIME", "NAMESPACE", "OBJECT", "WHAT", "DETAILS"].map(str::to_owned);
    let rows: Vec<[String; 5]> = std::iter::once(header).chain(entries.iter().map(cells)).collect();

    let fits = |[_, namespace, object, ..]: &[String; 5]| namespace.len().max(object.len()) <= COLUMN_MAX;
    let aligned = terminal::table(rows.iter().filter(|row| fits(row)));
    let mut aligned = aligned.lines().map(str::to_owned);

    let mut out = String::new();
    for (row, entry) in rows.iter().zip(std::iter::once(None).chain(entries.iter().map(Some))) {
        let line = if fits(row) { aligned.next().unwrap_or_default() } else { terminal::table([row]) };
        let _ = writeln!(out, "{line}");
        for change in entry.filter(|_| with_diffs).into_iter().flat_map(|entry| &entry.changes) {
            let _ = writeln!(out, "    {}", printable(&change.path));
            for line in change.lines() {
                let _ = writeln!(out, "      {}", printable(&line));
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diff::FieldChange;

    #[test]
    fn the_table_shows_diffs_and_users_text_as_text() {
        let change = FieldChange { path: "data.a".into(), before: Some(1.into()), after: Some(2.into()) };
        let changed = Entry {
            kind: "ConfigMap".into(),
            namespace: "shop".into(),
            name: "web".into(),
            user: "bob".into(),
            impersonator: "alice".into(),
            client: "kubectl-edit".into(),
            changes: vec![change],
            ..Entry::default()
        };
        let event =
            Entry { action: Action::Event, message: "a\n\x1b[2J".into(), changes: vec![], ..changed.clone() };
        let want = "\
TIME                      NAMESPACE   OBJECT          WHAT      DETAILS
1970-01-01T00:00:00.000   shop        configmap/web   changed   by alice as bob (kubectl-edit)
    data.a
      - 1
      + 2
1970-01-01T00:00:00.000   shop        configmap/web   event     a\\n\\u001b[2J
";
        let entries = [changed, event];
        assert_eq!(table(&entries, true, &TimeZone::UTC), want);
        assert!(table(&entries, false, &TimeZone::UTC).contains("(kubectl-edit): data.a: 1 -> 2\n"));
    }

    #[test]
    fn a_printed_time_is_read_back_exactly() {
        let at = Timestamp::from_millisecond(1_780_000_000_123).unwrap();
        assert_eq!(time(&clock(at, &local_zone())), Ok(at));
        assert_eq!(time(&at.to_string()), Ok(at));
        assert!(time("2d").unwrap() < time("47h").unwrap());
        assert!(time("2026-05-01 22:00").is_ok() && time("last night").is_err());
    }
}
