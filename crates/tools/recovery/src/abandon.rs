//! Ends an unfinished restore without doing the rest of its work, as when its namespace has been deleted since. An
//! update or an undo can be ended in this way once its application is gone.
//!
//! Abandoning never lets a pod start on half-written files. A restore cannot be abandoned while one of its half-written
//! places (volumes and host paths) is in use. The other half-written places stay held, so pods wait for them.

use anyhow::{Result, bail, ensure};
use application::Storage;
use application::advice;
use application::jobs::{Job, Place, earlier_updates, orphans};

use crate::connection::Connection;
use crate::journal::Journal;
use crate::lock::{Extent, Lock};
use crate::rebind::find_claim;
use crate::roots::{HostPath, Root};
use crate::wait::Wait;
use crate::{cancel, holds};

/// The plan to abandon an entry of the journal: to end an unfinished restore, update or undo without doing the rest of
/// its work.
pub struct Abandonment {
    /// The journal's unfinished records of the work to abandon: the entry (the whole restore, update or undo) and its
    /// steps (its parts).
    jobs: Vec<Job>,
}

impl Abandonment {
    /// Plans to abandon the journal entry `id`. Fails unless the entry is an unfinished restore from a backup, or an
    /// unfinished update or undo of a deleted application. Also fails if a volume or host path that it has half written
    /// is in use.
    pub fn plan(api: &Connection, id: &str) -> Result<Abandonment> {
        let plan = Abandonment::choose(Journal::load(api)?.jobs, id)?;
        let entry = plan.jobs.iter().find(|job| job.id == id).unwrap_or(&plan.jobs[0]);
        ensure!(
            plan.is_restore() || orphans::is_orphan(api, entry).wait()?,
            "{id} is not a restore from a backup, nor the update or undo of a deleted application. Continue it: {}",
            advice::isopod(terminal::CommandLine::arguments(&entry.command))
        );

        for (job, place) in plan.half_written() {
            if is_in_use(api, place)? {
                let way_back = job.way_back(&[]).map(|command| format!(". Or undo the restore: {command}"));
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
        ensure!(
            !jobs.is_empty(),
            "no unfinished restore is called {id}. To see what is unfinished, run: {}",
            advice::isopod("why")
        );
        Ok(Abandonment { jobs })
    }

    fn is_restore(&self) -> bool {
        self.jobs.iter().any(Job::is_of_backup_restore)
    }

    /// The things to lock while the entry is abandoned: the entry itself, and its volumes and host paths.
    pub fn extent(&self) -> Extent {
        let places = self.jobs.iter().flat_map(|job| job.places.clone()).collect();
        let id = self.jobs.first().map(|job| job.entry_id().to_owned()).unwrap_or_default();
        Job { id, places, ..Job::default() }.extent()
    }

    fn half_written(&self) -> impl Iterator<Item = (&Job, &Place)> {
        let changing = self.jobs.iter().filter(|job| has_written_files(job));
        changing.flat_map(|job| job.unfinished_places().map(move |place| (job, place)))
    }

    /// Describes the plan to the user, with a sentence for each consequence.
    pub fn steps(&self) -> Vec<String> {
        let command = self.jobs.last().map(|job| job.command.join(" ")).unwrap_or_default();
        let done = if self.is_restore() { "restored" } else { "changed" };
        let end = format!("Give up the unfinished isopod {command}. What it has {done} so far stays.");
        let held = self.half_written().map(|(_, place)| {
            format!(
                "Let no pod start on the half-restored {}, until another restore completes it.",
                place.label
            )
        });
        [end].into_iter().chain(held).collect()
    }

    /// Marks the unfinished restore, update or undo as ended in the journal. Pods keep waiting for its half-written
    /// volumes and host paths, and may use the others again.
    pub fn run(self, api: &Connection, lock: &Lock) -> Result<()> {
        lock.verify()?;
        let mut journal = Journal::load(api)?;
        journal.abandon(|job, _| self.jobs.iter().any(|own| own.id == job.id));
        self.jobs.iter().for_each(|job| journal.close_superseded(&job.id));
        if !self.is_restore() {
            let entries = journal.jobs.iter_mut().filter(|job| job.id == self.jobs[0].entry_id());
            entries.for_each(|entry| entry.has_failed = true);
        }

        for mut job in self.jobs.iter().cloned() {
            if has_written_files(&job) {
                job.places.iter_mut().for_each(|place| place.held.retain(|path| *path != place.path));
            } else {
                job.unfinished_places().try_for_each(|place| holds::release_claim(api, place))?;
            }
            cancel::release_paths(api, &job, &journal)?;
        }
        journal.save(api)?;

        Ok(self.jobs.iter().try_for_each(|job| earlier_updates::delete(api, job).wait())?)
    }
}

/// Whether the journal's job may have written files in its volumes or host paths. The step in which an update stops its
/// pods has not: it changes only objects, and is recognized by having no source.
fn has_written_files(job: &Job) -> bool {
    let is_of_update = job.part_of.is_some() && job.command.first().is_some_and(|word| word == "update");
    job.has_changed && (!is_of_update || job.source.is_some())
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
    use crate::testing::{object, with_api};

    /// Plans for a journal with an open entry that has half written the claim `shop/db`.
    fn plan(id: &str, command: &[&str], volume_of_claim: Option<&'static str>) -> Result<Vec<String>> {
        plan_with_source(id, command, Some("backup-1"), volume_of_claim)
    }

    /// As [`plan`], for a step with this source. The namespace has the one application `web`.
    fn plan_with_source(
        id: &str,
        command: &[&str],
        source: Option<&str>,
        volume_of_claim: Option<&'static str>,
    ) -> Result<Vec<String>> {
        let entry = json!({"kind": "restore", "command": command, "isOpen": true});
        let step = json!({"command": command, "partOf": "change-1", "hasChanged": true, "source": source,
            "places": [{"key": "pvc-1", "label": "shop/db", "claim": ["shop", "db"]}]});
        let journal = json!({"data": {"change-1": entry.to_string(), "replaced-1": step.to_string()}});

        let answer = move |_: &str, path: &str, _: Value| match path.rsplit('/').next().unwrap() {
            "isopod-journal" => Ok(journal.clone()),
            "db" => volume_of_claim.map(|name| json!({"spec": {"volumeName": name}})).ok_or(404),
            last if last.starts_with("deployments") => {
                Ok(json!({"items": [object("apps/v1 Deployment web", json!({"spec": {"template": {}}}))]}))
            }
            _ if path.contains("kube-system") => Err(404),
            _ => Ok(json!({"items": []})),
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
    fn an_update_or_an_undo_is_abandoned_only_once_its_application_is_gone() {
        for verb in ["update", "undo"] {
            let refusal = plan("change-1", &[verb, "-n", "shop", "web"], None).unwrap_err();
            assert!(refusal.to_string().ends_with(&format!("isopod {verb} -n shop web")), "{refusal}");

            let steps = plan("change-1", &[verb, "-n", "shop", "blog"], None).unwrap();
            assert!(steps[1].contains("no pod start on the half-restored shop/db"), "{steps:?}");
        }
    }

    #[test]
    fn the_files_for_which_an_update_has_only_stopped_pods_do_not_stay_held() {
        let steps = plan_with_source("change-1", &["update", "-n", "shop", "blog"], None, Some("pvc-1"));
        assert_eq!(steps.unwrap().len(), 1);
    }

    #[test]
    fn neither_a_move_nor_an_unknown_entry_is_abandoned() {
        let refusal = plan("change-1", &["volume", "move"], None).unwrap_err();
        assert!(refusal.to_string().ends_with("isopod volume move"), "{refusal}");
        assert!(plan("change-2", &["backup", "restore"], None).is_err());
    }
}
