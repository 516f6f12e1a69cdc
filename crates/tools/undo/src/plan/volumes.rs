//! Decides how a deleted claim gets its files again. Pure.

use application::advice;
use jiff::{SignedDuration, Timestamp};
use recovery::object::{CLAIM, Id, has_manager, kind};
use recovery::recreate;
use recovery::typed::{Claim, PROVISIONER_FINALIZER, PersistentVolume};
use serde_json::Value;
use terminal::command;
use volume_copy::occupant::{Occupant, Verdict, judge};

use crate::error::Error;
use changes::timeline;

/// What is known about the volume of a deleted claim, and about the volume's files.
#[derive(Clone, Debug, Default)]
pub struct VolumeFacts {
    /// The PersistentVolume as it is now. `None` if it is gone.
    pub live: Option<PersistentVolume>,
    /// The PersistentVolume as it was before its last deletion. `None` if the history has no deletion of it.
    pub stored: Option<PersistentVolume>,
    /// Where the node of a `local-path` volume has the volume's directory now: its path, or "the trash". `None` if the
    /// directory was not found.
    pub files: Option<String>,
    /// True if the node has begun to move this volume's files into a later claim's volume, for an undo or a restore
    /// from the trash, and has not finished.
    pub is_in_transit: bool,
    /// Why the node's volumes could not be listed, so that it is unknown whether the files exist. `None` if no listing
    /// failed.
    pub node_error: Option<String>,
    /// When the deletion of the volume's claim began. It is looked up only if a new claim has the same name.
    pub claim_deleted: Option<Timestamp>,
    /// The directory of another `local-path` volume, to which a new claim with the deleted claim's name is bound.
    pub successor: Option<Directory>,
    /// The node's record (receipt) of where the `successor` directory got its files from. `None` if the files are its
    /// own.
    pub receipt: Option<String>,
}

impl VolumeFacts {
    /// Whether the volume of the new claim with the same name provably holds the last files of the volume named
    /// `wanted`.
    pub fn is_refilled_from(&self, wanted: &str) -> bool {
        let receipt = self.receipt.as_deref();
        self.successor.as_ref().is_some_and(|present| {
            judge(Occupant::Volume { wanted, backup: None, directory: &present.name, receipt })
                == Verdict::Same
        })
    }
}

/// A move of a deleted volume's files into a claim that was created again with a new volume. The claim's present files
/// go to the trash.
#[derive(Clone, Debug)]
pub struct Refill {
    pub claim: Id,
    pub node: String,
    /// The name of the deleted volume's directory.
    pub directory: String,
}

/// The directory of a `local-path` volume.
#[derive(Clone, Debug, PartialEq)]
pub struct Directory {
    pub node: String,
    pub name: String,
}

impl Directory {
    pub fn of(volume: &PersistentVolume) -> Option<Directory> {
        let node = volume.local_path_node().filter(|_| !volume.path().is_empty())?;
        Some(Directory { node: node.to_owned(), name: volume.directory().to_owned() })
    }
}

/// How a deleted claim gets its files again, or why it does not.
#[derive(Debug, PartialEq)]
pub enum Recovery {
    /// Nothing has to be done: the volume is bound to the claim, or waits for it.
    InPlace,
    /// This volume exists, and has to be reserved for the claim.
    Reserve(PersistentVolume),
    /// The files still exist, and this deleted PersistentVolume has to be created again for them.
    Recreate(PersistentVolume),
    /// A new claim of the same name has another volume, which is to get the files from this directory.
    Refill(Directory),
    /// A new claim of the same name has another volume, which has got the deleted volume's files already.
    Refilled,
    /// The undo cannot give the claim its files, because they are gone or cannot be moved to it. The text says why.
    Lost(String),
    /// The claim's files may still exist, but cannot be recovered now: their node cannot be asked, or a move of them
    /// was interrupted. A later undo may succeed. The text says why.
    Postponed(String),
}

/// The name of the volume, if `object` is a claim that has one.
pub fn volume_of(object: &Value) -> Option<&str> {
    object["spec"]["volumeName"].as_str().filter(|name| kind(object) == CLAIM && !name.is_empty())
}

