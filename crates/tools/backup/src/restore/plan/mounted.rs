//! Plans the claims whose saved volume is a CSI or NFS file system: which volume each claim gets, and whether that
//! volume's files stay.

use anyhow::{Result, bail, ensure};
use application::advice;
use k8s_openapi::api::storage::v1::StorageClass;
use recovery::identity::{base, have_common_witness};
use recovery::mounts::sharing::shares_files;
use recovery::mounts::{Mount, best_user, is_restoring};
use recovery::typed::{Claim, Lossless, PersistentVolume, Pod};
use recovery::volumes::Volume;
use terminal::command;
use volume_copy::HostPathState;
use volume_copy::mounted::RESTORING;
use volume_copy::occupant::{Occupant, SavedPath, Verdict, judge};

use super::{Planner, Saved};

const BINDING_ANNOTATIONS: [&str; 5] = [
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
];

/// A claim to restore whose saved volume is a CSI or NFS file system.
pub struct MountedClaim {
    pub namespace: String,
    pub name: String,
    pub saved: Saved<Volume>,
    /// True if the claim is marked at the start of the restore, so that its pods do not start until the restore has
    /// examined its volume and, if necessary, filled it.
    pub is_held: bool,
    /// True if the claim exists, and gives up its saved volume for a new one, because `--new-volume` names it.
    pub is_replaced: bool,
}

/// What a restore does with the files of a mounted CSI or NFS volume.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// Leaves the volume's files as they are.
    Keep,
    /// Writes the saved files into the volume, which has no files of its own.
    Fill,
    /// Moves the volume's present files to the trash, and then writes the saved files.
    Displace,
    /// Compares the volume's content with the backup, and reports a failure if it differs. Nothing is written either
    /// way. The volume has the address of the saved file share, but so would a rebuilt share.
    Compare,
}

impl MountedClaim {
    pub fn key(&self) -> (&str, &str) {
        (&self.namespace, &self.name)
    }

    pub fn label(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// The plan's sentence about this claim. `None` unless the claim's pods wait for the restore.
    pub fn step(&self) -> Option<String> {
        let how = match self.is_replaced {
            true => format!("into a new volume, stop its pods, and retain {}", self.saved.place.name()),
            false => "before its pods start, unless its volume still has its files".into(),
        };
        self.is_held.then(|| format!("restore {} {how}: {}", self.label(), self.saved.describe()))
    }

    /// A sentence to append to an error that leaves the claim's pods waiting, with the command that lets them start.
    /// Empty if the pods do not wait.
    pub fn release_advice(&self) -> String {
        if !self.is_held {
            return String::new();
        }

        let command = advice::kubectl(command!(
            "-n",
            self.namespace,
            "annotate pvc",
            self.name,
            format!("{RESTORING}-")
        ));
        format!(". To start its pods on the present files, run: {command}")
    }

    /// Decides what to do with the files that the claim's mounted volume has now. `begun` is the journal's record of an
    /// unfinished restore of this volume, if there is one.
    pub fn decide(&self, mount: &Mount, begun: Option<&journal::Place>) -> Result<Action> {
        ensure!(
            !mount.state.is_held,
            "files are returning to it from the trash. Repeat isopod trash restore"
        );

        let present = mount.identity();
        let saved = self.saved.identity.as_deref().unwrap_or("unknown");
        ensure!(
            self.key() == self.saved.place.claim() || base(&present) != base(saved),
            "its StorageClass has given it the very storage of {}",
            self.saved.place
        );

        let mut expected = mount.expected_identities(saved);
        expected.retain(|identity| base(identity) == base(&present));
        let is_proven = expected
            .iter()
            .any(|identity| have_common_witness(identity, &present).unwrap_or(mount.has_unique_identity()));

        let verdict = judge(Occupant::HostPath {
            wanted: SavedPath {
                identity: expected.first().copied().map(base),
                has_files: self.saved.bytes > 0,
                is_single_file: false,
            },
            found: &HostPathState { identity: Some(base(&present).into()), ..mount.state.clone() },
            receipt: None,
            is_in_service: false,
            has_saved_content: false,
        });

        Ok(match (verdict, begun) {
            (Verdict::Foreign, None) if self.key() != self.saved.place.claim() => bail!(
                "its volume has files already, which may be those of {}. Create the claim with an empty volume",
                self.saved.place
            ),
            (Verdict::Same, None) if self.saved.bytes > 0 && !is_proven => Action::Compare,
            (Verdict::Foreign, _) => Action::Displace,
            (_, Some(begun)) => {
                ensure!(begun.was_empty, "it is being restored in place. Finish that first, with --claim");
                // Somebody may have let pods start on the half-written volume.
                if mount.state.is_empty { Action::Fill } else { Action::Displace }
            }
            (Verdict::Vacant, None) => Action::Fill,
            // Even a backup without files has directories and their owners.
            (Verdict::Equivalent, None) if self.is_held && mount.state.is_empty => Action::Fill,
            (_, None) => Action::Keep,
        })
    }
}

/// Edits a claim so that it asks its StorageClass for an empty volume, on which no pod starts yet.
pub fn ask_for_new_volume(claim: &mut Claim) {
    claim.edit(|claim| {
        let spec = claim.spec.get_or_insert_default();
        (spec.volume_name, spec.data_source, spec.data_source_ref, spec.selector) = (None, None, None, None);
    });
    BINDING_ANNOTATIONS.into_iter().for_each(|key| claim.annotate(key, None));
    claim.annotate(RESTORING, Some("true"));
}

impl Planner<'_> {
    fn class_of(&self, claim: &Claim) -> Option<&Lossless<StorageClass>> {
        self.facts.classes.iter().find(|class| class.name() == claim.class())
    }

