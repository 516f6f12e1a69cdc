//! In which state Helm releases return, and with which objects outside their namespace. Pure.

use application::advice;
use history::Entry;
use recovery::helm::is_record;
use recovery::object::{HELM_NAMESPACE, Id, NAMESPACE, annotation, namespace, uid};
use recovery::recreate;
use serde_json::Value;
use terminal::command;

use super::Facts;

/// Whether this is Helm's record of a release, as `helm uninstall` marks it.
pub fn is_uninstalling(object: &Value) -> bool {
    is_record(object) && object["metadata"]["labels"]["status"] == "uninstalling"
}

/// The last state of `record` without that mark, among the writes of its name.
pub fn before_uninstall(record: &Value, entries: Vec<Entry>) -> Option<Value> {
    entries
        .into_iter()
        .filter_map(|entry| entry.before)
        .rfind(|state| uid(state) == uid(record) && !is_uninstalling(state))
}

impl Facts {
    /// Those of `deleted` that return with the releases in `scope`. Any tenant can put Helm's annotation on an object
    /// that an administrator then removes, so objects in ordinary namespaces only get a warning.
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
