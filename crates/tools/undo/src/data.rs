//! The parts of an undo that change files. They block.

use anyhow::{Context, Result};
use application::check::Check;
use application::jobs::{self, Job, Kind};
use application::{Application, ObjectRef};
use backup::restore::Handover;
use client::JsonApi;
use k8s_openapi::api::core::v1::PodSpec;
use recovery::bring_back::{self, Return};
use recovery::connection::Connection;
use recovery::object::{kind, name, namespace};
use recovery::rollout;
use recovery::wait::Wait;
use terminal::{Consent, Terminal};
use tokio::task::block_in_place;

use crate::Config;
use crate::error::{Error, cannot};
use crate::images;
use crate::plan::Plan;
use crate::plan::volumes::Refill;

/// Empty if the user may not read the journal.
pub async fn read_jobs(api: &JsonApi) -> Result<Vec<Job>, Error> {
    match jobs::read(api).await {
        Err(error) if error.code() == Some(403) => Ok(Vec::new()),
        read => read.map_err(cannot("look for restores".into())),
    }
}

/// The newest restore of the application, or way back from one.
pub fn last_restore<'a>(jobs: &'a [Job], application: &Application) -> Option<&'a Job> {
    jobs.iter().rfind(|job| matches!(job.kind, Kind::Restore | Kind::WayBack) && job.concerns(application))
}

/// The jobs to take back if `last` is the application's last change, the newest first. The restore of a namespace can
/// have several, on different places.
pub fn jobs_to_take_back<'a>(jobs: &'a [Job], last: &'a Job) -> Vec<&'a Job> {
    if last.kind == Kind::WayBack {
        let is_named =
            |job: &&Job| job.names_in_trash().iter().any(|name| last.command.iter().any(|word| word == name));
        return jobs.iter().rfind(is_named).filter(|_| !last.is_finished()).into_iter().collect();
    }

    let mut chosen = vec![last];
    let earlier = jobs.iter().rev().skip_while(|job| job.id != last.id).skip(1);
    for job in earlier.take_while(|job| job.command == last.command) {
        let mut taken = chosen.iter().flat_map(|job| &job.places);
        if taken.any(|place| job.places.iter().any(|own| own.key == place.key)) {
            break;
        }
        chosen.extend((job.kind == Kind::Restore && job.way_back().is_some()).then_some(job));
    }
    chosen
}

fn command(application: &Application) -> Vec<String> {
    ["undo", "-n", &application.namespace, &application.name].map(str::to_owned).into()
}

/// The backup whose data an interrupted [`roll_back_update`] has begun to restore.
pub fn interrupted_rollback(jobs: &[Job], application: &Application) -> Option<String> {
    let is_interrupted =
        |job: &&Job| job.has_changed && !job.is_finished() && job.command == command(application);
    jobs.iter().find(is_interrupted)?.source.clone()
}

/// Moves files from the trash into the claims that were created again.
pub fn refill(config: &Config, check: &Check, refills: &[Refill]) -> Result<()> {
    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        let mut returns = Vec::new();
        for Refill { claim, node, directory } in refills {
            let planned = Return::to_claim(api, node, directory, &claim.namespace, &claim.name)?;
            returns
                .push(planned.with_context(|| format!("{claim} has changed meanwhile. Repeat the command"))?);
        }
        bring_back::run(api, check, &returns, true).map(drop)
    })
}

/// What to call the backup that has the files of these claims. Only a server can look into the repository.
pub fn backup_of(config: &Config, namespace: &str, claims: &[&str]) -> String {
    let found = config.backups.as_ref().filter(|_| !claims.is_empty()).and_then(|backups| {
        let api = Connection::new(config.kube.clone()).ok()?;
        block_in_place(|| backup::restore::find_backup_of_claims(backups, &api, namespace, claims)).ok()?
    });
    found.unwrap_or_else(|| "latest".to_owned())
}

/// Whether to restore the data from before an update too. That takes rows away from the application, so `--yes` does
/// not cover it.
pub fn asks_for_data(terminal: &impl Terminal, consent: Consent, backup: &str) -> Result<bool> {
    if consent.yes || !terminal.is_interactive() {
        return Ok(false);
    }

    let question = format!(
        "The update may have changed the data. Restore that too, from backup {backup}? What was written since goes to \
         the trash."
    );
    terminal.confirm(&question).context("read the answer")
}

/// Takes an update back as it would itself: `revert` sets the old images while the restore holds the pods back, so that
/// neither version sees the other's data.
pub fn roll_back_update(
    config: &Config,
    check: &Check,
    application: &Application,
    backup: &str,
    revert: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let backups = config.backups.as_ref().context("only root on a server can restore the data")?;
    let handover = Handover {
        check,
        command: command(application),
        part_of: None,
        while_stopped: revert,
        has_begun: false,
    };

    block_in_place(|| {
        let api = &Connection::new(config.kube.clone())?;
        backup::restore::roll_back_application(backups, api, &config.cluster, backup, application, &handover)
    })
}

/// Ends the pods that run an image which the plan has taken back.
pub fn end_new_pods(api: &JsonApi, plan: &Plan) -> Result<()> {
    let mut outgoing = Vec::new();
    for revert in &plan.reverts {
        let workload = ObjectRef::new(kind(&revert.live).1, namespace(&revert.live), name(&revert.live));
        let taken_back = &images::images(&revert.live) - &images::images(&revert.earlier);
        outgoing.extend((!taken_back.is_empty()).then_some((workload, taken_back)));
    }

    let is_outgoing = |workload: &ObjectRef, spec: &PodSpec| {
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut used = containers.filter_map(|container| container.image.as_ref());
        used.any(|image| {
            outgoing.iter().any(|(own, taken_back)| own == workload && taken_back.contains(image))
        })
    };
    let workloads: Vec<ObjectRef> = outgoing.iter().map(|(workload, _)| workload.clone()).collect();
    rollout::end_pods(api, &workloads, is_outgoing).wait()
}

#[cfg(test)]
mod tests {
    use application::jobs::{Place, ReplacedBackup};

    use super::*;

    fn job(id: &str, kind: Kind, command: &str, key: &str) -> Job {
        Job {
            id: id.into(),
            kind,
            command: command.split(' ').map(str::to_owned).collect(),
            places: vec![Place { key: key.into(), is_finished: true, ..Place::default() }],
            backup: Some(ReplacedBackup::default()),
            ..Job::default()
        }
    }

    fn taken_back(jobs: &[Job]) -> Vec<&str> {
        jobs_to_take_back(jobs, &jobs[jobs.len() - 1]).iter().map(|job| job.id.as_str()).collect()
    }

    #[test]
    fn the_jobs_of_one_restore_go_back_together_but_not_an_earlier_run_of_its_command() {
        let jobs =
            [("1", "b"), ("2", "a"), ("3", "b")].map(|(id, key)| job(id, Kind::Restore, "restore", key));
        assert_eq!(taken_back(&jobs), ["3", "2"]);
    }

    #[test]
    fn an_interrupted_way_back_is_continued_and_a_finished_one_is_not_redone() {
        let mut jobs =
            [job("1", Kind::Restore, "restore", "a"), job("2", Kind::WayBack, "trash restore 1", "a")];
        assert!(taken_back(&jobs).is_empty());

        jobs[1].places[0].is_finished = false;
        assert_eq!(taken_back(&jobs), ["1"]);
    }
}
