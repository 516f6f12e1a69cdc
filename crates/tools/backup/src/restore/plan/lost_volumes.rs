//! Plans the lost volumes: their claims exist, but their files do not. Files that a node still has of such a volume are
//! preferred to the backup.

use anyhow::Result;
use recovery::volumes::judge_directory;
use recovery::volumes::{Volume, has_opted_out, is_being_reclaimed, short_hash};

use super::occupant::Verdict;
use super::{Origin, Planner, Saved, Transfer};

/// Makes the name of a lost volume's new directory on another node. The name is the same at each attempt.
pub fn directory_for(volume: &Volume, saved: &Saved<Volume>) -> String {
    volume.new_directory(&format!("-{}", &short_hash(&[&saved.backup, volume.path()])[..6]))
}

impl Planner<'_> {
    pub(super) fn add_lost_volumes(&mut self) -> Result<()> {
        let volumes = self.facts.live.volumes.iter().filter(|volume| !is_being_reclaimed(volume));
        let Planner { contents, request, .. } = *self;
        let is_requested = |volume: &Volume| {
            let (namespace, claim) = volume.claim();
            request.covers(namespace)
                && contents.share.as_ref().is_none_or(|share| share.claims.contains(claim))
        };

        for volume in volumes.filter_map(Volume::of).filter(is_requested) {
            if self.facts.lost.contains(&volume) {
                self.add_lost_volume(volume)?;
            } else if self.facts.silent.contains_key(volume.node()) {
                self.add_unknown(&volume.to_string(), volume.node());
            }
        }
        Ok(())
    }

    /// Adds a note to the plan for each directory on a node that is named after the claim of the lost volume `wanted`,
    /// but belongs to another volume. `wanted` does not get those files.
    fn note_namesakes(&mut self, wanted: &Volume) {
        for (node, listing) in &self.facts.listings {
            for path in listing.volumes.iter().map(|listed| listed.path.as_str()) {
                if wanted.is_named_in(path) && judge_directory(wanted, path) == Verdict::Foreign {
                    self.plan.notes.push(format!(
                        "{wanted} does not get the files in {node}:{path}, which are another volume's. They stay there"
                    ));
                }
            }
        }
    }

    fn add_lost_volume(&mut self, volume: Volume) -> Result<()> {
        let Planner { contents, facts, request, .. } = *self;
        // If the volume's node still exists, the volume stays there, beside the other volumes of its pods.
        let usual = facts.node(volume.node()).map_or_else(|| self.target(volume.node()), Ok);

        self.note_namesakes(&volume);

        let newer = facts.newer.get(volume.name()).map_or(&[][..], Vec::as_slice);
        // Any node can make a directory of that name, and would get the claim's pods with their Secrets.
        let is_trusted = |node: &str| {
            request.keep_node.iter().any(|kept| kept == node)
                || usual.as_ref().is_ok_and(|usual| usual.name() == node)
        };
        if let [only] = newer
            && let Some(node) = facts.node(&only.node).filter(|_| is_trusted(&only.node))
        {
            let origin = Origin::Directory(only.path.clone());
            self.plan.lost_volumes.push(Transfer { volume, origin, node: node.clone() });
            return Ok(());
        }
        if !newer.is_empty() {
            let places: Vec<String> = newer.iter().map(ToString::to_string).collect();
            self.plan.unresolved.push(format!(
                "{volume} has newer files than the backup in {}. Move away the directories that you do not want, and \
                 name the node of the remaining one with --keep-node",
                places.join(" and ")
            ));
            return Ok(());
        }

        let claim = facts.live.claim_of(&volume);
        let origin = if facts.trash().any(|entry| entry == (volume.node(), volume.directory())) {
            Origin::Trash
        } else if let Some(saved) = contents.volume(volume.name()) {
            Origin::Backup(saved.clone())
        } else if facts.live.owners_of(&volume).any(has_opted_out) {
            Origin::Empty
        } else if claim.is_none_or(|claim| claim.is_controlled_by("Pod")) {
            self.plan.notes.push(format!("{volume} is not in the backup, and no lasting claim needs it"));
            return Ok(());
        } else {
            let advice = "For an empty volume, delete the claim and create it again";
            self.plan.unresolved.push(format!("{volume} is not in the backup. {advice}"));
            return Ok(());
        };

        // In a cluster that has just been restored, pods still have the status that they had in the backup.
        if !request.is_whole_cluster()
            && facts.node(volume.node()).is_some()
            && !matches!(origin, Origin::Trash)
        {
            let users = facts.live.pods.iter().filter(|pod| volume.is_used_by(pod) && pod.is_running());
            self.plan.stale_pods.extend(users.cloned());
        }
        self.plan.lost_volumes.push(Transfer { volume, origin, node: usual?.clone() });
        Ok(())
    }
}
