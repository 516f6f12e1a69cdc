//! Plans the objects and volumes that a namespace, or a copy of it, lacks. Objects that exist stay as they are.

use anyhow::{Context, Result, ensure};
use application::advice;
use recovery::holds;
use recovery::object::Id;
use recovery::rebind;
use recovery::typed::{Claim, Namespace, PersistentVolume, Pod};
use recovery::volumes::{LEFT_BEHIND, Volume, has_opted_out, short_hash};
use recovery::workloads::Workload;
use serde_json::Value;
use terminal::command;
use volume_copy::aside::VOLUME_PREFIX;

use super::occupant::{Occupant, Verdict, judge, volume_receipt};
use super::{Contents, Origin, Planner, Saved, Transfer};
use crate::restore::request::Request;
use crate::restore::source::RESTORED_FROM;
use crate::restore::{isolation, own_storage};

/// A namespace of the backup, with its objects rewritten for the name under which it is restored.
pub struct Stored {
    pub name: String,
    /// The namespace's objects that can be created again, in the order of their creation.
    pub objects: Vec<Value>,
    /// The namespace's saved pods, including the pods that controllers create. Their annotations define the restore
    /// hooks.
    pub pods: Vec<Pod>,
    /// The workloads among `objects`.
    pub(super) workloads: Vec<Workload>,
    /// The claims among `objects`.
    pub(super) claims: Vec<Claim>,
    /// The Namespace objects among `objects`.
    pub(super) namespaces: Vec<Namespace>,
    notes: Vec<String>,
}

impl Stored {
    pub fn new(
        mut objects: Vec<Value>,
        from: &str,
        contents: &Contents,
        request: &Request,
    ) -> Result<Stored> {
        let into = request.into.as_deref().unwrap_or(from);
        recovery::recreate::move_to_namespace(&mut objects, from, into);

        let mut notes = Vec::new();
        if request.is_copy() {
            notes = own_storage::separate(&mut objects, from, contents, request.is_isolated())?;
        }

        let mut pods = Pod::among(&objects)?;
        let mut objects = recovery::recreate::select(objects).objects;
        if request.is_copy() {
            notes.extend(isolation::omit_deployers(&mut objects));
        }
        if request.is_isolated() {
            notes.extend(isolation::isolate(&mut objects, into));
            pods.retain(|pod| isolation::reason_to_omit(pod.json()).is_none());
        }

        Ok(Stored {
            name: into.to_owned(),
            workloads: Workload::among(&objects)?,
            claims: Claim::among(&objects)?,
            namespaces: Namespace::among(&objects)?,
            objects,
            pods,
            notes,
        })
    }
}

