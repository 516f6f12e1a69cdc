//! Describes the plan of a restore to the user.

use std::path::Path;

use recovery::roots::HostPath;
use terminal::{command, shell_word, size};

use super::{Contents, Origin, Plan, Saved, Transfer};
use crate::inventory::Entry;
use crate::restore::request::Request;

/// The most objects, or volumes and host paths, that a plan lists by name. Beyond that, the plan only gives their
/// number, unless the user asks for details.
const NAMED_MAX: usize = 8;

/// Returns `steps`, or a single line from `summary` if there are more than [`NAMED_MAX`] and `is_detailed` is false.
/// `summary` gets the number of steps.
fn named_or_counted(
    steps: Vec<String>,
    is_detailed: bool,
    summary: impl FnOnce(usize) -> String,
) -> Vec<String> {
    if is_detailed || steps.len() <= NAMED_MAX {
        return steps;
    }
    vec![format!("{}; --dry-run names them", summary(steps.len()))]
}

impl<T> Saved<T> {
    /// The size and the time of the saved files, for the user.
    pub fn describe(&self) -> String {
        format!("{}, as of {}", size(self.bytes), self.began.strftime("%F %R UTC"))
    }
}

impl Plan {
    /// Describes the plan to the user, with a sentence for each change except those of `in_place`.
    pub fn steps(&self) -> Vec<String> {
        self.describe(true)
    }

    /// As [`Plan::steps`], but if `is_detailed` is false, a long list of objects to create is replaced by their number.
    pub fn describe(&self, is_detailed: bool) -> Vec<String> {
        let mut steps = Vec::new();
        steps.extend(self.removed_nodes.iter().map(|node| {
            let keep = command!("--keep-node", node);
            format!(
                "remove node {node}, which does not answer. If it still has its files, pass {keep} instead"
            )
        }));

        let is_written = |host: &HostPath| self.paths.iter().any(|(_, target)| target == host);
        let waiting = self.holds.iter().filter(|(host, _)| !is_written(host));
        steps.extend(waiting.map(|(host, _)| format!("start no pod on {host} until its files are there")));
        steps.extend(self.released.iter().map(|host| format!("let pods start on the files that {host} has")));

        for (saved, host) in &self.paths {
            steps.push(match self.displaced.contains_key(host) {
                true => format!(
                    "write {host}: {}. First stop its pods, and move aside the other files that it has now; \
                     --keep-path keeps them in place",
                    saved.describe()
                ),
                false => format!("write {host}: {}", saved.describe()),
            });
        }

        for Transfer { volume, origin, node } in self.new_volumes.iter().chain(&self.lost_volumes) {
            let node = node.name();
            steps.push(match origin {
                Origin::Backup(saved) => format!("restore {volume} on {node}: {}", saved.describe()),
                Origin::Trash => format!("take {volume} from the trash of {node}"),
                Origin::Directory(path) => {
                    format!("give {volume} the files in {node}:{path}, instead of the backup's")
                }
                Origin::Empty => {
                    format!("give {volume} an empty directory on {node}, because it opts out of backups")
                }
            });
        }

        for (saved, volume) in &self.refills {
            let fate = if self.overwrites { "are erased" } else { "go to the trash" };
            steps.push(format!(
                "stop the pods that use {volume}, which has another volume now, and restore it: {}. Its present files {fate}",
                saved.describe()
            ));
        }

        steps.extend(self.replaced_pods.iter().map(|pod| {
            format!(
                "restart pod/{}, which runs on a lost directory. The files that it has open are lost",
                pod.name()
            )
        }));
        steps.extend(self.mounted.iter().filter_map(|claim| claim.step()));
        steps.extend(self.moved_volumes.iter().map(|volume| format!("point {volume} to {}", volume.node())));
        steps.extend(
            self.reservations
                .iter()
                .map(|volume| format!("bind the volume {} to its claim again", volume.name())),
        );

        let created = self.created.iter().map(|id| format!("create {id}")).collect();
        steps.extend(named_or_counted(created, is_detailed, |count| format!("create {count} objects")));

        steps.extend(self.stopped().map(|stopped| format!("start no older image: {}", stopped.reason)));
        steps.extend(
            self.project_settings
                .iter()
                .map(|(project, _)| format!("restore the settings of the Compose project {project}")),
        );
        steps.extend(self.values.steps().iter().map(|(verb, what)| format!("{verb} {what}")));
        steps.extend(
            self.moved_projects
                .iter()
                .map(|(project, node)| format!("move the Compose project {project} to {node}")),
        );
        steps
    }

