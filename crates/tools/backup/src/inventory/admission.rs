//! What only a node can tell about a host path that a backup is about to save. Pure.

use std::path::{Path, PathBuf};

use volume_copy::HostPathState;

use super::places::NEEDS_MOUNT;
use super::system::{controls_accounts, is_system};
use super::{EXCLUDE, Place, Rule, State};

#[derive(Debug, PartialEq)]
pub enum Admission {
    Save,
    /// Nobody keeps files there.
    Forget,
    Skip(State),
    /// Its files should be there and are not, so restores take an earlier copy.
    Miss(String),
}

/// `was_saved` is whether an earlier backup has the path. `own` are Isopod's directories on that node.
pub fn admit(place: &Place, found: &HostPathState, was_saved: bool, own: &[PathBuf]) -> Admission {
    let is_lost = !found.exists && was_saved && place.rule != Rule::SaveIfPresent;
    let skip = |why: &str| Admission::Skip(place.uncovered(why));

    match place.state_if_skipped() {
        _ if found.is_special => Admission::Forget,
        None if found.is_held => Admission::Miss("it waits for a restore".into()),
        None if is_lost => Admission::Miss("it is missing".into()),
        _ if !found.exists => Admission::Forget,
        Some(state) => Admission::Skip(state),
        None if !found.is_admitted => Admission::Skip(State::Problem(format!(
            "an agent sends only what one of its pods mounts. Mount it, or list it in the namespace's annotation {EXCLUDE}"
        ))),
        None if place.rule == Rule::Requested => Admission::Save,
        None if place.rule == Rule::SaveIfPresent && !is_ordinary_file(found, own) => skip(NEEDS_MOUNT),
        None if found.is_network => skip("it is on a network mount"),
        None if is_system(&found.real_path.to_string_lossy()) => skip("it leads to a system directory"),
        None if own.iter().any(|directory| Path::starts_with(directory, &found.real_path)) => {
            skip("it contains the backup repository or the data directory")
        }
        None => Admission::Save,
    }
}

/// Whether a namespace's annotation alone may have it saved.
fn is_ordinary_file(found: &HostPathState, own: &[PathBuf]) -> bool {
    let real = found.real_path.to_string_lossy();
    found.is_file
        && !found.is_network
        && !is_system(&real)
        && !controls_accounts(&real)
        && !own.iter().any(|directory| found.real_path.starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(rule: Rule) -> Place {
        Place {
            key: "k".into(),
            label: "l".into(),
            root: None,
            namespaces: [].into(),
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

            assert!(matches!(
                admit(&place(Rule::Save), &found, false, &own),
                Admission::Skip(State::Problem(_))
            ));
            assert_eq!(admit(&place(Rule::Requested), &found, false, &own), Admission::Save);
        }
    }

    #[test]
    fn a_path_is_missed_only_if_a_pod_had_files_there() {
        let absent = HostPathState::default();

        assert_eq!(admit(&place(Rule::Save), &absent, true, &[]), Admission::Miss("it is missing".into()));
        assert_eq!(admit(&place(Rule::Save), &absent, false, &[]), Admission::Forget);
        assert_eq!(admit(&place(Rule::SaveIfPresent), &absent, true, &[]), Admission::Forget);
    }
}
