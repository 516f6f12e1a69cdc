//! Finds out why the data that an undo needs cannot return, and names the user's choices.

use anyhow::Result;
use application::{Application, advice};
use backup::restore::{SavedDataState, find_backup_of_data, saved_data_state};
use backup::{ApplicationData, Members};
use changes::downgrade::state_time;
use changes::timeline::local;
use journal::Entry;
use journal::updates::ImageChange;
use recovery::update_copy::{describe, is_backup};
use terminal::{CommandLine, command};
use tokio::task::block_in_place;

use super::{DataChoice, DataOptions, DataReturn, DataSurvey};

/// Why the data that an undo needs cannot return.
pub enum Obstacle {
    NotSaved,
    Gone,
    OutOfReach,
    /// The newer image may have used the data in the backup that the user has named.
    TooNew,
    /// That backup lacks a volume or host path.
    Incomplete,
    LacksDatabase(String),
    /// The undo is of one workload, and the update `change` has changed this other `workload` too.
    OnlyPart {
        workload: String,
        change: String,
    },
    /// Others use these databases too, and the user has not named them.
    Shared {
        names: Vec<String>,
        sentences: Vec<String>,
    },
}

/// The message of an undo that would start an image on data which does not suit it.
pub struct Refusal {
    pub finding: String,
    pub reason: String,
    pub choices: Vec<String>,
}

impl Refusal {
    pub fn into_choice(self, undo: &CommandLine) -> DataChoice {
        let Refusal { finding, reason, mut choices } = self;
        let command = advice::isopod(command!(..undo.clone(), "--keep-data"));
        choices.push(format!("To start the images on the present data, which can damage it, run: {command}"));
        DataChoice::Refused(format!("nothing was changed: {finding}. {reason}.\n{}", choices.join("\n")))
    }
}