    /// Whether the plan writes a host path, or fills, moves or rebinds a volume. The CSI and NFS claims in `mounted` do
    /// not count.
    pub fn restores_storage(&self) -> bool {
        !(self.paths.is_empty()
            && self.new_volumes.is_empty()
            && self.refills.is_empty()
            && self.lost_volumes.is_empty()
            && self.moved_volumes.is_empty()
            && self.reservations.is_empty())
    }

    /// A sentence for each volume or host path that needs files, and that the plan cannot or may not restore.
    pub fn gaps(&self) -> Vec<String> {
        self.unresolved.iter().cloned().chain(self.withheld.iter().map(|path| withheld(path))).collect()
    }
}

fn move_aside(path: &str) -> String {
    let keep = command!("--keep-path", path);
    format!("move aside {path}, which has other files than the backup. To keep those, add {keep}")
}

/// The message that a host path has other files than the backup, which cannot be moved aside for the reason `why`.
pub fn immovable(host: &HostPath, why: &str) -> String {
    format!(
        "{host} has other files than the backup, and cannot be moved aside: {why}. Move the files away yourself, or \
         keep them with {}",
        command!("--keep-path", host.path)
    )
}

fn withheld(path: &str) -> String {
    format!("{path} is in the backup, but is written only with --host-paths={}", shell_word(path))
}

/// Describes the steps of a whole cluster's restore, as far as they are known before its server runs. `occupied` are
/// the paths of this machine that have other files than the backup.
pub fn of_server(
    contents: &Contents,
    nodes: &[String],
    occupied: &[String],
    data_dir: &Path,
    request: &Request,
) -> Vec<String> {
    let is_kept = |node: &str| request.keep_node.iter().any(|kept| kept == node);
    let mut steps = Vec::from_iter(
        request
            .replaces_cluster()
            .then(|| format!("move aside the cluster that is in {}", data_dir.display())),
    );
    steps.push(format!(
        "restore all objects, keys and settings of backup {} in {}",
        contents.backup,
        data_dir.display()
    ));
    steps.push("keep the revocations of kubeconfigs, tokens and keys that this machine knows".into());
    steps.push("pause each repository, bucket or notifier whose settings the server does not get".into());
    steps.push("start the server".into());

    steps.extend(nodes.iter().map(|node| match is_kept(node) {
        true => format!("keep node {node} and its files"),
        false => format!("look for node {node}, which keeps its files unless it is lost"),
    }));

    let mut places = Vec::new();
    for saved in &contents.volumes {
        let condition = match saved.place.needs_mount() {
            true if request.new_volume.contains(&saved.place.to_string()) => "into a new volume",
            true => "unless its volume still has its files",
            false => "if no node has it",
        };
        places.push(format!("restore {} {condition}: {}", saved.place, saved.describe()));
    }
    let (allowed, others): (Vec<_>, Vec<_>) =
        contents.paths.iter().partition(|saved| request.allows(&saved.place.path));
    for saved in allowed.into_iter().filter(|saved| !occupied.contains(&saved.place.path)) {
        places.push(format!("write {} unless its files are still there: {}", saved.place, saved.describe()));
    }
    steps.extend(named_or_counted(places, request.consent.dry_run || request.consent.is_json(), |count| {
        format!("restore {count} volumes and host paths, unless their files are still there")
    }));

    steps.extend(occupied.iter().map(|path| move_aside(path)));
    steps.extend(
        others
            .iter()
            .map(|saved| format!("leave out {}; to restore it, name it in --host-paths", saved.place)),
    );
    steps.extend(
        contents
            .inventory
            .iter()
            .filter_map(Entry::problem)
            .map(|problem| format!("the backup lacks {problem}")),
    );
    steps
}

#[cfg(test)]
mod tests {
    use recovery::object::{Id, SECRET};

    use super::*;

    #[test]
    fn many_new_objects_are_counted_unless_details_are_wanted() {
        let secrets = |count: usize| Plan {
            created: (0..count).map(|number| Id::new(SECRET, "shop", &number.to_string())).collect(),
            ..Plan::default()
        };

        assert_eq!(secrets(1).describe(false), ["create secret/0"]);
        assert_eq!(secrets(40).describe(false), ["create 40 objects; --dry-run names them"]);
        assert_eq!(secrets(40).describe(true).len(), 40);
    }
}
