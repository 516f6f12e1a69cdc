//! What the owner types to raise a pinned tag, to lower it again, and to undo a change of images.

use super::advice;
use super::application::{Deployer, EarlierState};
use super::home::Home;
use super::plan::{Reaction, Release, Seat, Surprise};
use super::request::{AskedRows, Request, with_wait};
use super::shell::Outcome;
use super::site::Settings;
use crate::waiting::{until, until_true};

/// The length of a migration that ends within the command's wait. A table takes a second.
const TABLES: u32 = 8;
/// The seconds that the owner waits for a migration that does not end. A pod starts in that time on a busy machine.
const IMPATIENT_WAIT: u32 = 30;

/// What a site's release does besides working.
#[derive(Clone, Copy, PartialEq)]
pub enum Quirk {
    /// It answers 503 with `Retry-After`, logs and writes for as long as the witness has tables left.
    MigratesSlowly,
    AddsLogin,
}

impl Home {
    pub fn raise_tag(&mut self, release: Release, seat: Seat) {
        let settings = self.publish_under_higher_tag(release, None);
        self.change_to(&settings, self.saving_deployment(&settings, seat), !release.works());
    }

    pub fn raise_to_slow_migration(&mut self, seat: Seat) {
        let settings = self.publish_slow_release(TABLES);
        self.change_to(&settings, self.saving_deployment(&settings, seat), false);
    }

    /// Raises a tag to a release that only the owner can judge. The command must keep it, and exit as undecided.
    pub fn raise_to_surprise(&mut self, surprise: Surprise, seat: Seat) {
        let earlier = self.app().state(true);
        let settings = match surprise {
            Surprise::OutlastsWait => self.publish_slow_release(u32::MAX),
            Surprise::AddsLogin => self.publish_under_higher_tag(Release::Migrates, Some(Quirk::AddsLogin)),
            Surprise::MovesData => {
                Settings { database_tag: self.publish_database("/elsewhere"), ..earlier.settings.clone() }
            }
        };

        let mut request = self.saving_deployment(&settings, seat).refusable();
        if surprise == Surprise::OutlastsWait {
            request.line = with_wait(&request.line, IMPATIENT_WAIT, None);
        }
        let outcome = self.attempt(&request);
        assert!(outcome.is_undecided, "rule 1: `{}` should have been undecided", outcome.line);

        *self.witness.tables_left.lock() = 0;
        let found = until("the release", || self.app().site.read_database()).settings;
        assert_eq!(found, settings, "rule 1: `{}` has not kept the release", outcome.line);

        if surprise == Surprise::OutlastsWait {
            self.app_mut().accept_page();
            self.check_status(false);
        } else {
            // Rule 4 must find this row after the undo. A database that has moved refuses it.
            let _ = self.app().site.write();
            self.return_with_data(advised_undo(&outcome), earlier);
        }
    }

    /// Raises the tag to a release that migrates the data, and then deploys the earlier tag, which must be refused.
    pub fn lower_tag(&mut self, reaction: Reaction, seat: Seat) {
        let earlier = self.app().state(true);
        self.raise_tag(Release::Migrates, seat);
        let raised = self.app().page.settings.clone();

        let outcome = self.perform(self.saving_deployment(&earlier.settings, seat).refusable());
        assert!(!outcome.has_succeeded, "rule 7: `{}` should have refused", outcome.line);
        assert_eq!(self.app().page.settings, raised, "rule 7: the settings after a refusal");

        match reaction {
            Reaction::FollowsAdvice => self.return_with_data(advised_undo(&outcome), earlier),
            Reaction::Insists => self.force_older_release(&earlier.settings, &raised),
        }
    }

