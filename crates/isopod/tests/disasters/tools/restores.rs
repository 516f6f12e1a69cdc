//! What the owner types to save data, to bring it back and to move it.

use super::advice;
use super::application::Deployer;
use super::copies::{Backup, is_in_trash, rows_below};
use super::home::{BACKUP_FLAGS, Home, NODES};
use super::plan::Form;
use super::request::{AskedRows, Request};
use super::site::{Rows, Settings, rows_in};
use crate::waiting::until;

impl Home {
    /// Saves one application, or the cluster with all of them.
    pub fn back_up(&mut self, deployers: &[Deployer]) {
        let line = match deployers {
            [only] => format!("isopod backup create {}", only.name()),
            _ => "isopod backup create".to_owned(),
        };
        let apps = deployers.iter().map(|deployer| &self.applications[*deployer as usize]);
        let owed: Vec<_> =
            apps.filter(|app| app.should_run).map(|app| (app.name, app.present_rows())).collect();

        self.perform(Request::new(line).repeated());

        for (name, rows) in owed {
            let newest = self.repository.backups(name).remove(0);
            let missing = &rows - &rows_in(self.repository.content(&newest), name);
            assert!(missing.is_empty(), "rule 1: the newest backup of {name} lacks the rows {missing:?}");
        }
    }

    fn backups(&mut self) -> Vec<Backup> {
        self.repository.backups(self.deployer.name())
    }

    pub fn saved_rows(&mut self, backup: &Backup) -> Rows {
        rows_in(self.repository.content(backup), self.deployer.name())
    }

    /// Whether the saved database would refuse a site with these settings.
    pub fn would_refuse(&mut self, backup: &Backup, settings: &Settings) -> bool {
        let content = self.repository.content(backup);
        number_after("schema-", content) > Some(settings.schema)
            || content.split_whitespace().all(|word| word != settings.password)
    }

    /// Whether the saved database would refuse the present site, or Isopod would refuse it because a newer release
    /// has used it.
    fn is_unfit(&mut self, backup: &Backup) -> bool {
        let settings = self.app().page.settings.clone();
        self.would_refuse(backup, &settings)
            || number_after("release-", self.repository.content(backup)) > Some(settings.release)
    }

    /// The flags that name the database's files.
    fn volume_flags(&self) -> String {
        let place = if self.uses_bind_mount() { "--bind-mount /srv/blog/data" } else { "--claim data" };
        format!("-n {} {place}", self.app().name)
    }

    pub fn restore(&mut self, form: Form, age: usize) {
        let name = self.app().name;
        let mut backups = self.backups();
        // Only the backups of the cluster have a namespace's objects.
        let needs_objects = matches!(form, Form::Copy | Form::Password);
        backups.retain(|backup| backup.is_of_cluster || !needs_objects);
        let is_latest = age == 0 && !needs_objects;
        let backup = &backups[age.min(backups.len() - 1)];
        let rows = self.saved_rows(backup);
        let is_risky = self.is_unfit(backup);

        let which = if is_latest { "latest" } else { &backup.name };
        let restore = format!("isopod backup restore {which} --yes");
        let volume = self.volume_flags();
        match form {
            // With plain manifests, a backup of the cluster has the database as an application of its own.
            Form::Application if self.deployer == Deployer::Kubectl && backup.is_of_cluster => {
                self.roll_back(format!("{restore} -n {name} db"), rows, is_risky)
            }
            Form::Application => self.roll_back(format!("{restore} {name}"), rows, is_risky),
            Form::Volume => self.roll_back(format!("{restore} {volume}"), rows, is_risky),
            Form::File => self.roll_back(format!("{restore} {volume} --path rows"), rows, false),
            Form::Overwrite => self.overwrite(format!("{restore} {volume} --overwrite"), rows, is_risky),
            Form::ToDirectory => self.extract(format!("{restore} {volume} --to-dir ~/found"), &rows),
            Form::Copy => self.copy(format!("{restore} -n {name}"), &rows),
            Form::Password => {
                let secret = if self.deployer == Deployer::Compose { "web.environment" } else { "db" };
                let request = Request::new(format!("{restore} -n {name} --values-of secret/{secret}"));
                // The backup lacks the Secret if the project was down.
                self.perform(request.refusable().risky_if(is_risky));
            }
        }
    }

    fn roll_back(&mut self, line: String, rows: Rows, is_risky: bool) {
        let before = self.app().present_rows();
        let outcome =
            self.perform(Request::new(line).asking_for(AskedRows::Exactly(rows)).risky_if(is_risky));

        let way_back =
            advice::commands(&outcome.printed).into_iter().find(|line| line.contains(" --change "));
        self.app_mut().way_back = way_back.filter(|_| outcome.has_succeeded).map(|line| (line, before));
    }

    /// An owner who erases the present files accepts that there is no way back, and so takes only what fits the site.
    fn overwrite(&mut self, mut line: String, rows: Rows, is_risky: bool) {
        if is_risky {
            line += " --path rows";
        }
        let replaced_earlier = &self.app().site.acknowledged() - &self.app().present_rows();

        self.roll_back(line, rows, false);

        let app = self.app_mut();
        app.given_up.extend(&(&app.judged - &app.page.rows) - &replaced_earlier);
    }

    fn extract(&mut self, line: String, rows: &Rows) {
        if self.perform(Request::new(line)).has_succeeded {
            let found = rows_below(&self.shell.server().home.join("found"), self.app().name, |_| true);
            assert_eq!(&found, rows, "rule 1: the rows in the directory");
        }
        self.shell.must("rm -rf ~/found");
    }

