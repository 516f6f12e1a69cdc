//! The rules that apply only to the changes of a Compose project. Pure.

use api::value::Read;
use application::compose::{
    ADDITIONS_MANAGER, FIELD_MANAGER, LAST_COMMAND, LOCAL_PREFIX, ONE_OFF, REVISION, REVISION_IMAGE,
    SETTINGS, SITE, STOPPED, Settings, TAGGED_IMAGE,
};
use application::{Deployer, DeployerKind};
use history::{Action, Entry};
use recovery::object::{JOB, NAMESPACE, SECRET, annotation, copy, kind, name, namespace, remove};
use serde_json::Value;

use super::{Steps, Story};
use crate::images::UPDATE_RECORDS;
use crate::story::revert::Revert;

/// The client name that the history records for the writes of `isopod compose` that are not server-side applies, such
/// as the writes of `down`.
const COMPOSE_CLIENT: &str = "isopod";

/// Whether an object belongs to the Compose project of its namespace. The one-off objects of `compose run` do not.
pub fn is_member(object: &Value) -> bool {
    let project = if kind(object) == NAMESPACE { name(object) } else { namespace(object) };
    let is_its = |deployer: Deployer| {
        deployer.kind == DeployerKind::Compose && deployer.name.as_deref() == Some(project)
    };
    Deployer::of_object(object).is_some_and(is_its) && object["metadata"]["labels"][ONE_OFF].is_null()
}

/// Whether Compose's code has made the write. The console runs that code to restart a project.
pub fn is_by_compose(entry: &Entry) -> bool {
    [FIELD_MANAGER, ADDITIONS_MANAGER, COMPOSE_CLIENT].contains(&entry.client.as_str())
        || entry.is_by_console()
}

/// Whether this is the first write of a Compose `up` or `down`, which is to the project's Namespace.
pub(super) fn begins_command(entry: &Entry) -> bool {
    (&*entry.group, &*entry.kind) == NAMESPACE
        && (entry.client == FIELD_MANAGER
            || entry.changes.iter().any(|change| change.path.contains(LAST_COMMAND)))
        && is_by_compose(entry)
}

/// Whether this is the first write of a Compose `down`.
pub(super) fn begins_down(entry: &Entry) -> bool {
    begins_command(entry) && entry.client == COMPOSE_CLIENT
}

/// Whether the write `next` belongs to the last Compose `up` or `down`. Its time is ignored, because these commands may
/// wait for pods between any two writes. The writes of `stop`, `start` and `restart` may count too, since they are no
/// change, unless they refresh a file in a Secret.
pub(super) fn continues_command(next: &Entry) -> bool {
    let refreshes_file = next.client == COMPOSE_CLIENT
        && next.action == Action::Changed
        && (&*next.group, &*next.kind) == SECRET;
    is_by_compose(next) && !refreshes_file
}

/// Returns a copy of the workload with the replicas that it had before `compose stop`, and without the mark of that
/// stop.
fn started(workload: &Value) -> Value {
    let mut started = workload.clone();
    if let Some(replicas) = annotation(workload, STOPPED).and_then(|replicas| replicas.parse::<u32>().ok()) {
        started["spec"]["replicas"] = replicas.into();
        remove(&mut started, "/metadata/annotations", &[STOPPED]);
    }
    started
}

/// Returns a copy of the object for comparisons, without the fields that distinguish a stopped service from a running
/// one, or one `up` from the next.
pub(super) fn without_run_state(object: &Value) -> Value {
    let mut object = started(object);
    remove(&mut object, "/metadata/annotations", &[REVISION_IMAGE, SITE, TAGGED_IMAGE]);
    if kind(&object) == JOB && is_member(&object) {
        remove(&mut object, "/spec", &["suspend"]);
    }
    object
}

/// Whether the Compose service is stopped in `live`, but was not stopped in `earlier`.
pub(super) fn must_start(earlier: &Value, live: &Value) -> bool {
    annotation(live, STOPPED).is_some() && annotation(earlier, STOPPED).is_none()
}

