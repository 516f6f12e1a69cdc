//! One pass over the manifests: applies their objects, prunes the removed objects, and tells the other servers.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use anyhow::Result;
use client::Client;
use membership::claims::{Claims, Subject};

use crate::apply::{Kinds, apply};
use crate::directory::{Wanted, read};
use crate::editions::{Decision, Editions};
use crate::prune::{ClaimOwners, other_holder, prune, stale};
use crate::record::{Applied, read_record, write_record};
use crate::refusal::for_the_status;

/// Tells the other servers which objects this server's manifests have: the `recorded` objects without the `stale`
/// objects. Returns false if that failed.
pub async fn claim(claims: &Claims, recorded: &[Applied], stale: &[Applied]) -> bool {
    let held: BTreeSet<String> =
        recorded.iter().filter(|object| !stale.contains(object)).flat_map(Applied::claims).collect();
    let outcome = claims.set(Subject::Objects, &held).await;
    outcome.inspect_err(|error| tracing::warn!(%error, "failed to save the list of objects in this server's manifests directory to the datastore; trying again")).is_ok()
}

/// Makes one pass: applies the `wanted` objects, prunes the removed objects, and updates the file `record`. Adds
/// messages for the status to `failures`. Returns false if something failed and should be retried.
pub async fn apply_all(
    admin: &Client,
    claims: &Claims,
    directory: &Path,
    record: &Path,
    wanted: Wanted,
    failures: &mut Vec<String>,
) -> Result<bool> {
    let recorded = read_record(record)?;
    if recorded.is_empty() && wanted.objects.is_empty() {
        return Ok(claim(claims, &[], &[]).await);
    }

    let mut tracked: Vec<Applied> = recorded.clone();
    tracked.extend(
        wanted
            .objects
            .iter()
            .map(|(new, _)| new)
            .filter(|new| !recorded.iter().any(|old| old.is(new)))
            .cloned(),
    );
    for entry in tracked.iter_mut().filter(|entry| entry.uid.is_some() && entry.edition.is_none()) {
        entry.edition = Some(wanted.edition_of(entry));
    }

    // Record objects before creating them, so that none is ever untracked.
    write_record(record, &tracked)?;
    let mut complete = claim(claims, &tracked, &[]).await;
    let mut kinds = HashMap::new();
    complete &= apply_wanted(admin, claims, &mut kinds, &wanted, &mut tracked, failures).await;

    // The directory is read again, because files may have come back meanwhile. After a failure nothing is pruned,
    // because the failed object may be the replacement of a removed object.
    let stale = match read(directory) {
        Ok(latest) if complete => stale(&stale(&tracked, &wanted), &latest),
        _ => Vec::new(),
    };

    // This server withdraws its claims before it reads the other servers' claims. If several servers drop an object at
    // the same time, the last server then sees no claim, and deletes the object.
    if !claim(claims, &tracked, &stale).await {
        write_record(record, &tracked)?;
        return Ok(false);
    }

    let claim_owners =
        if stale.is_empty() { ClaimOwners::default() } else { ClaimOwners::read(admin).await? };
    for object in stale {
        // One object can be written in two ways, as with a namespace that its kind ignores.
        let is_wanted = tracked.iter().any(|other| other.uid == object.uid && !other.is(&object));
        let pruned =
            if is_wanted { Ok(()) } else { prune(admin, claims, &mut kinds, &claim_owners, &object).await };
        let released = async {
            pruned?;
            if matches!(other_holder(claims, &object).await, Ok(None)) {
                Editions::forget(claims, &object.key()).await?;
            }
            anyhow::Ok(())
        };
        match released.await {
            Ok(()) => tracked.retain(|entry| !entry.is(&object)),
            Err(error) => {
                complete = false;
                failures.push(format!("{} {} was not deleted", object.kind, object.name));
                tracing::warn!(
                    "failed to delete {} {}, which is no longer in any manifest: {error:#}",
                    object.kind,
                    object.name
                );
            }
        }
    }
    write_record(record, &tracked)?;
    Ok(complete)
}

/// Applies the objects and notes that in `record`. Returns false if something failed.
async fn apply_wanted(
    admin: &Client,
    claims: &Claims,
    kinds: &mut Kinds,
    wanted: &Wanted,
    record: &mut [Applied],
    failures: &mut Vec<String>,
) -> bool {
    let editions = match Editions::read(claims).await {
        Ok(others) => others,
        Err(error) => {
            tracing::warn!(%error, "failed to read which manifests the other servers have applied; trying again");
            return false;
        }
    };

    let mut complete = true;
    for (object, value) in &wanted.objects {
        let Applied { kind, name, line, .. } = object;
        let file = object.file.display();
        let applied = record.iter().find(|entry| entry.is(object)).and_then(|entry| entry.edition.as_ref());
        let edition = match editions.decide(&object.key(), applied, wanted.edition_of(object)) {
            Decision::Apply(edition) => edition,
            Decision::YieldTo(server) => {
                tracing::info!(
                    "not applying {kind} {name} from {file}: the copy on server {server} changed later"
                );
                // The copy's digest is recorded, so that its next change counts as an edit.
                for entry in record.iter_mut().filter(|entry| entry.is(object)) {
                    entry.edition.get_or_insert_with(|| wanted.edition_of(object));
                }
                continue;
            }
        };

        match apply(admin, kinds, object, value).await {
            Ok(uid) => {
                for entry in record.iter_mut().filter(|entry| entry.is(object)) {
                    *entry = Applied { uid: uid.clone(), edition: Some(edition.clone()), ..object.clone() };
                }
                if let Err(error) = editions.record(claims, &object.key(), &edition, kind == "Secret").await {
                    complete = false;
                    tracing::warn!(%error, "failed to record that {kind} {name} was applied; trying again");
                }
            }
            Err(error) => {
                complete = false;
                let reason = for_the_status(&error);
                failures.push(format!("{file}: line {line}: {kind} {name} was not applied: {reason}"));
                tracing::warn!("failed to apply {kind} {name} from the manifest {file}: {error:#}");
            }
        }
    }
    complete
}
