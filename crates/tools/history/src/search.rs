//! Answers a query from the log, with what the caller may read. All calls block.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use apimachinery::status::{Status, qualified};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::access::{Access, Caller, Kind};
use crate::entry::{Action, Entry, Omission, Page, Past};
use crate::log::Log;
use crate::query::{Category, Query};
use crate::record::{Head, Key, Millis, Record, now, timestamp};
use crate::{diff, hidden, omission, past, select};

/// A page ends early when its changes are larger.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// Of the objects that one object owns, the events of so many recent ones are shown.
const OWNED_MAX: usize = 5000;
const ENCRYPTED: &str = "the history leaves out resources that are encrypted at rest";

/// The order of entries. Revisions alone would not do: a restored snapshot takes them back.
type Position = (Millis, u64);

pub struct Search<'a> {
    log: &'a Log,
    query: Query,
    caller: &'a dyn Caller,
    access: Access<'a>,
    /// `None` also for a custom resource whose definition is gone.
    kind: Option<Kind>,
    begins: Millis,
    warnings: BTreeSet<String>,
    /// The notes of dropped records that the last scan has met.
    notes: Vec<Head>,
    /// Cancelled when nobody waits for the answer any more.
    abandoned: CancellationToken,
}

impl<'a> Search<'a> {
    pub fn new(
        log: &'a Log,
        mut query: Query,
        caller: &'a dyn Caller,
        warnings: BTreeSet<String>,
        abandoned: CancellationToken,
    ) -> Result<Search<'a>, Status> {
        let (kind, mut access) = (caller.kind(&query.kind), Access::new(caller));
        if let Some(kind) = &kind {
            if !kind.is_namespaced {
                query.namespace.clear();
            } else if query.namespace.is_empty() && !query.name.is_empty() {
                return Err(Status::bad_request(format!("a {} needs a namespace", kind.kind)));
            }
            if !query.name.is_empty() && !access.may_read(kind, &query.namespace, &query.name) {
                let why = "its history is shown to those who may get or list it";
                return Err(Status::forbidden(&kind.resource, &kind.group, &query.name, why));
            }
        }
        let begins = log.begins().map_err(unreadable)?;
        Ok(Search { log, query, caller, access, kind, begins, warnings, notes: Vec::new(), abandoned })
    }

    /// Shows `visit` the records from `until` back to `since` in the blocks that have one of `keys`, roughly the newest first.
    /// It may raise `since`.
    fn scan(
        &mut self,
        mut keys: HashSet<u32>,
        (mut since, until): (Millis, Millis),
        mut visit: impl FnMut(&mut Self, Record, &mut Millis),
    ) -> Result<(), Status> {
        const DAMAGED: &str = "a part of the history is damaged on this server's disk";
        if !keys.is_empty() {
            keys.insert(Key::Gap.hash());
        }
        since = since.max(self.begins);
        self.notes.clear();
        for (last, file) in self.log.files_with(&keys, until).map_err(unreadable)? {
            if last < since {
                break;
            }
            let mut found = self.log.read(file);
            self.warnings.extend(found.is_damaged.then(|| DAMAGED.to_owned()));
            found.blocks.retain(|block| keys.is_empty() || block.keys().any(|key| keys.contains(&key)));
            for block in found.blocks.iter().rev().filter(|block| block.first <= until) {
                if self.abandoned.is_cancelled() {
                    return Err(Status::timeout("the search was given up", 0));
                }
                if block.last < since {
                    continue;
                }
                let records = block.records();
                self.warnings.extend(records.is_err().then(|| DAMAGED.to_owned()));
                for record in records.into_iter().flatten().rev() {
                    let head = &record.head;
                    if head.dropped.is_some() {
                        self.notes
                            .extend((head.time >= since && head.since() <= until).then_some(record.head));
                    } else if head.action == Action::Gap && head.time >= since {
                        let (from, to) = (&head.message, timestamp(head.time));
                        self.warnings
                            .insert(format!("a server could not record all writes from {from} to {to}"));
                    } else if (since..=until).contains(&head.time) && !self.log.is_encrypted(head) {
                        visit(self, record, &mut since);
                    }
                }
            }
        }
        Ok(())
    }

    fn is_encrypted(&self, kind: &Kind) -> bool {
        self.log.encryption.covers(&kind.group, &kind.resource)
    }

    fn is_of_kind(&self, head: &Head) -> bool {
        match &self.kind {
            // Events may leave out the version, and with it the group.
            Some(kind) if head.action == Action::Event && head.group.is_empty() => kind.kind == head.kind,
            Some(kind) => kind.kind == head.kind && kind.group == head.group,
            None if self.query.kind.is_empty() => true,
            None => [&head.kind, &head.resource].into_iter().any(|name| {
                let text = &self.query.kind;
                text.eq_ignore_ascii_case(name) || text.eq_ignore_ascii_case(&qualified(name, &head.group))
            }),
        }
    }

    fn is_in_namespace(&self, head: &Head) -> bool {
        let query = &self.query;
        query.namespace.is_empty()
            || query.namespace == head.namespace
            || head.written() == ("", "namespaces") && head.name == query.namespace
            // What happens to nodes concerns every namespace.
            || head.action == Action::Condition && query.kind.is_empty()
            // Whether a kind had namespaces is not known once it is gone.
            || head.namespace.is_empty() && !query.kind.is_empty() && self.kind.is_none()
    }

    fn is_named(&self, head: &Head) -> bool {
        head.name == self.query.name && self.is_of_kind(head) && self.is_in_namespace(head)
    }

    fn shows(&self, category: Category) -> bool {
        self.query.only.is_empty() || self.query.only.contains(&category)
    }

    /// The kinds and names of what the named object has owned. Their events and restarts are part of its story, and so
    /// is what people do to them, such as deleting a pod to restart it.
    fn owned(&mut self) -> Result<HashSet<(String, String)>, Status> {
        let mut owned = HashSet::new();
        let Some(kind) = self.kind.as_ref().filter(|kind| kind.is_namespaced) else { return Ok(owned) };
        if self.query.name.is_empty() || !self.shows(Category::Events) && !self.shows(Category::Restarts) {
            return Ok(owned);
        }
        let owner = (kind.kind.clone(), self.query.name.clone());
        self.scan([Key::Name(&owner.1).hash()].into(), (0, Millis::MAX), |search, record, since| {
            let head = record.head;
            if head.owners.contains(&owner)
                && search.is_in_namespace(&head)
                && search.access.may_see(&head, false)
            {
                owned.insert((head.kind, head.name));
            }
            if owned.len() >= OWNED_MAX {
                *since = Millis::MAX;
            }
        })?;
        Ok(owned)
    }

    fn selects(&mut self, head: &Head, owned: &HashSet<(String, String)>) -> bool {
        let query = &self.query;
        let is_named = !query.name.is_empty() && self.is_named(head);
        let is_meant = match query.name.is_empty() {
            true => self.is_of_kind(head),
            false => {
                let is_told = !head.action.is_change() || query.only.is_empty() && !is_of_system(head);
                is_named || is_told && owned.contains(&(head.kind.clone(), head.name.clone()))
            }
        };
        is_meant
            && self.is_in_namespace(head)
            && (self.shows(Category::of(head.action))
                || head.action.is_deletion() && self.shows(Category::Deletions))
            && (query.user.is_empty() || query.user == head.user || query.user == head.impersonator)
            && !(query.skip_system && head.action.is_change() && is_of_system(head))
            && self.access.may_see(head, is_named)
    }

    /// The dropped records that the last scan would have selected, whoever wrote them.
    fn omissions(&mut self) -> Vec<Omission> {
        let mut found = Vec::new();
        for note in std::mem::take(&mut self.notes) {
            let Some((omission, head)) = omission::read(note, &self.query.name) else { continue };
            if self.selects(&Head { user: self.query.user.clone(), ..head }, &HashSet::new()) {
                found.push(omission);
            }
        }
        found
    }

    fn view(&mut self, head: &Head) -> View {
        if !head.action.is_change() || head.action == Action::Created || self.access.may_see_values(head) {
            return View::Whole;
        }
        View::Only((head.action == Action::Changed).then(|| self.present(head)).flatten())
    }

    /// The object that has the record's name now.
    fn present(&self, head: &Head) -> Option<Value> {
        let kind = Kind {
            group: head.group.clone(),
            resource: head.resource.clone(),
            kind: head.kind.clone(),
            is_namespaced: !head.namespace.is_empty(),
        };
        parse(&self.caller.object(&kind, &head.namespace, &head.name)?)
    }

    pub fn page(mut self) -> Result<Page, Status> {
        let owned = self.owned()?;
        let query = self.query.clone();
        let keys = match (query.name.is_empty(), query.namespace.is_empty()) {
            (false, _) => {
                let names = owned.iter().map(|(_, name)| name).chain([&query.name]);
                names.map(|name| Key::Name(name).hash()).collect()
            }
            // A kind that is gone may have had no namespaces.
            (true, false) if self.kind.is_some() || query.kind.is_empty() => {
                [&*query.namespace, ""].map(|name| Key::Namespace(name).hash()).into()
            }
            (true, _) => HashSet::new(),
        };
        let before = position(&query.before)?;
        let since = query.since.map_or(0, |time| time.as_millisecond());
        let until = query.until.map_or(Millis::MAX, |time| time.as_millisecond()).min(before.0);
        let mut newest = Newest {
            limit: query.limit(),
            with_objects: query.with_objects,
            last_of_each: query.last_of_each,
            ..Newest::default()
        };
        let mut needs_secret_access = false;
        self.scan(keys, (since, until), |search, record, since| {
            let at = (record.head.time, record.head.revision);
            if at < before && newest.wants(at) && search.selects(&record.head, &owned) {
                let view = search.view(&record.head);
                needs_secret_access |=
                    matches!(view, View::Only(_)) && !search.access.may_read_secrets(&record.head.scope.0);
                newest.add(at, record, &view);
                *since = newest.cut.map_or(*since, |(time, _)| time);
            }
        })?;

        let omissions = self.omissions();
        self.warnings.extend(omission::warning(&omissions));
        if newest.entries.values().any(|(entry, _)| entry.values_hidden) {
            self.warnings.insert(hidden::REASON.to_owned());
        }

        match &self.kind {
            // Who asks for objects gets the values of Secrets elsewhere.
            Some(kind) if query.with_objects && kind.group.is_empty() && kind.resource == "secrets" => {}
            None if query.with_objects && query.kind.is_empty() => {
                let encrypted = self.caller.kinds().into_iter().filter(|kind| self.is_encrypted(kind));
                let mut names: BTreeSet<String> =
                    encrypted.map(|kind| qualified(&kind.resource, &kind.group)).collect();
                names.remove("secrets");
                if !names.is_empty() {
                    self.warnings.insert(format!("{ENCRYPTED}: {}", terminal::names(names)));
                }
            }
            Some(kind) if self.is_encrypted(kind) => self.warnings.extend([ENCRYPTED.to_owned()]),
            Some(kind) => {
                self.warnings.extend(select::not_kept(&kind.group, &kind.resource).map(str::to_owned))
            }
            None if !query.kind.is_empty() && newest.entries.is_empty() => {
                return Err(Status::bad_request(format!("the server has no resource type {:?}", query.kind)));
            }
            None => {}
        }
        let oldest = newest.cut.and(newest.entries.keys().next());
        Ok(Page {
            next: oldest.map(|(time, revision)| format!("{time}.{revision}")),
            entries: newest.entries.into_values().rev().map(|(entry, _)| entry).collect(),
            begins: timestamp(self.begins),
            omits_secrets: query.with_objects && self.log.encryption.covers("", "secrets"),
            needs_secret_access,
            omissions: if query.with_objects { omissions } else { Vec::new() },
            warnings: self.warnings.into_iter().collect(),
        })
    }

    /// The named object as the last change up to `at` left it, or else as the first later one found it, or else as it is.
    pub fn past(mut self, at: Millis) -> Result<Past, Status> {
        let (namespace, name) = (self.query.namespace.clone(), self.query.name.clone());
        let what = format!("{} {name:?}", self.kind.as_ref().map_or(&self.query.kind, |kind| &kind.kind));
        if let Some(kind) = &self.kind
            && let Some(why) =
                self.is_encrypted(kind).then_some(ENCRYPTED).or(select::not_kept(&kind.group, &kind.resource))
        {
            return Err(Status::gone(why));
        }
        if at > now() + past::CLOCK_SKEW_MAX {
            return Err(Status::bad_request(format!("{} is in the future", timestamp(at))));
        }
        if at < self.begins {
            return Err(Status::gone(format!("the history reaches back only to {}", timestamp(self.begins))));
        }
        let (mut earlier, mut later): (Option<Record>, Option<Record>) = (None, None);
        self.scan([Key::Name(&name).hash()].into(), (0, Millis::MAX), |search, record, since| {
            let head = &record.head;
            if !head.action.is_change() || !search.is_named(head) || !search.access.may_see(head, true) {
                return;
            }
            let is_after =
                |other: &Record| (head.time, head.revision) > (other.head.time, other.head.revision);
            if head.time > at {
                if !later.as_ref().is_some_and(is_after) {
                    later = Some(record);
                }
            } else if earlier.as_ref().is_none_or(is_after) {
                *since = head.time;
                earlier = Some(record);
            }
        })?;

        // The state at `at` follows from a record only if no write between the two was dropped.
        let (from, to) = match (&earlier, &later) {
            (Some(record), _) => (record.head.time, at),
            (None, later) => (at, later.as_ref().map_or(Millis::MAX, |record| record.head.time)),
        };
        let mut omissions = self.omissions();
        omissions.retain(|omission| {
            let (since, until) = (omission.since.as_millisecond(), omission.until.as_millisecond());
            omission.action.is_change() && from < to && until > from && since <= to
        });
        if let Some(warning) = omission::warning(&omissions) {
            return Err(Status::gone(format!(
                "{what} is not known as it was at {}: {warning}",
                timestamp(at)
            )));
        }

        let source = earlier.as_ref().or(later.as_ref()).map(|record| record.head.clone());
        let json = match (earlier, later) {
            (Some(Record { head, .. }), _) if head.action == Action::Deleted => {
                let (deleted, last) = (timestamp(head.time), timestamp(head.time - 1));
                return Err(Status::gone(format!(
                    "{what} was deleted at {deleted}; it was last there at {last}"
                )));
            }
            (Some(record), _) => Some(record.object.to_vec()),
            (None, Some(record)) => record.before(),
            (None, None) => {
                let object = self.kind.as_ref().and_then(|kind| self.caller.object(kind, &namespace, &name));
                object.map(|json| json.to_vec())
            }
        };
        let object = json.and_then(|json| parse(&json));
        let object = object.filter(|object| past::existed(object, at));
        let object =
            object.ok_or_else(|| Status::gone(format!("there was no {what} at {}", timestamp(at))))?;
        let (object, warning) = past::manifest(object);

        if let Some(head) = source.filter(|head| !self.access.may_see_values(head))
            && self.present(&head).is_none_or(|present| past::manifest(present).0 != object)
        {
            return Err(Status::forbidden(&head.resource, &head.group, &name, hidden::REASON));
        }
        self.warnings.extend(warning);
        Ok(Past { object, warnings: self.warnings.into_iter().collect() })
    }
}

