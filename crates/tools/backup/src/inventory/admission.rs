//! What only a node can tell about a host path that a backup is about to save. Pure.

use std::path::{Path, PathBuf};

use recovery::system_paths::{controls_accounts, is_system};
use volume_copy::HostPathState;

use super::{EXCLUDE, InventoryItem, Rule, State};

#[derive(Debug, PartialEq)]
pub enum Admission {
    Save,
    /// Nobody keeps files there.
    Forget,
    Skip(State),
    /// Its files should be there and are not, so restores take an earlier copy.
    Miss(String),
}

impl Admission {
    /// Whether restores take the copy of an earlier backup, although this one does not try to save the place.
    pub fn falls_back(&self, was_saved: bool) -> bool {
        was_saved && matches!(self, Admission::Skip(State::Problem(_)))
    }
}

/// `was_saved` is whether an earlier backup has the path. `own` are Isopod's directories on that node.
pub fn admit(place: &InventoryItem, found: &HostPathState, was_saved: bool, own: &[PathBuf]) -> Admission {
    let is_project_file = matches!(place.rule, Rule::ProjectFile { .. });
    let is_dormant = matches!(place.rule, Rule::Dormant { .. });
    let is_requested = matches!(
        place.rule,
        Rule::Requested | Rule::Dormant { is_requested: true } | Rule::ProjectFile { is_requested: true }
    );
    let is_lost = !found.exists && was_saved && !is_project_file && !is_dormant;
    // A pod may have put a link in the place of what was saved.
    let is_known =
        was_saved && place.root.as_ref().is_some_and(|root| found.real_path == Path::new(root.path()));
    let is_declared = found.projects.iter().any(|project| place.namespaces.contains(project));

    let real = found.real_path.to_string_lossy();
    let skip = |why: &str| Admission::Skip(place.uncovered(why));
    let refuse = |advice: &str| {
        Admission::Skip(State::Problem(format!(
            "{advice}, or list it in the namespace's annotation {EXCLUDE}"
        )))
    };

    match place.state_if_skipped() {
        _ if found.is_special => Admission::Forget,
        None if found.is_held => Admission::Miss("it waits for a restore".into()),
        None if is_lost => Admission::Miss("it is missing".into()),
        _ if !found.exists => Admission::Forget,
        Some(state) => Admission::Skip(state),
        None if is_dormant && !(is_declared || is_known) => refuse("its project is down. Start the project"),
        None if is_project_file && !(found.is_file && (is_declared || is_known)) => {
            refuse("only an annotation calls it a project's file. Run isopod compose up as root on that node")
        }
        None if !found.is_admitted => refuse("an agent sends only what one of its pods mounts. Mount it"),
        None if is_requested || is_dormant && is_known => Admission::Save,
        None if found.is_network => skip("it is on a network mount"),
        None if is_system(&real) => skip("it leads to a system directory"),
        None if is_project_file && controls_accounts(&real) => skip("it may give access to an account"),
        None if is_project_file && own.iter().any(|directory| found.real_path.starts_with(directory)) => {
            skip("it is in the backup repository or the data directory")
        }
        None if own.iter().any(|directory| Path::starts_with(directory, &found.real_path)) => {
            skip("it contains the backup repository or the data directory")
        }
        None => Admission::Save,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use recovery::roots::{HostPath, Root};

    const DORMANT: Rule = Rule::Dormant { is_requested: false };
    const PROJECT_FILE: Rule = Rule::ProjectFile { is_requested: false };

    fn place(rule: Rule) -> InventoryItem {
        InventoryItem {
            key: "k".into(),
            label: "l".into(),
            root: Some(Root::Host(HostPath { node: "n".into(), path: "/srv/a".into() })),
            namespaces: ["shop".to_owned()].into(),
            volumes: Vec::new(),
            rule,
        }
    }

    #[test]
    fn network_mounts_links_to_the_system_and_the_repository_are_saved_only_on_request() {
        let own = [PathBuf::from("/mnt/backups")];
        for (path, is_network) in [("/nas", true), ("/etc/app", false), ("/mnt", false)] {
            let found = HostPathState {
                exists: true,
                is_admitted: true,
                is_network,
                real_path: path.into(),
                ..Default::default()
            };

            std::assert_matches!(
                admit(&place(Rule::Save), &found, false, &own),
                Admission::Skip(State::Problem(_))
            );
            assert_eq!(admit(&place(Rule::Requested), &found, false, &own), Admission::Save);
        }
    }

    #[test]
    fn a_path_is_missed_only_if_a_pod_had_files_there() {
        let absent = HostPathState::default();

        assert_eq!(admit(&place(Rule::Save), &absent, true, &[]), Admission::Miss("it is missing".into()));
        assert_eq!(admit(&place(Rule::Save), &absent, false, &[]), Admission::Forget);
        assert_eq!(admit(&place(DORMANT), &absent, true, &[]), Admission::Forget);
        assert_eq!(admit(&place(PROJECT_FILE), &absent, true, &[]), Admission::Forget);
    }

    #[test]
    fn annotations_alone_save_no_file() {
        let requested = || Rule::ProjectFile { is_requested: true };
        for (rule, real_path, declared_for, was_saved, is_saved) in [
            (PROJECT_FILE, "/srv/a", "shop", false, true),
            (requested(), "/srv/a", "other", false, false),
            (DORMANT, "/srv/a", "shop", false, true),
            (DORMANT, "/srv/a", "other", false, false),
            (DORMANT, "/srv/a", "other", true, true),
            (PROJECT_FILE, "/srv/a", "other", true, true),
            (requested(), "/srv/behind-a-link", "other", true, false),
            (PROJECT_FILE, "/etc/shop.env", "shop", false, false),
            (PROJECT_FILE, "/root/.ssh/id_rsa", "shop", false, false),
            (requested(), "/etc/shop.env", "shop", false, true),
        ] {
            let found = HostPathState {
                exists: true,
                is_file: true,
                is_admitted: true,
                real_path: real_path.into(),
                projects: vec![declared_for.into()],
                ..Default::default()
            };

            let admission = admit(&place(rule.clone()), &found, was_saved, &[]);
            assert_eq!(admission == Admission::Save, is_saved, "{rule:?} {real_path} {admission:?}");
        }
    }

    #[test]
    fn a_path_that_is_now_skipped_keeps_its_earlier_copy_unless_it_is_excluded() {
        let found = HostPathState { exists: true, is_admitted: true, is_network: true, ..Default::default() };
        let falls_back = |rule, was_saved| admit(&place(rule), &found, was_saved, &[]).falls_back(was_saved);

        assert!(falls_back(Rule::Save, true));
        assert!(!falls_back(Rule::Save, false));
        assert!(!falls_back(Rule::Exclude("a cache".into()), true));
    }
}
