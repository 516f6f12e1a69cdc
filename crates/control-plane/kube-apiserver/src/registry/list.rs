//! Lists: consistent, from the cache, or as of a revision; whole or in pages.

use std::sync::Arc;

use apimachinery::codec::protobuf;
use apimachinery::continue_token::Continue;
use apimachinery::field_path::Path;
use apimachinery::object::{Attributes, Encoded};
use apimachinery::status::{FieldError, Status};
use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use storage::{KeyRange, RangeRequest};

use super::output::Show;
use super::selection::Selection;
use super::{Entry, Registry, chunks, encoding, views};
use crate::cache::{Filter, ROOT};
use crate::http::Body;
use crate::http::negotiation::{Encoding, View};
use crate::http::request_info::Query;
use crate::http::respond;

/// Go's message for a `text` that is no number.
pub fn not_a_number(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let why = match error.kind() {
        PosOverflow | NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {text:?}: {why}")
}

/// A resource version that is not a number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Invalid value: {text:?}: {}", not_a_number("ParseUint", .text, .error))]
pub struct InvalidVersion {
    text: String,
    error: std::num::ParseIntError,
}

pub fn parse_version(text: &str) -> Result<u64, InvalidVersion> {
    text.parse().map_err(|error| InvalidVersion { text: text.to_owned(), error })
}

/// The list parameters of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListOptions {
    pub limit: usize,
    pub continued: Option<String>,
    pub resource_version: Option<u64>,
    pub exact: bool,
}

impl ListOptions {
    /// Refuses what neither lists nor watches take.
    pub fn check(query: &Query) -> Result<(), Status> {
        for name in ["limit", "timeoutSeconds"] {
            if let Some(text) = query.non_empty(name) {
                text.parse::<i64>().map_err(|e| Status::bad_request(not_a_number("ParseInt", text, &e)))?;
            }
        }
        let errors = if query.flag("watch") { check_watch(query) } else { check_list(query) };
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid("ListOptions", "meta.k8s.io", "", errors))
        }
    }

    pub fn parse(query: &Query) -> Result<ListOptions, Status> {
        ListOptions::check(query)?;
        let limit: i64 = query.non_empty("limit").and_then(|l| l.parse().ok()).unwrap_or(0);
        let continued = query.non_empty("continue").map(str::to_owned);
        let version = query.non_empty("resourceVersion");
        let matching = query.non_empty("resourceVersionMatch");
        if let Some(token) = &continued {
            Continue::decode(token)?;
        }
        let resource_version = version
            .map(|text| {
                parse_version(text).map_err(|why| {
                    Status::bad_request(format!("invalid resource version: resourceVersion: {why}"))
                })
            })
            .transpose()?;
        if continued.is_some() && resource_version.is_some_and(|v| v != 0) {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        let limited_legacy = limit > 0 && resource_version.is_some_and(|v| v > 0) && matching.is_none();
        // An informer's first list names a limit too. Upstream ignores it, so that no later page reads the store.
        let is_any_state = resource_version == Some(0) && continued.is_none();
        Ok(ListOptions {
            limit: if is_any_state { 0 } else { limit.max(0) as usize },
            continued,
            resource_version,
            exact: matching == Some("Exact") || limited_legacy,
        })
    }
}

