//! Decides in which state deleted Helm releases are recreated, and with which objects outside their namespace. Pure.

use application::advice;
use history::Entry;
use recovery::helm::is_record;
use recovery::object::{HELM_NAMESPACE, Id, NAMESPACE, annotation, namespace, uid};
use recovery::recreate;
use serde_json::Value;
use terminal::command;

use super::Facts;

/// Whether the object is Helm's record of a release, and has the status `uninstalling` that `helm uninstall` sets.
pub fn is_uninstalling(object: &Value) -> bool {
    is_record(object) && object["metadata"]["labels"]["status"] == "uninstalling"
}

/// Returns the last state of Helm's release `record` before it got the status `uninstalling`. `entries` are the writes
/// under the record's name.
pub fn before_uninstall(record: &Value, entries: Vec<Entry>) -> Option<Value> {
    entries
        .into_iter()
        .filter_map(|entry| entry.before)
        .rfind(|state| uid(state) == uid(record) && !is_uninstalling(state))
}

impl Facts {
    /// Returns the `deleted` objects outside the namespace `scope` that are recreated with its Helm releases: those
    /// whose Helm annotation names `scope`, and that are cluster-wide or in `kube-system`. Objects in other namespaces
    /// only get a warning, because any tenant can put Helm's annotation on an object that an administrator then
    /// removes.
    pub fn release_parts_outside(&mut self, scope: &str, mut deleted: Vec<Value>) -> Vec<Value> {
        deleted.retain(|object| {
            annotation(object, HELM_NAMESPACE) == Some(scope)
                && namespace(object) != scope
                && Id::of(object) != Id::new(NAMESPACE, "", scope)
        });
        let (trusted, doubtful): (Vec<Value>, Vec<Value>) =
            deleted.into_iter().partition(|object| matches!(namespace(object), "" | "kube-system"));

        for id in recreate::select(doubtful).objects.iter().map(Id::of) {
            let other = &id.namespace;
            self.warnings.push(format!(
                "{id} in {other} stays deleted. If it is part of a Helm release in {scope}, run: {}",
                advice::isopod(command!("undo -n", other, id))
            ));
        }
        trusted
    }
}