    /// The one exception to rule 7, which also shows that the witness sees an image on newer data.
    fn force_older_release(&mut self, older: &Settings, present: &Settings) {
        self.check_images();
        let mut request = self.deployment(older).risky_if(true);
        if self.deployer == Deployer::Compose {
            request.line += " --keep-data";
        }
        self.attempt(&request);
        until_true("the report of the older site", || self.witness.older_site.lock().is_some());

        let outcome = self.attempt(&self.deployment(present));
        self.check_success(&outcome, false);
        let _ = self.app().settle(&self.api);
        self.app_mut().accept_page();
        self.witness.older_site.lock().take();
    }

    /// Undoes the last step, which has changed an image.
    pub fn undo_release(&mut self, earlier: EarlierState) {
        self.has_migrated = earlier.settings.schema != self.app().page.settings.schema;
        let line = format!("isopod undo {} --yes", self.app().name);
        if earlier.is_saved {
            return self.return_with_data(line, earlier);
        }

        // Isopod cannot know whether a release that kubectl or Helm has installed has migrated the data.
        let refusal = self.shell.run(&line);
        let choices = advice::commands(&refusal.printed);
        assert!(
            !refusal.has_succeeded && choices.iter().any(|choice| advice::keeps_data(choice)),
            "rule 7: `{line}` should have refused, with choices"
        );

        match advice::choose(choices, self.has_migrated) {
            Some(choice) if advice::keeps_data(&choice) => {
                self.change_to(&earlier.settings, Request::new(choice), false)
            }
            Some(choice) => self.return_with_backup(choice, &earlier.settings),
            None => {
                self.shell.comment("The owner keeps the release, because no backup suits the earlier one.")
            }
        }
    }

    /// Runs an undo that must bring back the `earlier` images with their rows.
    fn return_with_data(&mut self, line: String, earlier: EarlierState) {
        let request = Request::new(line).asking_for(AskedRows::AtLeast(earlier.rows));
        self.change_to(&earlier.settings, request, false);
    }

    /// Runs an undo with `--data-from`, unless that backup has another password.
    fn return_with_backup(&mut self, line: String, settings: &Settings) {
        let mut backups = self.repository.all_backups(self.deployer.name()).into_iter();
        let backup =
            backups.find(|backup| line.contains(&backup.name)).expect("rule 3: no backup is advised");
        if self.would_refuse(&backup, settings) {
            return self.shell.comment("The owner keeps the release, because the backup is too old.");
        }

        let request = Request::new(line).asking_for(AskedRows::Exactly(self.saved_rows(&backup)));
        self.change_to(settings, request, false);
    }

    /// As [`Home::deployment`], but the command saves the data first.
    fn saving_deployment(&self, settings: &Settings, seat: Seat) -> Request {
        let mut request = Request { seat, ..self.deployment(settings) };
        if self.deployer != Deployer::Compose {
            let is_of_database = settings.database_tag != self.app().page.settings.database_tag;
            let name = self.app().name;
            let application = if is_of_database { self.deployer.database_application() } else { name };
            request.line = format!("isopod update -n {name} {application} --yes -- {}", request.line);
        }
        request
    }

    fn publish_slow_release(&mut self, tables: u32) -> Settings {
        *self.witness.tables_left.lock() = tables;
        self.publish_under_higher_tag(Release::Migrates, Some(Quirk::MigratesSlowly))
    }

    fn publish_under_higher_tag(&mut self, release: Release, quirk: Option<Quirk>) -> Settings {
        let tag = format!("1.{}-{}", self.new_number(), self.app().name);
        self.publish_under(tag, release, quirk)
    }

    /// Publishes a database that keeps its files in `directory`, and returns its tag.
    pub fn publish_database(&mut self, directory: &str) -> String {
        let release = self.new_number();
        let tag = format!("1.{release}-db");
        self.shell.must(&format!("publish {tag} {release} DIRECTORY={directory}"));
        tag
    }
}

fn advised_undo(outcome: &Outcome) -> String {
    let mut commands = advice::commands(&outcome.printed).into_iter();
    let undo = commands.find(|line| line.contains("isopod undo ") && !advice::keeps_data(line));
    undo.unwrap_or_else(|| panic!("rule 3: `{}` names no undo", outcome.line))
}