fn check_list(query: &Query) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let path = Path::new("resourceVersionMatch");
    let version = query.non_empty("resourceVersion");
    let mut forbid = |why: &str| errors.push(FieldError::forbidden(&path, why));
    if let Some(matching) = query.non_empty("resourceVersionMatch") {
        if version.is_none() {
            forbid("resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        if query.non_empty("continue").is_some() {
            forbid("resourceVersionMatch is forbidden when continue is provided");
        }
        if !matches!(matching, "Exact" | "NotOlderThan") {
            errors.push(FieldError::not_supported(&path, matching, &["Exact", "NotOlderThan", ""]));
        } else if matching == "Exact" && version == Some("0") {
            forbid("resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"");
        }
    }
    if query.get("sendInitialEvents").is_some() {
        let path = Path::new("sendInitialEvents");
        errors.push(FieldError::forbidden(&path, "sendInitialEvents is forbidden for list"));
    }
    errors
}

fn check_watch(query: &Query) -> Vec<FieldError> {
    const WANTED: &str = "NotOlderThan";
    let mut errors = Vec::new();
    let path = Path::new("resourceVersionMatch");
    let mut forbid = |why: &str| errors.push(FieldError::forbidden(&path, why));
    let matching = query.non_empty("resourceVersionMatch");
    let asks = query.get("sendInitialEvents").is_some();
    // A watch from no version begins with the current objects, as if requested.
    let legacy =
        !asks && matching.is_none() && matches!(query.non_empty("resourceVersion"), None | Some("0"));
    let matching = if legacy { Some(WANTED) } else { matching };
    if asks && matching != Some(WANTED) {
        forbid("sendInitialEvents requires setting resourceVersionMatch to NotOlderThan");
    }
    if let Some(matching) = matching {
        if !asks && !legacy {
            forbid("resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided");
        }
        if matching != WANTED {
            errors.push(FieldError::not_supported(&path, matching, &[WANTED]));
        }
        if query.non_empty("continue").is_some() {
            errors.push(FieldError::forbidden(
                &path,
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }
    }
    errors
}

/// One page of objects.
pub struct Page {
    pub items: Vec<Arc<Encoded>>,
    pub revision: u64,
    pub next: Option<String>,
    pub remaining: Option<usize>,
}

impl Registry {
    /// The objects in a namespace or, if that is empty, everywhere: all that the store has now, or an error.
    pub(super) async fn list_all(&self, entry: &Entry, namespace: &str) -> Result<Vec<Arc<Encoded>>, Status> {
        let selection = Selection::parse(entry, namespace, None, None)?;
        Ok(self.list(entry, &selection, &ListOptions::default()).await?.items)
    }

    pub async fn list(
        &self,
        entry: &Entry,
        selection: &Selection,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let cache = self.cache_of(entry)?;
        if let Some(token) = &options.continued {
            let token = Continue::decode(token)?;
            let revision = (token.rv > 0).then_some(token.rv);
            let start = format!("{}{}", selection.prefix(), token.start);
            return self.list_from_store(entry, selection, &start, revision, options.limit).await;
        }
        match (options.resource_version, options.exact) {
            (Some(version), true) => {
                let start = selection.prefix();
                return self
                    .list_from_store(entry, selection, &start, Some(version as i64), options.limit)
                    .await;
            }
            (Some(0), _) if self.cache.synced() => {}
            (Some(version), _) if version > 0 => {
                if !self.cache.wait_for(version, std::time::Duration::from_secs(3)).await {
                    return Err(Status::too_large(version, self.cache.revision()));
                }
            }
            _ => {
                if !self.cache.catch_up().await.map_err(|e| respond::store_error(&e))? {
                    return self
                        .list_from_store(entry, selection, &selection.prefix(), None, options.limit)
                        .await;
                }
            }
        }
        let matcher = selection.matcher();
        let accept = matcher.as_ref().map(|m| |a: &Attributes| m(a));
        let filter = Filter {
            prefix: &selection.prefix(),
            matches: accept.as_ref().map(|m| m as &dyn Fn(&Attributes) -> bool),
            required: selection.required_field(),
        };

        // The cache cannot tell which objects a selector on converted fields leaves.
        let limit = if options.limit == 0 { usize::MAX } else { options.limit };
        let (found, left) =
            cache.first(filter, if selection.converted().is_some() { usize::MAX } else { limit })?;
        let mut items = selection.filter_converted(entry, found.items)?;
        let left = left + items.len().saturating_sub(limit);
        items.truncate(limit);

        let mut page = Page { items, revision: found.revision, next: None, remaining: None };
        if let Some(last) = page.items.last().filter(|_| left > 0) {
            let key = entry.key(last.namespace(), last.name());
            page.next = Some(Continue::encode(page.revision as i64, selection.after(&key)));
            page.remaining = selection.is_everything().then_some(left);
        }
        Ok(page)
    }

    /// Reads a page from the store: as of a revision, or from where another page ended.
    async fn list_from_store(
        &self,
        entry: &Entry,
        selection: &Selection,
        start: &str,
        revision: Option<i64>,
        limit: usize,
    ) -> Result<Page, Status> {
        let cache = self.cache_of(entry)?;
        let prefix = format!("{ROOT}{}", cache.prefix());
        let whole = KeyRange::prefix(format!("{prefix}{}", selection.prefix()));
        let mut from = Bytes::from(format!("{prefix}{start}"));
        if from < whole.start {
            from = whole.start.clone();
        }
        let matcher = selection.matcher();
        let mut page = Page { items: Vec::new(), revision: 0, next: None, remaining: None };
        let mut at = revision;
        loop {
            let request = RangeRequest {
                limit: if limit == 0 { 0 } else { limit.max(100) },
                revision: at,
                ..RangeRequest::new(KeyRange { start: from.clone(), end: whole.end.clone() })
            };
            let found = self.store.range(request).await.map_err(|e| match e {
                storage::Error::Compacted { .. } => {
                    expired(start.strip_prefix(&selection.prefix()).unwrap_or(start))
                }
                other => respond::store_error(&other),
            })?;
            let shown = at.unwrap_or(found.revision);
            at = Some(shown);
            page.revision = shown as u64;
            for (i, kv) in found.kvs.iter().enumerate() {
                let key = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
                let object = match cache.get(&key) {
                    Some(cached) if cached.resource_version == kv.mod_revision as u64 => cached,
                    _ => cache.encoded(kv).map_err(Status::internal)?,
                };
                if matcher.as_ref().is_some_and(|m| !m(&object.attributes)) {
                    continue;
                }
                if let Some(selector) = selection.converted()
                    && !entry.strategy.selects_converted(selector, &object)?
                {
                    continue;
                }
                page.items.push(object);
                if limit > 0 && page.items.len() == limit {
                    let left = found.count.saturating_sub(i + 1);
                    if left > 0 {
                        page.next = Some(Continue::encode(shown, selection.after(&key)));
                        page.remaining = selection.is_everything().then_some(left);
                    }
                    return Ok(page);
                }
            }
            match found.kvs.last() {
                Some(last) if found.more => {
                    let mut next = last.key.to_vec();
                    next.push(0);
                    from = next.into();
                }
                _ => return Ok(page),
            }
        }
    }
}

/// The error for an expired continue token, with a new token that resumes at the current revision.
fn expired(start: &str) -> Status {
    let mut status = Status::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list \
         without the continue parameter, or use the continue token in this response to retrieve the remainder of the \
         results. Continuing with the provided token results in an inconsistent list - objects that were created, \
         modified, or deleted between the time the first chunk was returned and now may show up in the list.",
    );
    respond::set_continue(&mut status, Continue::encode(-1, start.to_owned()));
    status
}

fn list_metadata(page: &Page) -> Value {
    let mut metadata = json!({"resourceVersion": page.revision.to_string()});
    if let Some(next) = &page.next {
        metadata["continue"] = next.as_str().into();
    }
    if let Some(remaining) = page.remaining {
        metadata["remainingItemCount"] = remaining.into();
    }
    metadata
}

/// The answer with a page.
pub async fn response(show: Show<'_>, page: Page) -> Result<Response<Body>, Status> {
    let mut metadata = list_metadata(&page);
    if show.accept.view != View::Whole {
        return views::list(&show, page.items, &metadata).await;
    }

    let strategy = &show.entry.strategy;
    if strategy.is_unstructured() && page.next.is_none() {
        // Lists without a type say so when they are complete.
        metadata["continue"] = "".into();
    }
    let (kind, api_version) = (&show.entry.list_kind, show.entry.api_version());

    if show.accept.encoding == Encoding::Protobuf
        && let Some(schema) = strategy.schema()
    {
        let stored = encoding::message_schema(show.entry);
        let message = |object: Arc<Encoded>| match stored {
            Some(schema) => object.to_kept_message(schema).map_err(Status::internal),
            None => Ok(protobuf::encode_message(&show.value(&object)?, schema).into()),
        };
        return chunks::protobuf_list(
            &api_version,
            kind,
            &metadata,
            chunks::in_turns(page.items, message).await?,
        );
    }

    if show.is_verbatim() && page.items.iter().all(|object| strategy.is_current(object)) {
        let head = format!(
            "{{\"kind\":{},\"apiVersion\":{},\"metadata\":{metadata},\"items\":[",
            json!(kind),
            json!(api_version)
        );
        let item_head = match strategy.is_unstructured() {
            false => format!("{{\"kind\":{},\"apiVersion\":{},", json!(show.entry.kind), json!(api_version)),
            true => String::new(),
        };

        let retained = chunks::retained(&page.items);
        return chunks::json_list(head.into_bytes(), page.items, retained, move |object, out| {
            object.write_item(item_head.as_bytes(), out);
            Ok(())
        });
    }

    let item = |object: Arc<Encoded>| {
        let mut item = show.value(&object)?;
        if let Some(members) = item.as_object_mut().filter(|_| !strategy.is_unstructured()) {
            // The list says it for all of them.
            members.remove("kind");
            members.remove("apiVersion");
        }
        Ok(item)
    };
    let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
    // Not within the macro, which would copy them.
    list["items"] = chunks::in_turns(page.items, item).await?.into();
    Ok(respond::value(StatusCode::OK, &list, show.accept))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_any_state_has_no_pages() {
        let limit = |query| ListOptions::parse(&Query::parse(Some(query))).unwrap().limit;
        assert_eq!(limit("limit=500&resourceVersion=0"), 0);
        assert_eq!(limit("limit=500"), 500);
    }
}
