//! Ends an unfinished restore without doing the rest of its work, as when its namespace has been deleted since.
//!
//! No pod starts on half-written files because of that. A restore whose half-written places are in use cannot be
//! abandoned, and the other half-written places stay held.

use anyhow::{Context, Result, bail, ensure};
use application::Storage;
use application::advice;
use application::jobs::{Job, Place};

use crate::connection::Connection;
use crate::journal::Journal;
use crate::lock::{Extent, Lock};
use crate::rebind::find_claim;
use crate::roots::{HostPath, Root};
use crate::{cancel, holds};

/// The plan to abandon an entry of the journal.
pub struct Abandonment {
    /// The entry and its steps, as far as they are unfinished.
    jobs: Vec<Job>,
}

impl Abandonment {
    /// Fails unless `id` names an unfinished restore that can be abandoned.
    pub fn plan(api: &Connection, id: &str) -> Result<Abandonment> {
        let plan = Abandonment::choose(Journal::load(api)?.jobs, id)?;
        for (job, place) in plan.half_written() {
            if is_in_use(api, place)? {
                let way_back =
                    job.way_back(&[]).map(|command| format!(". Or take the restore back: {command}"));
                bail!(
                    "nothing was changed, because {} is half restored and in use. Repeat the restore with any backup, \
                     or delete what uses these files{}",
                    place.label,
                    way_back.unwrap_or_default()
                );
            }
        }
        Ok(plan)
    }

    fn choose(mut jobs: Vec<Job>, id: &str) -> Result<Abandonment> {
        jobs.retain(|job| job.entry_id() == id && !job.is_finished());
        let first = jobs.first().with_context(|| {
            format!(
                "no unfinished restore is called {id}. To see what is unfinished, run: {}",
                advice::isopod("why")
            )
        })?;
        ensure!(
            jobs.iter().any(Job::is_of_backup_restore),
            "{id} is not a restore from a backup. Continue it: {}",
            advice::isopod(terminal::CommandLine::arguments(&first.command))
        );
        Ok(Abandonment { jobs })
    }

    /// What must be locked meanwhile: the entry and its places.
    pub fn extent(&self) -> Extent {
        let places = self.jobs.iter().flat_map(|job| job.places.clone()).collect();
        let id = self.jobs.first().map(|job| job.entry_id().to_owned()).unwrap_or_default();
        Job { id, places, ..Job::default() }.extent()
    }

    fn half_written(&self) -> impl Iterator<Item = (&Job, &Place)> {
        let changing = self.jobs.iter().filter(|job| job.has_changed);
        changing.flat_map(|job| job.unfinished_places().map(move |place| (job, place)))
    }

    /// A sentence for each consequence.
    pub fn steps(&self) -> Vec<String> {
        let command = self.jobs.last().map(|job| job.command.join(" ")).unwrap_or_default();
        let end = format!("Give up the unfinished isopod {command}. What it has restored so far stays.");
        let held = self.half_written().map(|(_, place)| {
            format!(
                "Let no pod start on the half-restored {}, until another restore completes it.",
                place.label
            )
        });
        [end].into_iter().chain(held).collect()
    }

    pub fn run(self, api: &Connection, lock: &Lock) -> Result<()> {
        lock.check()?;
        let mut journal = Journal::load(api)?;
        journal.abandon(|job, _| self.jobs.iter().any(|own| own.id == job.id));
        self.jobs.iter().for_each(|job| journal.close_superseded(&job.id));

        for mut job in self.jobs {
            if job.has_changed {
                job.places.iter_mut().for_each(|place| place.held.retain(|path| *path != place.path));
            } else {
                job.unfinished_places().try_for_each(|place| holds::release_claim(api, place))?;
            }
            cancel::release_paths(api, &job, &journal)?;
        }
        journal.save(api)
    }
}

fn is_in_use(api: &Connection, place: &Place) -> Result<bool> {
    if let Some(Storage::Claim { namespace, name }) = place.storage() {
        let claim = find_claim(api, (&namespace, &name))?;
        // A claim that was created again has another volume.
        return Ok(claim.is_some_and(|claim| place.claim.is_none() || claim.volume_name() == place.key));
    }

    let root = Root::Host(HostPath { node: place.node.clone(), path: place.path.clone() });
    Ok(!holds::users_of(api, &[&root])?.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::with_api;

    /// Plans for a journal with an open entry that has half written the claim `shop/db`.
    fn plan(id: &str, command: &[&str], volume_of_claim: Option<&'static str>) -> Result<Vec<String>> {
        let entry = json!({"kind": "restore", "command": command, "isOpen": true});
        let step = json!({"command": command, "partOf": "change-1", "hasChanged": true,
            "places": [{"key": "pvc-1", "label": "shop/db", "claim": ["shop", "db"]}]});
        let journal = json!({"data": {"change-1": entry.to_string(), "replaced-1": step.to_string()}});

        let answer = move |_: &str, path: &str, _: Value| match path.rsplit('/').next().unwrap() {
            "isopod-journal" => Ok(journal.clone()),
            "db" => volume_of_claim.map(|name| json!({"spec": {"volumeName": name}})).ok_or(404),
            _ => Err(404),
        };
        with_api(answer, |api| Ok(Abandonment::plan(api, id)?.steps()))
    }

    #[test]
    fn a_restore_is_abandoned_only_once_its_half_written_volume_has_lost_its_claim() {
        let refusal = plan("change-1", &["backup", "restore"], Some("pvc-1")).unwrap_err();
        assert!(refusal.to_string().contains("shop/db is half restored and in use"), "{refusal}");

        for volume in [None, Some("pvc-2")] {
            let steps = plan("change-1", &["backup", "restore"], volume).unwrap();
            assert!(steps[1].contains("no pod start on the half-restored shop/db"), "{steps:?}");
        }
    }

    #[test]
    fn neither_an_update_nor_an_unknown_entry_is_abandoned() {
        let refusal = plan("change-1", &["update", "shop"], None).unwrap_err();
        assert!(refusal.to_string().ends_with("isopod update shop"), "{refusal}");
        assert!(plan("change-2", &["backup", "restore"], None).is_err());
    }
}
