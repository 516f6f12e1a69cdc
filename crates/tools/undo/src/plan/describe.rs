//! Turns a plan into the lines that the user reads.

use history::FieldChange;
use recovery::object::{Id, NAMESPACE, SECRET, VOLUME, kind, namespace};
use recovery::recreate::Reason;
use recovery::recreate::select::is_finished_job;

use super::{Plan, Refill};
use changes::story::project;

impl Plan {
    /// Returns the plan as text, with each image shown by its version: the version in its label, or else its tag.
    pub fn lines(&self) -> Vec<String> {
        self.lines_with(|change| change.with_labels(&self.labels).short_lines())
    }

    /// Returns the plan as text. `diff` formats the old and new value of each field that the undo changes.
    pub fn lines_with(&self, diff: impl Fn(&FieldChange) -> Vec<String>) -> Vec<String> {
        let mut lines = vec![self.title.clone()];
        let mut step = |verb: &str, what: String| lines.push(format!("  {verb:8} {what}"));

        for Refill { claim, node, .. } in &self.refills {
            step(
                "recover",
                format!("the files of {claim} on the node {node}, into the new claim of that name"),
            );
            step("", "Its pods are stopped meanwhile, and its present files go to the trash.".into());
        }
        for (claim, directory) in &self.directories {
            step("recover", format!("the files of {claim} on the node {}", directory.node));
        }
        for (claim, volume) in &self.reservations {
            step("reserve", format!("the volume {} for {claim}", volume.name()));
        }

        for object in &self.removals {
            step("remove", Id::of(object).to_string());
        }

        let mut namespaces = self.objects.iter().map(namespace).filter(|name| !name.is_empty());
        let spans_namespaces = namespaces.next().is_some_and(|first| namespaces.any(|other| other != first));
        // Objects of any namespace can name a cluster-wide one as their owner.
        let has_cluster_wide = self
            .objects
            .iter()
            .any(|object| namespace(object).is_empty() && !matches!(kind(object), NAMESPACE | VOLUME));
        for object in &self.objects {
            let id = Id::of(object);
            let place = if (spans_namespaces || has_cluster_wide) && !id.namespace.is_empty() {
                format!(" in {}", id.namespace)
            } else {
                String::new()
            };
            let remark = if is_finished_job(object) { " (as finished; it does not run again)" } else { "" };
            step("create", format!("{id}{place}{remark}"));
        }

        for revert in &self.reverts {
            if self.application.is_some() && kind(&revert.live) == NAMESPACE {
                step("undo", "the project's settings".into());
                continue;
            }

            step("undo", Id::of(&revert.live).to_string());
            let is_shown =
                |change: &FieldChange| self.application.is_none() || !project::is_bookkeeping(&change.path);
            for change in revert.changes().into_iter().filter(is_shown) {
                step("", change.path.clone());
                if kind(&revert.live) != SECRET {
                    diff(&change).into_iter().for_each(|line| step("", format!("  {line}")));
                }
            }
        }

        for (verb, what) in self.values.steps() {
            step(verb, what);
        }

        for id in self.kept.iter().filter(|id| self.refills.iter().all(|refill| refill.claim != **id)) {
            step("keep", format!("{id} (it exists)"));
        }

        let is_all_skipped = self.is_empty() && self.kept.is_empty();
        for (id, reason) in &self.skipped {
            match reason {
                Reason::Finished => step("skip", format!("{id} (it had finished)")),
                Reason::Terminating => step("skip", format!("{id} (it was being deleted already)")),
                Reason::Generated if is_all_skipped => step("skip", format!("{id} (a controller makes it)")),
                Reason::Generated => {}
            }
        }

        lines.extend(self.warnings.iter().map(|warning| format!("Warning: {warning}")));
        lines.extend(self.losses.iter().map(|loss| format!("Cannot restore {loss}")));
        lines
    }
}