/// Which of a record's values the caller gets.
enum View {
    Whole,
    /// Those that this object still has.
    Only(Option<Value>),
}

fn parse(json: &[u8]) -> Option<Value> {
    serde_json::from_slice(json).ok()
}

pub fn unreadable(error: std::io::Error) -> Status {
    Status::internal(format!("cannot read the history: {error}"))
}

fn position(text: &str) -> Result<Position, Status> {
    if text.is_empty() {
        return Ok((Millis::MAX, u64::MAX));
    }
    let read =
        text.split_once('.').and_then(|(time, revision)| Some((time.parse().ok()?, revision.parse().ok()?)));
    read.ok_or_else(|| Status::bad_request(format!("invalid value of before: {text:?}")))
}

/// Whether one of the cluster's own components made the write. Those of `manifests/` count as the system's.
fn is_of_system(head: &Head) -> bool {
    let is_own = match head.user.strip_prefix("system:serviceaccount:") {
        Some(account) => account.starts_with("kube-system:"),
        None => head.user.starts_with("system:"),
    };
    is_own && head.impersonator.is_empty()
}

/// The newest entries that fit a page.
#[derive(Default)]
struct Newest {
    limit: usize,
    with_objects: bool,
    last_of_each: bool,
    /// Each with its size.
    entries: BTreeMap<Position, (Entry, usize)>,
    bytes: usize,
    /// The newest of those that did not fit.
    cut: Option<Position>,
    /// The latest entry of each series, which stands for the earlier ones. See [`Newest::series_of`].
    latest: HashMap<String, Position>,
}

