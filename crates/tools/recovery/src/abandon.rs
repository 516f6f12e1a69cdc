//! Ends an unfinished restore without doing the rest of its work, as when its namespace has been deleted since. An
//! update or an undo can be ended in this way once its application is gone.
//!
//! Abandoning never lets a pod start on half-written files. A restore cannot be abandoned while one of its half-written
//! places is in use. The other half-written places stay held, so pods wait for them.

use anyhow::{Result, bail, ensure};
use application::{Storage, advice, orphans};
use journal::lock::{Extent, Lock};
use journal::{Entry, Journal, Place, Step};

use crate::connection::Connection;
use crate::rebind::find_claim;
use crate::roots::{HostPath, Root};
use crate::wait::Wait;
use crate::{cancel, holds};

/// The plan to abandon an unfinished entry of the journal.
pub struct Abandonment(Entry);

impl Abandonment {
    /// Plans to abandon the entry `id`. Fails unless the entry is an unfinished restore from a backup, or an unfinished
    /// update or undo of a deleted application. Also fails if a place that it has half written is in use.
    pub fn plan(api: &Connection, id: &str) -> Result<Abandonment> {
        let journal = Journal::load(api)?;
        let Some(entry) = journal.entry(id).filter(|entry| !entry.is_finished()) else {
            bail!(
                "no unfinished restore is called {id}. To see what is unfinished, run: {}",
                advice::isopod("why")
            );
        };
        ensure!(
            entry.is_restore_from_backup() || orphans::is_orphan(api, entry).wait()?,
            "{id} is not a restore from a backup, nor the update or undo of a deleted application. Continue it: {}",
            advice::isopod(terminal::CommandLine::arguments(&entry.command))
        );

        let plan = Abandonment(entry.clone());
        for (step, place) in plan.half_written() {
            if is_in_use(api, place)? {
                let undo = entry.undo_command(step).map(advice::isopod);
                bail!(
                    "nothing was changed, because {} is half restored and in use. Repeat the restore with any backup, \
                     or delete what uses these files{}",
                    place.label,
                    undo.map(|command| format!(". Or undo the restore: {command}")).unwrap_or_default()
                );
            }
        }
        Ok(plan)
    }

    /// The things to lock while the entry is abandoned: the entry itself, and the places of its unfinished steps.
    pub fn extent(&self) -> Extent {
        let steps = self.0.steps().filter(|step| !step.is_finished());
        Extent::of_places(&self.0.id, steps.flat_map(|step| &step.places))
    }

    fn half_written(&self) -> impl Iterator<Item = (&Step, &Place)> {
        let steps = self.0.steps().filter(|step| step.is_half_written());
        steps.flat_map(|step| step.unfinished_places().map(move |place| (step, place)))
    }

    /// Describes the plan to the user, with a sentence for each consequence.
    pub fn steps(&self) -> Vec<String> {
        let command = self.0.command.join(" ");
        let done = if self.0.is_restore_from_backup() { "restored" } else { "changed" };
        let end = format!("Give up the unfinished isopod {command}. What it has {done} so far stays.");
        let held = self.half_written().map(|(_, place)| {
            format!(
                "Let no pod start on the half-restored {}, until another restore completes it.",
                place.label
            )
        });
        [end].into_iter().chain(held).collect()
    }

    /// Ends the entry in the journal. Pods keep waiting for its half-written places, and may use the others again.
    pub fn run(self, api: &Connection, lock: &Lock) -> Result<()> {
        lock.verify()?;
        let mut afterwards = Journal::load(api)?;
        afterwards.give_up(&self.0.id);

        for mut step in self.0.steps().cloned() {
            if step.is_half_written() {
                step.places.iter_mut().for_each(|place| place.held.retain(|path| *path != place.path));
                cancel::release_paths(api, &step, &afterwards)?;
            } else {
                cancel::release_places(api, &step, &afterwards)?;
            }
        }
        Journal::edit(api, |journal| journal.give_up(&self.0.id)).map(drop)
    }
}

fn is_in_use(api: &Connection, place: &Place) -> Result<bool> {
    if let Some(Storage::Claim { namespace, name }) = Storage::of_place(place) {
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
        let mut entry = match *command {
            ["update", _, namespace, name] => {
                json!({"update": {"namespace": namespace, "application": name}})
            }
            ["undo", ..] => json!({"kind": "wayBack"}),
            ["volume", _] => json!({"kind": "move"}),
            _ => json!({"kind": "restore"}),
        };
        (entry["command"], entry["isOpen"]) = (json!(command), true.into());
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