    /// Whether the files of the `saved` CSI or NFS volume are restored to a `local-path` volume instead. One reason is
    /// that a copy of a namespace must not get the original's share. `claim` is the saved claim, and `live` is the
    /// existing claim of that name.
    pub(super) fn becomes_local(&self, claim: &Claim, live: Option<&Claim>, saved: &Volume) -> bool {
        if let Some(bound) = live.and_then(|live| self.facts.volume(live.volume_name())) {
            return bound.local_path_node().is_some();
        }

        let class = self.class_of(live.unwrap_or(claim));
        let has_local_class = class.is_some_and(|class| class.provisioner == recovery::typed::LOCAL_PATH);
        match saved.is_provisioned() {
            true => has_local_class,
            false => self.request.is_copy() || has_local_class && live.is_some(),
        }
    }

    /// Makes the `local-path` volume that replaces the `saved` CSI or NFS volume. It has the access modes and the class
    /// that let the claim bind to it.
    pub(super) fn local_stand_in(&self, claim: &Claim, saved: &Volume) -> Volume {
        let wanted = self.facts.live.claim(claim.key()).unwrap_or(claim).spec.clone().unwrap_or_default();

        let mut volume = Volume::for_copy(saved.name(), saved.node());
        volume.0.edit(|volume| {
            let spec = volume.spec.get_or_insert_default();
            spec.access_modes = wanted.access_modes;
            spec.storage_class_name = wanted.storage_class_name;
        });
        volume
    }

    /// Plans the volume for a claim of the restored namespace whose `saved` volume is a CSI or NFS file system, and
    /// edits the claim accordingly. `live` is the existing claim of that name, if there is one.
    pub(super) fn add_mounted_claim(
        &mut self,
        claim: &mut Claim,
        live: Option<&Claim>,
        saved: &Saved<Volume>,
    ) -> Result<()> {
        let label = format!("{}/{}", claim.namespace(), claim.name());
        let wants_new = self.request.is_copy() || self.request.new_volume.contains(&label);
        let present = self.facts.volume(saved.place.name());
        let is_own = present.is_some_and(|volume| volume.claim() == claim.key());
        let survives =
            |volume: &&PersistentVolume| !volume.is_terminating() && volume.reclaim_policy() == "Retain";

        if let Some(live) = live {
            claim.set_volume_name(live.volume_name());
            self.add_mounted(live, saved, live.phase() != "Bound");
            return Ok(());
        }

        if let Some(volume) = present.filter(survives).filter(|_| is_own && !wants_new) {
            self.plan.reservations.push(volume.clone());
        } else if saved.place.is_provisioned() {
            ensure!(
                self.class_of(claim).is_some(),
                "{label} needs the StorageClass {:?}. Install its driver, or create the claim with another class, and \
                 repeat the command",
                claim.class()
            );
            ask_for_new_volume(claim);
        } else if let Some(volume) = present {
            ensure!(
                volume.spec().claim_ref.is_none(),
                "the volume {} of {label} is not free. Create the claim with another volume, and repeat the command",
                volume.name()
            );
        } else {
            let mut volume = saved.place.mounted_on(None).0;
            let mut sharers = self.facts.live.volumes.iter().filter(|other| shares_files(&volume, other));
            if let Some(other) = sharers.find(|other| other.claim().0 != claim.namespace()) {
                bail!(
                    "{} uses the storage of {label}. If they are meant to share it, create the PersistentVolume {} \
                     yourself, and repeat the command",
                    Volume::stored(other),
                    saved.place.name()
                );
            }

            volume.reserve_for(claim.key());
            self.add_object(volume.into());
        }

        claim.annotate(RESTORING, Some("true"));
        self.add_mounted(claim, saved, true);
        Ok(())
    }