impl DataSurvey<'_> {
    /// Finds the reason why `returning` cannot be restored. `saving` is the change that has saved it, unless the user
    /// has named a backup. `suits` says whether the data of a name suits the `images`.
    pub(super) fn find_obstacle(
        &self,
        returning: &DataReturn,
        members: &Members<'_>,
        saving: Option<&Entry>,
        images: &[ImageChange],
        suits: &dyn Fn(&str) -> bool,
    ) -> Result<Option<Obstacle>> {
        let name = &returning.name;
        if name.is_empty() {
            return Ok(Some(Obstacle::NotSaved));
        }

        let api = &self.connect()?;
        let backups = self.config.backups.as_ref();
        match block_in_place(|| saved_data_state(backups, api, name))? {
            SavedDataState::Restorable => {}
            SavedDataState::OutOfReach => return Ok(Some(Obstacle::OutOfReach)),
            SavedDataState::Gone => return Ok(Some(Obstacle::Gone)),
        }

        if let Some(entry) = saving {
            let mut databases = members.databases();
            if let Some(unsaved) = databases.find(|database| !entry.scopes.contains(&database.scope())) {
                return Ok(Some(Obstacle::LacksDatabase(unsaved.name.clone())));
            }
            if let Some(workload) = left_behind(entry, members.all[0], images) {
                return Ok(Some(Obstacle::OnlyPart { workload, change: entry.id.clone() }));
            }
        } else if !suits(name) {
            return Ok(Some(Obstacle::TooNew));
        } else if let Some(config) = backups.filter(|_| is_backup(name))
            && block_in_place(|| find_backup_of_data(config, api, &returning.data, &|own| own == name))?
                .is_none()
        {
            return Ok(Some(Obstacle::Incomplete));
        }

        let unnamed = members.shared_databases().filter(|shared| {
            !self.options.with_shared_databases && !self.options.with.contains(&shared.application.name)
        });
        let (names, sentences): (Vec<String>, Vec<String>) =
            unnamed.map(|shared| (shared.application.name.clone(), shared.to_string())).unzip();
        Ok((!names.is_empty()).then_some(Obstacle::Shared { names, sentences }))
    }

    /// Gives the `refusal` its reason, and the choices besides `--keep-data`.
    pub(super) fn explain(
        &self,
        obstacle: Obstacle,
        returning: &DataReturn,
        suits: &dyn Fn(&str) -> bool,
        refusal: &mut Refusal,
    ) {
        let DataOptions { command: undo, with, data_from, .. } = &self.options;
        let saved = describe(&returning.name);
        let needs_other_backup = !matches!(obstacle, Obstacle::Shared { .. } | Obstacle::OnlyPart { .. });

        refusal.reason = match obstacle {
            Obstacle::NotSaved if self.is_administrator() => "No data was saved before that change".into(),
            Obstacle::NotSaved => {
                "No saved data is known to you. A cluster administrator may be able to restore it".into()
            }
            Obstacle::Gone => format!("The data cannot return, because {saved} no longer exists"),
            Obstacle::OutOfReach if is_backup(&returning.name) => {
                let command =
                    advice::isopod(command!(..undo.clone(), ..CommandLine::flags("--data-from", data_from)));
                refusal.choices.push(format!("To restore the data too, run as root on a server: {command}"));
                format!("The earlier data is in {saved}, which is out of reach here")
            }
            Obstacle::OutOfReach => format!(
                "The earlier data is in {saved}, whose node does not answer you. Repeat the command once it does"
            ),
            Obstacle::TooNew => format!("The data in {saved} is not known to be from before the newer image"),
            Obstacle::Incomplete => format!("Some of {} is not in {saved}", returning.data.places()),
            Obstacle::LacksDatabase(name) => format!("The database {name} is not in {saved}"),
            Obstacle::OnlyPart { workload, change } => {
                let ApplicationData { namespace, application, .. } = &returning.data;
                let command = advice::isopod(command!("undo -n", namespace, application, "--change", change));
                refusal.choices.push(format!("To undo the whole update with its data, run: {command}"));
                format!(
                    "The update has changed {workload} too, whose newer image would use the restored data again"
                )
            }
            Obstacle::Shared { names, sentences } => {
                let flags = CommandLine::flags("--with", with.iter().chain(&names));
                let command = advice::isopod(command!(
                    ..undo.clone(),
                    ..CommandLine::flags("--data-from", data_from),
                    ..flags
                ));
                refusal.choices.push(format!("To restore that database too, run: {command}"));
                format!("The data would have to return, but {}", sentences.join(", and "))
            }
        };

        // The search only improves the advice.
        let backups = self.config.backups.as_ref().filter(|_| needs_other_backup);
        let search = |config| find_backup_of_data(config, &self.connect()?, &returning.data, suits);
        if let Some(Ok(Some(name))) = backups.map(|config| block_in_place(|| search(config))) {
            let time = state_time(self.journal, &name).map(local).unwrap_or_default();
            let command = advice::isopod(command!(
                ..undo.clone(),
                "--data-from",
                name,
                ..CommandLine::flags("--with", *with)
            ));
            refusal.choices.push(format!("To restore the data as it was at {time} too, run: {command}"));
        }
    }
}

/// Finds a workload that keeps an image of the update `saving`, because it is not among the exchanged `images`.
fn left_behind(saving: &Entry, application: &Application, images: &[ImageChange]) -> Option<String> {
    let is_left = |change: &ImageChange| {
        let workload = application.workloads.iter().find(|own| own.object.name == change.name);
        images.iter().all(|exchanged| exchanged.name != change.name)
            && workload.is_some_and(|own| own.images.iter().any(|image| image.image == change.new))
    };
    saving.update()?.changes.into_iter().find(is_left).map(|change| change.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_ends_with_the_choice_to_keep_the_data() {
        let refusal =
            Refusal { finding: "a is older".into(), reason: "No data".into(), choices: vec!["Or".into()] };
        let DataChoice::Refused(text) = refusal.into_choice(&command!("undo web")) else { panic!() };
        assert!(text.starts_with("nothing was changed: a is older. No data.\nOr\n"), "{text}");
        assert!(text.ends_with("run: isopod undo web --keep-data"), "{text}");
    }
}