impl Planner<'_> {
    pub(super) fn add_namespace(&mut self, stored: &Stored) -> Result<()> {
        let facts = self.facts;
        let into = &stored.name;
        ensure!(
            !facts.live.namespaces.iter().any(|live| live.name() == into && live.is_terminating()),
            "the namespace {into} is still being deleted. Repeat the command when it is gone"
        );
        // The isolation covers a whole namespace, and must not cut off an application that runs there already.
        ensure!(
            !self.request.is_isolated()
                || facts.existing.contains(&Id::new(isolation::NETWORK_POLICY, into, isolation::POLICY))
                || !facts.live.pods.iter().any(|pod| pod.namespace() == into),
            "the namespace {into} has pods, which would be isolated with the copy. Choose a new namespace, or add \
             --no-isolation"
        );

        let live = facts.live.namespaces.iter().find(|live| live.name() == into && !self.request.is_copy());
        let scopes = stored.namespaces.first().zip(live);
        let settings = scopes.and_then(|(stored, live)| recovery::projects::forgotten_settings(stored, live));
        self.plan.project_settings = settings.map(|settings| (into.clone(), settings.to_owned()));

        self.plan.notes.extend(stored.notes.iter().cloned());
        for mut object in stored.objects.iter().cloned() {
            if let Some(mut claim) = Claim::of(&object)? {
                self.add_claim(&mut claim)?;
                object = claim.into();
            } else if let Some(pod) = Pod::of(&object)? {
                let has_node = pod.node().is_some_and(|node| facts.node(node).is_some());
                if !has_node || super::host_paths::used_by([&pod]).is_empty() {
                    object = rebind::unassigned(pod).into();
                }
            }
            self.warn_of_changes(&object);
            self.add_object(object);
        }
        Ok(())
    }

    /// Warns if a saved workload exists with other containers now. Another release of an application may be unable to
    /// read the saved files, and a restore drill would test the wrong release.
    fn warn_of_changes(&mut self, object: &Value) {
        let id = Id::of(object);
        if self.facts.changed.contains(&id) {
            self.plan.warnings.push(format!(
                "{id} has other containers than the saved one, and stays as it is. For the saved one, run {}, and \
                 repeat the command",
                advice::kubectl(command!("-n", id.namespace, "delete", id, "--cascade=foreground"))
            ));
        }
    }

    pub(super) fn add_object(&mut self, object: Value) {
        self.plan.created.extend(Some(Id::of(&object)).filter(|id| !self.facts.existing.contains(id)));
        self.plan.objects.push(object);
    }

    /// Plans the volume of a claim from the backup, and edits the claim so that it binds to that volume.
    fn add_claim(&mut self, claim: &mut Claim) -> Result<()> {
        let facts = self.facts;
        let label = format!("{}/{}", claim.namespace(), claim.name());
        let original = claim.volume_name().to_owned();
        let live = facts.live.claim(claim.key());
        // The backup may have caught the claim during another restore.
        claim.annotate(volume_copy::mounted::RESTORING, None);
        let Some(saved) = self.contents.volume(&original) else {
            return self.add_claim_without_copy(claim, live, &label);
        };

        if saved.place.needs_mount() && !self.becomes_local(claim, live, &saved.place) {
            return self.add_mounted_claim(claim, live, saved);
        }

        let origin = volume_receipt(&self.contents.backup, &original);
        let unused = self.unused_name(&origin, &label);
        let chosen = live.map(Claim::volume_name).filter(|chosen| !chosen.is_empty());
        let bound = chosen.unwrap_or(&unused);
        claim.set_volume_name(bound);
        self.plan.claims.push(claim.clone());
        if live.is_some() && chosen.is_none() {
            self.plan.waiting_claims.push(claim.clone());
        }

        if let Some(live) = live.filter(|_| bound != unused) {
            self.add_existing_claim(live, saved, &label)?;
        } else if facts.volume(bound).is_none() {
            self.add_new_volume(claim, saved, origin)?;
        }
        Ok(())
    }

    /// Plans for a restored claim that already exists, as `live`, with a volume. `label` is its `namespace/name`. The
    /// claim keeps its volume. The volume keeps its files only if they are the files of the `saved` volume, and is
    /// refilled from the backup otherwise.
    fn add_existing_claim(&mut self, live: &Claim, saved: &Saved<Volume>, label: &str) -> Result<()> {
        let facts = self.facts;
        let bound = live.volume_name();
        let is_lost = facts.lost.iter().any(|lost| lost.name() == bound);

        if bound != saved.place.name() {
            // Anybody can name a volume in a claim.
            let volume =
                facts.volume(bound).and_then(Volume::of).filter(|volume| volume.to_string() == label);
            let volume = volume.with_context(|| {
                format!(
                    "the claim {label} exists with another kind of volume. To replace its files, add {}. Or \
                     restore into a new namespace with --into",
                    command!("--claim", live.name())
                )
            })?;
            let verdict = judge(Occupant::Volume {
                wanted: saved.place.name(),
                backup: Some(&self.contents.backup),
                directory: volume.directory(),
                receipt: facts.receipt(&volume),
            });

            if verdict == Verdict::Foreign || facts.unfinished.contains(bound) && !is_lost {
                ensure!(
                    holds::outlasts_pods(live),
                    "the claim {label} would be deleted as soon as its pods stop"
                );
                ensure!(
                    !is_lost,
                    "the claim {label} has another volume, which is lost. Delete the claim, and repeat the command"
                );
                self.note_newer_files(&volume);
                self.plan.refills.push((saved.clone(), volume));
                return Ok(());
            }
        }

        if !is_lost {
            self.plan.notes.push(format!(
                "the claim {label} exists, and keeps the files that it has. For the backup's, add {}",
                command!("--claim", live.name())
            ));
        }
        Ok(())
    }

    /// Plans the volume of a saved claim for which the backup has no copy of a volume: a retained or static volume, or
    /// an empty one if the claim opts out of backups. Otherwise reports the claim. `live` is the existing claim of that
    /// name, and `label` is its `namespace/name`.
    fn add_claim_without_copy(&mut self, claim: &mut Claim, live: Option<&Claim>, label: &str) -> Result<()> {
        let original = claim.volume_name().to_owned();
        if let Some(live) = live {
            claim.set_volume_name(live.volume_name());
        }
        if original.is_empty()
            || live.is_some_and(|live| live.phase() == "Bound" || live.volume_name() != original)
        {
            return Ok(());
        }

        let present = self.facts.volume(&original);
        let is_own = |volume: &&PersistentVolume| volume.claim() == claim.key();
        let is_retained = |volume: &&PersistentVolume| volume.reclaim_policy() == "Retain";
        let mut stored = self.contents.static_volumes.iter().map(|volume| &volume.0).filter(is_own);

        if let Some(volume) = present.filter(is_own).filter(is_retained) {
            self.plan.reservations.push(volume.clone());
            self.plan.claims.push(claim.clone());
        } else if let Some(volume) = stored.find(|volume| volume.name() == original && present.is_none()) {
            let volume = Volume::stored(volume);
            let mut volume = self.relocated(&volume)?.unwrap_or(volume).0;
            volume.reserve_for(claim.key());
            self.add_object(volume.into());
            self.plan.claims.push(claim.clone());
        } else if has_opted_out(&claim.metadata) && live.is_none() {
            self.plan.notes.push(format!("{label} starts empty, because it opts out of backups"));
            claim.set_volume_name("");
        } else if present.is_some_and(|volume| volume.spec().claim_ref.is_none()) {
            self.plan.claims.push(claim.clone());
        } else {
            ensure!(
                self.request.partial || !self.contents.missing.contains(&original),
                "no backup has the files of {label}. To restore the rest, add --partial"
            );
            self.plan.unresolved.push(format!(
                "{label} waits for the PersistentVolume {original}, which no backup has for this namespace"
            ));
        }
        Ok(())
    }

    /// Makes a name for the new PersistentVolume of `claim` (`namespace/name`), from a hash of it and of `origin`,
    /// which names the backup and the saved volume. The name is the same at each attempt, until a claim has used it.
    fn unused_name(&self, origin: &str, claim: &str) -> String {
        let is_used = |candidate: &str| match self.facts.volume(candidate) {
            Some(volume) => !volume.claim_uid().is_empty() || Volume::stored(volume).to_string() != claim,
            // An undo finds deleted files by this name.
            None => self.facts.trash().any(|(_, directory)| directory.starts_with(candidate)),
        };

        let mut hash = short_hash(&[origin, claim]);
        while is_used(&format!("pvc-{hash}")) {
            hash = short_hash(&[&hash]);
        }
        format!("pvc-{hash}")
    }

    fn add_new_volume(&mut self, claim: &Claim, saved: &Saved<Volume>, origin: String) -> Result<()> {
        let mut volume = match saved.place.needs_mount() {
            true => self.local_stand_in(claim, &saved.place),
            false => saved.place.clone(),
        };
        volume.0.edit(|volume| volume.metadata.name = Some(claim.volume_name().into()));
        volume.0.annotate(RESTORED_FROM, Some(&origin));
        volume.0.annotate(LEFT_BEHIND, None);
        volume.0.reserve_for(claim.key());

        self.note_newer_files(&volume);

        let node = self.target(volume.node())?.clone();
        self.plan.new_volumes.push(Transfer { volume, origin: Origin::Backup(saved.clone()), node });
        Ok(())
    }

    fn note_newer_files(&mut self, volume: &Volume) {
        let is_in_trash = self
            .facts
            .trash()
            .any(|(_, directory)| volume.is_named_in(directory) && !directory.starts_with(VOLUME_PREFIX));
        let mut others = self.facts.live.volumes.iter().filter(|other| other.name() != volume.name());
        let is_retained = others.any(|other| other.claim() == volume.claim());

        if is_in_trash || is_retained {
            let location = if is_in_trash { "the trash" } else { "a released volume" };
            let (scope, claim) = volume.claim();
            let undo = advice::isopod(command!("undo -n", scope, format!("pvc/{claim}")));
            self.plan.notes.push(format!(
                "{location} has files of {volume} that may be newer than the backup. To get those instead, run: {undo}"
            ));
        }
    }
}