    /// Plans the CSI and NFS volumes in the restore of a whole cluster, or of its lost volumes.
    pub(super) fn add_mounted_volumes(&mut self) {
        let Planner { contents, facts, request, .. } = *self;
        for saved in contents.volumes.iter().filter(|saved| saved.place.needs_mount()) {
            let volume = &saved.place;
            let is_named = request.new_volume.contains(&volume.to_string());
            let claim = facts.live.claim(volume.claim());
            let node = best_user(volume.claim(), &facts.live.pods).and_then(Pod::node);
            let is_kept =
                |node: &&str| facts.kept_nodes.iter().chain(&request.keep_node).any(|kept| kept == node);

            match (claim, node.filter(is_kept)) {
                (None, _) if is_named => {
                    self.plan.unresolved.push(format!("there is no claim {volume}. Add --namespace"))
                }
                (Some(claim), _) if is_named || is_restoring(claim) => self.add_mounted(claim, saved, false),
                (Some(_), Some(node)) => self.plan.notes.push(format!("node {node} keeps {volume}")),
                (Some(claim), None) if claim.volume_name() == volume.name() => {
                    self.add_mounted(claim, saved, request.is_whole_cluster());
                }
                (Some(claim), None) if request.is_whole_cluster() => self.add_mounted(claim, saved, false),
                _ => {}
            }
        }
    }