/// Decides how the deleted `claim` gets its files again. `live_claim` is the claim that has its name now. Fails with
/// [`Error::Busy`] while the volume is being reclaimed.
pub fn recovery(claim: &Claim, live_claim: Option<&Claim>, facts: &VolumeFacts) -> Result<Recovery, Error> {
    let volume_name = claim.volume_name();
    let lost = |why: String| Ok(Recovery::Lost(why));
    let Some(volume) = facts.live.as_ref().or(facts.stored.as_ref()) else {
        return lost(format!("the volume {volume_name} is gone, and the history lacks it"));
    };

    // Anybody can make a claim `Lost`, by naming a volume and adding the annotation of a completed binding.
    let names_claim = |volume: &PersistentVolume| volume.claim_uid() == claim.uid();
    if claim.phase() == "Lost" && !facts.live.iter().chain(&facts.stored).any(names_claim) {
        return lost(format!("the volume {volume_name} was not bound to it"));
    }

    if let Some(why) = &facts.node_error {
        return Ok(Recovery::Postponed(why.clone()));
    }

    if facts.is_refilled_from(volume_name) {
        return Ok(Recovery::Refilled);
    }

    // The files of a volume that exists are only copied. If the claim has a new volume, the node decides whether the
    // move can go on.
    if facts.is_in_transit && facts.live.is_none() && facts.successor.is_none() {
        let undo = advice::isopod(command!("undo -n", claim.namespace(), Id::of(claim.json())));
        let finish = advice::isopod(command!("trash restore", volume_name));
        return Ok(Recovery::Postponed(format!(
            "their move into a later claim of that name was interrupted, so its volume may have a part of them. \
             Restore that claim ({undo}), and finish the move ({finish})"
        )));
    }

    let directory = Directory::of(volume);
    let place = match (&directory, &facts.files) {
        (Some(Directory { node, .. }), Some(path)) => format!("{path} on the node {node}"),
        (Some(Directory { node, .. }), None) => {
            return lost(format!("they are not in the trash of the node {node}"));
        }
        (None, _) if facts.live.is_some() || volume.reclaim_policy() == "Retain" => {
            format!("the volume {volume_name}")
        }
        (None, _) => {
            let restore = advice::isopod(command!("backup restore latest -n", claim.namespace()));
            return lost(format!(
                "the provisioner has deleted the volume {volume_name}, and only local-path volumes go to the trash. \
                 If a backup has them, run {restore}, or name an earlier backup if one was made since"
            ));
        }
    };

    // A new claim that has no volume yet binds to the one that is reserved for its name.
    let refill = directory.zip(facts.successor.as_ref());
    if refill.is_none() && live_claim.is_some_and(|live| !["", volume_name].contains(&live.volume_name())) {
        // Without a time, the command would recreate the new claim, which is then the last one deleted.
        let before = facts.claim_deleted.map(|time| timeline::local(time - SignedDuration::from_millis(1)));
        let time = before.as_deref().unwrap_or("TIME");
        let command =
            advice::isopod(command!("undo -n", claim.namespace(), Id::of(claim.json()), "--to", time));
        return lost(format!(
            "a new claim has its name, and files move only between local-path volumes. The old files are in {place}. \
             To use them, pause whatever would create the claim again, such as Argo CD or Flux. \
             Save what you need from the new claim, stop its pods, delete it, \
             and run: {command}"
        ));
    }

    let is_free = volume.spec().claim_ref.is_none();
    if !is_free && volume.claim() != claim.key() {
        let (namespace, name) = volume.claim();
        return lost(format!("the volume {volume_name} was given to the claim {namespace}/{name}"));
    }

    let refill = refill.map(|(old, present)| match old.node == present.node {
        true => Recovery::Refill(old),
        false => Recovery::Lost(advice::move_claim(claim.namespace(), claim.name(), &old.node)),
    });
    if facts.live.is_none() {
        return Ok(refill.unwrap_or_else(|| Recovery::Recreate(volume_to_recreate(volume, claim))));
    }

    let holder_uid = volume.claim_uid();
    let is_released = !holder_uid.is_empty() && live_claim.is_none_or(|live| live.uid() != holder_uid);
    // The provisioner may be deleting the volume, and would take the data from under the new claim.
    if volume.is_terminating() || is_released && volume.reclaim_policy() != "Retain" {
        return Err(Error::Busy(format!(
            "the volume {volume_name} is still being reclaimed. If that is stuck, set its reclaim policy to Retain"
        )));
    }
    if is_free && volume.reclaim_policy() == "Recycle" {
        return lost(format!("the volume {volume_name} has been recycled"));
    }

    if let Some(refill) = refill {
        return Ok(refill);
    }

    Ok(match &facts.stored {
        _ if is_released || is_free => Recovery::Reserve(volume.clone()),
        Some(stored) if has_manager(volume.json(), recreate::MANAGER) => {
            Recovery::Recreate(volume_to_recreate(stored, claim))
        }
        _ => Recovery::InPlace,
    })
}

fn volume_to_recreate(stored: &PersistentVolume, claim: &Claim) -> PersistentVolume {
    let mut volume = stored.clone();
    volume.reserve_for(claim.key());

    // The provisioner removes its finalizer before it deletes a volume.
    let has_finalizer = stored.metadata.finalizers.iter().flatten().any(|own| own == PROVISIONER_FINALIZER);
    if Directory::of(stored).is_some() && !has_finalizer {
        volume.edit(|volume| {
            volume.metadata.finalizers.get_or_insert_default().push(PROVISIONER_FINALIZER.into())
        });
    }
    volume
}