    /// Restores the namespace beside the original, which must not notice.
    fn copy(&mut self, line: String, rows: &Rows) {
        let copy = format!("copy-{}", self.new_number());
        let instances = self.app().page.instances.clone();
        self.perform(Request::new(format!("{line} --into {copy}")).repeated());
        assert_eq!(self.app().page.instances, instances, "rule 5: the original was restarted");

        let volumes =
            self.shell.machines.iter().flat_map(|machine| machine.mounted("/srv/volumes").read_dir());
        let found: Rows = (volumes.flatten().flatten())
            .filter(|volume| volume.file_name().to_string_lossy().contains(&format!("_{copy}_")))
            .flat_map(|volume| rows_below(&volume.path(), self.app().name, |_| true))
            .collect();
        assert_eq!(&found, rows, "rule 1: the rows in the copy");

        self.shell.must(&format!("kubectl delete namespace {copy}"));
    }

    pub fn take_restore_back(&mut self) {
        // If the last restore has failed or its files have left the trash, the owner makes another one to regret.
        if self.app().way_back.is_none() {
            self.without_fault(|home| home.restore(Form::File, 0));
        }

        let (mut line, rows) = self.app_mut().way_back.take().expect("rule 3: the restore names no way back");
        if self.new_number().is_multiple_of(2) {
            line = format!("isopod undo -n {} {}", self.app().name, self.deployer.database_application());
        }
        self.perform(Request::new(advice::without_sudo(&line)).asking_for(AskedRows::AtLeast(rows)));
    }

    pub fn restore_and_up(&mut self) {
        let backup = self.backups().remove(0);
        let rows = self.saved_rows(&backup);
        // Nothing runs, so no command could tell the owner that the saved password or schema does not fit.
        let part = if self.is_unfit(&backup) { " --path rows" } else { "" };
        let line = format!("isopod backup restore latest --yes {}{part}", self.volume_flags());

        self.perform(Request::new(line).repeated());
        self.start(self.deployment(&self.app().page.settings).asking_for(AskedRows::Exactly(rows)));
    }

    pub fn restore_namespace(&mut self) {
        let backup = self.backups().remove(0);
        let rows = self.saved_rows(&backup);
        let line = format!("isopod backup restore {} --yes -n {} --host-paths", backup.name, self.app().name);

        // The restore prefers newer files that the node still has.
        self.start(Request::new(line).asking_for(AskedRows::AtLeast(rows)));
    }

    pub fn lose_volume(&mut self) {
        let name = self.app().name;
        self.shell.must("isopod backup create");
        let backup = self.backups().remove(0);
        let saved = self.saved_rows(&backup);

        self.shell
            .on_all_machines(&format!("rm -rf /srv/volumes/pvc-[0-9a-f]*_{name}_data /srv/{name}/data"));
        self.shell.must(&format!("kubectl -n {name} delete pods --all"));
        self.check_status(false);
        let lost = self.app().present_rows();
        self.app_mut().given_up.extend(lost);

        self.start(
            Request::new("isopod backup restore latest --yes --host-paths")
                .asking_for(AskedRows::Exactly(saved)),
        );
    }

    /// This touches all applications. Their volumes keep their newer files.
    pub fn restore_cluster(&mut self) {
        self.shell.must("isopod backup create");
        self.shell.must("isopod down");
        let outcome = self.attempt(
            &Request::new(format!("isopod backup restore latest --yes --force {BACKUP_FLAGS}")).repeated(),
        );

        for deployer in Deployer::ALL {
            self.deployer = deployer;
            if self.app().should_run {
                self.check_success(&outcome, false);
                let rows = self.app().present_rows();
                self.app_mut().accept_page();
                assert!(self.app().page.rows.is_superset(&rows), "rule 1: {} has lost rows", deployer.name());
            }
        }
        self.check_status(false);
    }

    pub fn move_volume(&mut self) {
        let from = self.database_node();
        let to = NODES.into_iter().find(|node| *node != from).expect("another node");

        let line = format!("isopod volume move -n {} data --to {to} --yes", self.app().name);
        if self.perform(Request::new(line)).has_succeeded {
            assert_eq!(self.database_node(), to, "rule 1: the database's node after the move");
        }

        // A project moves with its volumes, and pulls only on its own node. The owner works on the first one.
        if self.deployer == Deployer::Compose && self.database_node() != NODES[0] {
            self.move_volume();
        }
    }

    fn database_node(&self) -> String {
        let pods = until("the pods", || self.app().pods(&self.api));
        let database = pods.iter().find(|pod| pod["spec"]["containers"][0]["name"] == "db");
        database.and_then(|pod| pod["spec"]["nodeName"].as_str()).expect("the database's node").to_owned()
    }

    pub fn empty_trash(&mut self) {
        for deployer in Deployer::ALL {
            let rows = self.rows_on_disks(deployer, is_in_trash);
            let app = &mut self.applications[deployer as usize];
            app.given_up.extend(&rows - &app.present_rows());
            app.way_back = None;
            // The data from before an update may have been a copy in the trash.
            app.earlier.take_if(|earlier| earlier.is_saved && earlier.settings.tag != app.page.settings.tag);
        }
        self.perform(Request::new("isopod trash delete --yes").repeated());
    }
}

/// The number of the first word such as `schema-7`.
fn number_after(prefix: &str, text: &str) -> Option<u32> {
    text.split_whitespace().find_map(|word| word.strip_prefix(prefix)?.parse().ok())
}