    fn add_mounted(&mut self, claim: &Claim, saved: &Saved<Volume>, must_wait: bool) {
        let label = format!("{}/{}", claim.namespace(), claim.name());
        // A repeated command must keep the volume that the first attempt has made.
        let is_replaced =
            self.request.new_volume.contains(&label) && claim.volume_name() == saved.place.name();
        let is_held = must_wait || is_replaced || is_restoring(claim);
        if !is_held {
            self.plan.notes.push(format!(
                "the volume of {label} is examined next. If it lacks its files, the restore asks before it writes them"
            ));
        }

        self.plan.mounted.push(MountedClaim {
            namespace: claim.namespace().into(),
            name: claim.name().into(),
            saved: saved.clone(),
            is_held,
            is_replaced,
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{Contents, Facts, Plan, Stored};
    use super::*;
    use crate::restore::request::Request;
    use recovery::testing::typed;

    fn mount(handle: &str, file_system: &str, is_empty: bool) -> Mount {
        let spec = json!({"csi": {"volumeHandle": handle}, "claimRef": {"namespace": "shop", "name": "db"}});
        Mount {
            volume: Volume(typed(json!({"metadata": {"name": "pv"}, "spec": spec}))),
            state: HostPathState {
                exists: true,
                is_empty,
                identity: Some(file_system.into()),
                ..Default::default()
            },
        }
    }

    fn saved() -> Saved<Volume> {
        let mount = mount("a", "1", false);
        Saved {
            identity: Some(mount.identity()),
            place: mount.volume,
            backup: "b".into(),
            began: Default::default(),
            bytes: 1,
            is_single_file: false,
        }
    }

    fn claim_in(scope: &str) -> MountedClaim {
        MountedClaim {
            namespace: scope.into(),
            name: "db".into(),
            saved: saved(),
            is_held: true,
            is_replaced: false,
        }
    }

    #[test]
    fn files_stay_only_on_the_saved_file_system() {
        for (scope, mount, was_empty, expected) in [
            ("shop", mount("a", "1", false), None, Some(Action::Keep)),
            ("shop", mount("a", "2", false), None, Some(Action::Displace)),
            ("shop", mount("b", "1", false), None, Some(Action::Displace)),
            ("shop", mount("b", "2", true), None, Some(Action::Fill)),
            ("shop", mount("a", "1", false), Some(true), Some(Action::Displace)),
            ("shop", mount("a", "1", false), Some(false), None),
            ("copy", mount("a", "1", false), None, None),
            ("copy", mount("b", "1", false), None, None),
            ("copy", mount("b", "2", true), None, Some(Action::Fill)),
        ] {
            let begun = was_empty.map(|was_empty| journal::Place { was_empty, ..journal::Place::default() });
            assert_eq!(claim_in(scope).decide(&mount, begun.as_ref()).ok(), expected);
        }
    }

    #[test]
    fn a_restored_volume_stays_by_the_first_format_of_its_receipt() {
        let mut mount = mount("b", "2", false);
        mount
            .volume
            .0
            .annotate("isopod.io/restore-receipt", Some("7f050c667527865e-2 from cf08e27bcbeffd07-1"));
        assert_eq!(claim_in("shop").decide(&mount, None).unwrap(), Action::Keep);
    }

    #[test]
    fn a_share_keeps_its_files_only_with_a_witness_from_its_backup_or_its_restore() {
        // `@` stands for the share's address and inode.
        for (inode, saved, receipt, present, expected) in [
            ("2", "@+a+b", None, "b c", Action::Keep),
            ("2", "@+a+b", None, "c", Action::Compare),
            ("999", "@+a", None, "c", Action::Compare),
            ("2", "@+a", Some("@+c from @+a"), "c d", Action::Keep),
            ("2", "@+a", Some("@+c from @+a"), "d", Action::Compare),
            ("2", "@+a", Some("@+c from @+b"), "c", Action::Compare),
            ("2", "old+a", Some("@+c from old+a+b"), "c", Action::Keep),
            ("2", "old+a", None, "c", Action::Displace),
            // If a backup has no witnesses, only a unique inode lets the files stay uncompared.
            ("999", "@", None, "c", Action::Keep),
            ("999", "@+a", None, "", Action::Keep),
            ("2", "@", None, "c", Action::Compare),
            ("2", "@", Some("@ from @"), "c", Action::Compare),
            ("2", "@", Some("@+c from @"), "c", Action::Keep),
        ] {
            let mut mount = mount("a", inode, false);
            let address = mount.identity();
            mount.state.is_network = true;
            mount.state.witnesses = present.split_whitespace().map(String::from).collect();
            let stored = receipt.map(|receipt| receipt.replace('@', &address));
            mount.volume.0.annotate("isopod.io/restore-receipt", stored.as_deref());
            let mut claim = claim_in("shop");
            claim.saved.identity = Some(saved.replace('@', &address));

            assert_eq!(claim.decide(&mount, None).unwrap(), expected, "{saved}, {receipt:?}, {present}");
        }
    }

    fn plan(scope: &str, into: Option<&str>, is_provisioned: bool) -> Plan {
        let mut contents = Contents { volumes: vec![saved()], ..Contents::default() };
        contents.volumes[0]
            .place
            .0
            .annotate("pv.kubernetes.io/provisioned-by", is_provisioned.then_some("driver"));
        let objects = vec![json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": scope, "name": "db"}, "spec": {"volumeName": "pv", "storageClassName": "csi"}})];
        let request =
            Request { namespace: Some(scope.into()), into: into.map(String::from), ..Request::default() };
        let mut facts =
            Facts { classes: vec![typed(json!({"metadata": {"name": "csi"}}))], ..Facts::default() };
        facts
            .live
            .nodes
            .push(typed(json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})));

        contents.narrow(scope, &objects, &request).unwrap();
        let stored = Stored::new(objects, scope, &contents, &request).unwrap();
        super::super::decide(&contents, &facts, Some(&stored), &request).unwrap()
    }

    #[test]
    fn a_deleted_claim_returns_held_with_a_new_volume_or_its_static_one() {
        let claim = typed(plan("shop", None, true).objects.remove(0));
        assert!(is_restoring(&claim) && claim.volume_name().is_empty());

        let objects = plan("shop", None, false).objects;
        assert!(objects[0]["metadata"]["name"] == "pv" && is_restoring(&typed(objects[1].clone())));
    }

    #[test]
    fn neither_a_copy_nor_another_namespace_gets_the_originals_share() {
        let copy = plan("shop", Some("copy"), false);
        assert!(copy.mounted.is_empty() && !copy.new_volumes[0].volume.needs_mount());

        let other = plan("team", None, false);
        assert!(other.mounted.is_empty() && other.unresolved.len() == 1);
    }
}