/// Returns the state that an undo writes for an object: `stored`, with two adjustments for Compose. A service that runs
/// now keeps running, even if `stored` has it stopped for its update. A workload keeps the latest record of the image
/// that its tag meant.
pub(super) fn returning_state(stored: &Value, live: Option<&Value>, story: &Story) -> Value {
    let is_running = live.is_some_and(|live| annotation(live, STOPPED).is_none());
    let mut earlier = if is_running { started(stored) } else { stored.clone() };

    // The service may have another kind of workload now, or none.
    let past = story.entries.iter().rev().filter_map(|entry| entry.before.as_ref());
    let mut states = story.live.values().chain(past).filter(|state| name(state) == name(stored));
    if stored.has("spec.template")
        && let Some(latest) = states.find(|state| annotation(state, TAGGED_IMAGE).is_some())
    {
        copy(latest, &mut earlier, "/metadata/annotations", &[TAGGED_IMAGE]);
    }
    earlier
}

/// Returns the edit that gives the `live` Namespace the project's settings annotation from `stored`. `None` if `stored`
/// has no settings. The rest of the Namespace stays, because its labels may be an administrator's.
pub(super) fn revert_of_settings(stored: &Value, live: &Value) -> Option<Revert> {
    annotation(stored, SETTINGS)?;
    let mut earlier = live.clone();
    copy(stored, &mut earlier, "/metadata/annotations", &[SETTINGS]);
    Some(Revert { earlier, live: live.clone() })
}

/// Whether the field at `path` is an annotation in which Compose or `isopod update` keeps its own records. Plans and
/// summaries leave out the changes of such fields.
pub fn is_bookkeeping(path: &str) -> bool {
    let mut keys = [SETTINGS, REVISION, REVISION_IMAGE].into_iter().chain(UPDATE_RECORDS);
    keys.any(|key| path.ends_with(&format!("[{key}]")))
}

fn image(workload: &Value) -> &str {
    workload.list("spec.template.spec.containers").first().map_or("", |container| container.text("image"))
}

/// Strips from a pinned image the part that differs between its versions: the digest, or the tag of a local image.
fn unpinned(image: &str) -> &str {
    let separator = if image.starts_with(LOCAL_PREFIX) { ':' } else { '@' };
    image.split_once(separator).map_or(image, |(reference, _)| reference)
}

/// Returns a warning that the Compose file still has the undone edits, so the next `up` would apply them again. `None`
/// if no `up` is being undone, or if the next `up` would keep the result of `steps`. `position` is the index of the
/// first write that `steps` undo.
pub fn file_warning(story: &Story, position: usize, steps: &Steps) -> Option<String> {
    let is_up = |entry: &Entry| entry.client == FIELD_MANAGER && !entry.namespace.is_empty();
    story.entries[position..].iter().find(|entry| is_up(entry))?;

    let record = story.live.values().find(|object| kind(object) == NAMESPACE)?;
    let settings = Settings::of_object(record)?;
    let in_file = |pin: &str| {
        let mut pins = settings.pins.iter();
        pins.find(|(_, other)| *other == pin)
            .map_or(unpinned(pin), |(reference, _)| reference.as_str())
            .to_owned()
    };

    let mut references = Vec::new();
    let mut has_edits = false;
    for earlier in steps.outcome.iter().filter(|object| object.has("spec.template")) {
        let mut workloads = story.live.values().filter(|live| live.has("spec.template"));
        match workloads.find(|live| name(live) == name(earlier)) {
            Some(live) if unpinned(image(live)) != unpinned(image(earlier)) => {
                references.push(format!("{} for {}", in_file(image(live)), name(live)));
            }
            Some(_) => {}
            None => has_edits = true,
        }
    }

    let is_image = |path: &str| path.ends_with(".image") || is_bookkeeping(path);
    has_edits |=
        steps.reverts.iter().any(|revert| revert.changes().iter().any(|change| !is_image(&change.path)));
    has_edits |=
        steps.removals.iter().any(|live| steps.creations.iter().all(|other| name(other) != name(live)));

    let file = if settings.origin.is_empty() { "the Compose file" } else { &settings.origin };
    match (references.is_empty(), has_edits) {
        (true, false) => None,
        (true, true) => Some(format!(
            "undo does not edit {file} or its variables. Undo your edits there too, or the next up applies them again"
        )),
        (false, _) => Some(format!(
            "the last up found {} in {file}. Undo your edits there too, or the next up applies them again",
            references.join(", ")
        )),
    }
}
