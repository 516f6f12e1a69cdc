//! The entries that only follow from others, and that would bury those in an application's table. Pure.

use crate::applications::GENERATED;
use crate::entry::{Action, Entry};

/// Whether the entry tells neither of somebody's decision nor of something that went wrong.
pub fn is_routine(entry: &Entry) -> bool {
    let kind = entry.kind.as_str();
    // These pods only pull images, and are meant to fail.
    if kind == "Pod" && entry.name.starts_with("isopod-update-") {
        return true;
    }

    match entry.action {
        Action::Event => !entry.warning,
        Action::Restarted | Action::Condition | Action::Gap => false,
        _ if entry.is_automatic() && GENERATED.contains(&kind) => true,
        Action::Deleting | Action::Deleted => false,
        // An autoscaler and the manifests directory are automatic too, but they decide something.
        _ if entry.is_automatic() => {
            matches!(kind, "PersistentVolumeClaim" | "ServiceAccount")
                || entry.name == "kube-root-ca.crt"
                || changes_only(entry, "metadata.")
        }
        _ => {
            kind == "Secret" && entry.name.starts_with("sh.helm.release.v1.")
                || changes_only(entry, "metadata.annotations[compose.isopod.io/")
        }
    }
}

fn changes_only(entry: &Entry, prefix: &str) -> bool {
    !entry.changes.is_empty() && entry.changes.iter().all(|change| change.path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diff::FieldChange;

    #[test]
    fn decisions_and_faults_are_never_routine() {
        let (person, component) = ("ada", "system:kube-controller-manager");
        let last_command = "metadata.annotations[compose.isopod.io/last-command]";

        for (user, action, object, path, expected) in [
            (person, Action::Changed, "ConfigMap/web", "data.PORT", false),
            (person, Action::Changed, "Ingress/web", "metadata.annotations.limit", false),
            (person, Action::Created, "PersistentVolumeClaim/data", "", false),
            (person, Action::Deleting, "Pod/web-0", "", false),
            (person, Action::Changed, "Namespace/blog", last_command, true),
            (person, Action::Changed, "Secret/sh.helm.release.v1.web.v2", "data.release", true),
            (person, Action::Deleted, "Secret/sh.helm.release.v1.web.v2", "", false),
            (component, Action::Changed, "ReplicaSet/web-5d9", "spec.replicas", true),
            (component, Action::Deleted, "Pod/web-0", "", true),
            (component, Action::Changed, "PersistentVolumeClaim/data", "spec.volumeName", true),
            (component, Action::Deleted, "PersistentVolumeClaim/data", "", false),
            (component, Action::Changed, "Deployment/web", "metadata.annotations.revision", true),
            (component, Action::Changed, "Deployment/web", "spec.replicas", false),
            (component, Action::Restarted, "Pod/web-0", "", false),
        ] {
            let (kind, name) = object.split_once('/').unwrap();
            let change = FieldChange { path: path.into(), before: None, after: None };
            let changes = Vec::from_iter((!path.is_empty()).then_some(change));
            let (user, kind, name) = (user.into(), kind.into(), name.into());

            let entry = Entry { user, action, kind, name, changes, ..Entry::default() };
            assert_eq!(is_routine(&entry), expected, "{entry:?}");
        }
    }

    #[test]
    fn of_the_events_only_the_warnings_about_the_application_count() {
        for (pod, warning, expected) in
            [("web-0", false, true), ("web-0", true, false), ("isopod-update-89fkn", true, true)]
        {
            let (kind, name) = ("Pod".into(), pod.into());
            let entry = Entry { action: Action::Event, kind, name, warning, ..Entry::default() };
            assert_eq!(is_routine(&entry), expected, "{entry:?}");
        }
    }
}
