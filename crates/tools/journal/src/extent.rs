//! Decides which commands can run side by side.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::place::Place;
use crate::scope::Scope;

/// The part of the cluster that a command has locked.
///
/// Each field conflicts only with the same field of another extent, except that [`Scope::Cluster`] conflicts with
/// everything. A command locks scopes first, then volumes and paths, and a cluster-wide [`Record`] last, so waiting
/// forms no circle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Extent {
    /// The ID of the entry or step that the command runs, so that no second command runs it too.
    #[serde(rename = "job")]
    pub id: Option<String>,
    pub scopes: BTreeSet<Scope>,
    /// The locked volumes: names of PersistentVolumes, and claims such as `shop/data`.
    pub volumes: BTreeSet<String>,
    /// The locked host paths, each as a node's name and a path on that node. An empty name stands for every node.
    pub paths: BTreeSet<(String, String)>,
    /// The piece of cluster-wide bookkeeping that the command has locked, such as the status of the backups, if any.
    pub record: Option<Record>,
}

/// A piece of Isopod's bookkeeping of which a cluster has only one. It has a lock of its own, so that otherwise
/// unrelated commands take turns to write it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// The lock on the stored status of the backups, for a command that reads the status and writes it back.
    BackupStatus,
    /// The lock on the journal's record of an unfinished replacement of PersistentVolumes, claims or pods.
    Rebinding,
}

impl Extent {
    pub fn cluster() -> Extent {
        Extent::of_scopes([Scope::Cluster])
    }

    pub fn of_scopes(scopes: impl IntoIterator<Item = Scope>) -> Extent {
        Extent { scopes: scopes.into_iter().collect(), ..Extent::default() }
    }

    /// The extent of the entry or step `id`, which is empty for a new one, with these places.
    pub fn of_places<'a>(id: &str, places: impl IntoIterator<Item = &'a Place>) -> Extent {
        let mut extent = Extent { id: (!id.is_empty()).then(|| id.to_owned()), ..Extent::default() };

        for place in places {
            let claim = place.claim.as_ref().map(|(namespace, name)| format!("{namespace}/{name}"));
            extent.volumes.insert(place.key.clone());
            extent.volumes.extend(claim.into_iter().chain(place.static_claim.clone()));

            let paths = place.held.iter().chain([&place.path]).filter(|path| !path.is_empty());
            extent.paths.extend(paths.map(|path| (place.node.clone(), path.clone())));
        }
        extent
    }

    pub fn of_record(record: Record) -> Extent {
        Extent { record: Some(record), ..Extent::default() }
    }

    /// Whether two commands' locks cover a common part of the cluster, so that their commands must not run at the same
    /// time.
    pub fn overlaps(&self, other: &Extent) -> bool {
        let shares_path = self.paths.iter().any(|own| other.paths.iter().any(|path| are_nested(own, path)));

        self.scopes.contains(&Scope::Cluster)
            || other.scopes.contains(&Scope::Cluster)
            || self.scopes.iter().any(|own| other.scopes.iter().any(|scope| own.overlaps(scope)))
            || self.has_same_id(other)
            || !self.volumes.is_disjoint(&other.volumes)
            || shares_path
            || self.record.is_some() && self.record == other.record
    }

    pub fn has_same_id(&self, other: &Extent) -> bool {
        self.id.is_some() && self.id == other.id
    }
}

/// Whether two pairs of a node and a path can be on the same node, with one path inside or equal to the other.
fn are_nested((node, path): &(String, String), (other_node, other_path): &(String, String)) -> bool {
    (node == other_node || node.is_empty() || other_node.is_empty())
        && (Path::new(path).starts_with(other_path) || Path::new(other_path).starts_with(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_on_the_same_part_of_the_cluster_conflict() {
        let application = |namespace: &str, name: &str| {
            Extent::of_scopes([Scope::Application { namespace: namespace.into(), name: name.into() }])
        };
        let namespace = |name: &str| Extent::of_scopes([Scope::Namespace(name.into())]);
        let place = |node: &str, path: &str, held: &[&str]| {
            let place = Place {
                key: format!("{node}:{path}"),
                node: node.into(),
                path: path.into(),
                held: held.iter().map(ToString::to_string).collect(),
                ..Place::default()
            };
            Extent::of_places("", [&place])
        };
        let record = Extent::of_record;

        for (case, one, other, expected) in [
            ("one application", application("a", "blog"), application("a", "blog"), true),
            ("neighbours", application("a", "blog"), application("a", "wiki"), false),
            ("namesakes", application("a", "blog"), application("b", "blog"), false),
            ("its namespace", application("a", "blog"), namespace("a"), true),
            ("another namespace", application("a", "blog"), namespace("b"), false),
            ("the cluster", Extent::cluster(), record(Record::Rebinding), true),
            ("one record", record(Record::Rebinding), record(Record::Rebinding), true),
            ("two records", record(Record::Rebinding), record(Record::BackupStatus), false),
            ("nested paths", place("n", "/srv", &[]), place("n", "/srv/blog", &[]), true),
            ("similar names", place("n", "/srv/blog2", &[]), place("n", "/srv/blog", &[]), false),
            ("two nodes", place("m", "/srv", &[]), place("n", "/srv", &[]), false),
            ("any node", place("", "/srv", &[]), place("n", "/srv", &[]), true),
            ("a held parent", place("n", "/srv/a", &["/srv"]), place("n", "/srv/b", &[]), true),
            ("two CSI volumes", place("m", "", &[]), place("n", "", &[]), false),
            ("one CSI volume", place("n", "", &[]), place("n", "", &[]), true),
        ] {
            assert_eq!([one.overlaps(&other), other.overlaps(&one)], [expected; 2], "{case}");
        }
    }
}