impl Newest {
    fn wants(&self, at: Position) -> bool {
        self.cut.is_none_or(|cut| at > cut)
    }

    /// Returns a key that the record shares with the records that it stands for: the repetitions of an event or, on
    /// request, all records of an object.
    fn series_of(&self, head: &Head) -> Option<String> {
        match self.last_of_each {
            true => {
                Some([&head.group, &head.kind, &head.namespace, &head.name].map(String::as_str).join("/"))
            }
            false => (!head.event.is_empty()).then(|| head.event.clone()),
        }
    }

    fn add(&mut self, at: Position, record: Record, view: &View) {
        let series = self.series_of(&record.head);
        if series.as_ref().and_then(|series| self.latest.get(series)).is_some_and(|latest| *latest > at) {
            return;
        }

        let before = (self.with_objects && matches!(view, View::Whole)).then(|| record.before()).flatten();
        let entry = Entry { before: before.and_then(|json| parse(&json)), ..entry(record, view) };
        // Only the ownership of fields changed hands.
        if entry.action == Action::Changed && entry.changes.is_empty() {
            return;
        }

        if let Some(earlier) = series.and_then(|series| self.latest.insert(series, at)) {
            self.bytes -= self.entries.remove(&earlier).map_or(0, |(_, bytes)| bytes);
        }
        let bytes = serde_json::to_vec(&entry).map_or(0, |json| json.len());
        self.bytes += bytes;
        self.entries.insert(at, (entry, bytes));
        while self.entries.len() > self.limit || self.bytes > PAGE_BYTES_MAX && self.entries.len() > 1 {
            let Some((at, (_, bytes))) = self.entries.pop_first() else { break };
            (self.cut, self.bytes) = (Some(at), self.bytes - bytes);
        }
    }
}

fn entry(record: Record, view: &View) -> Entry {
    let before = (record.head.action == Action::Changed).then(|| record.before()).flatten();
    let states = before.and_then(|before| Some((parse(&before)?, parse(&record.object)?)));
    let changes = states.map(|(before, after)| match view {
        View::Whole => diff::between(before, after),
        View::Only(present) => hidden::changes(before, after, present.as_ref()),
    });

    let head = record.head;
    Entry {
        time: timestamp(head.time),
        revision: head.revision,
        action: head.action,
        group: head.group,
        kind: head.kind,
        namespace: head.namespace,
        name: head.name,
        uid: head.uid,
        user: head.user,
        impersonator: head.impersonator,
        client: head.client,
        stamp: head.stamp,
        subresource: head.subresource,
        message: head.message,
        warning: head.warning,
        before: None,
        changes: changes.unwrap_or_default(),
        values_hidden: matches!(view, View::Only(_)),
    }
}
