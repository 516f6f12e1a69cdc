//! What the owner types to deploy, change, stop and delete an application.

use super::advice;
use super::application::Deployer;
use super::browser::Front;
use super::home::Home;
use super::plan::{Action, Fault, Flaw, Release, Step};
use super::request::{AskedRows, Request};
use super::site::{Rows, Settings};
use super::tags::Quirk;
use crate::waiting::until_true;

impl Home {
    /// Takes a step, and checks all rules.
    pub fn take(&mut self, step: Step) {
        self.deployer = step.deployer;
        self.fault = step.fault;
        self.has_struck = false;
        self.flaw = None;
        self.has_migrated = false;
        let is_plain = step.deployer != Deployer::Compose && matches!(step.action, Action::Deploy(_));
        let earlier = self.app().state(!is_plain);

        self.act(step.action);
        self.deployer = step.deployer;

        let app = self.app_mut();
        app.earlier = (earlier.settings != app.page.settings).then_some(earlier);

        self.check_images();
        self.check_bystanders();
        Deployer::ALL.into_iter().for_each(|deployer| self.check_reach(deployer));
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Edit => self.edit(),
            Action::MistypePassword => self.mistype_password(),
            Action::ChangePassword => self.change_password(),
            Action::Restart => self.restart(),
            Action::WorkWhileLockedOut => self.work_while_locked_out(),
            Action::UndoWhileClosed(flaw) => self.undo_while_closed(flaw),
            Action::RestoreWhileClosed(flaw) => self.restore_while_closed(flaw),
            Action::Deploy(release) => self.deploy_release(release),
            Action::Update(release) => self.update(release),
            Action::RaiseTag(release, seat) => self.raise_tag(release, seat),
            Action::RaiseToSlowMigration(seat) => self.raise_to_slow_migration(seat),
            Action::RaiseToSurprise(surprise, seat) => self.raise_to_surprise(surprise, seat),
            Action::LowerTag(reaction, seat) => self.lower_tag(reaction, seat),
            Action::Undo => self.undo(),
            Action::BackUp => self.back_up(&[self.deployer]),
            Action::BackUpCluster => self.back_up(&Deployer::ALL),
            Action::Restore { form, age } => self.restore(form, age),
            Action::TakeRestoreBack => self.take_restore_back(),
            Action::PasteLater { first, later } => self.paste_after_later_change(first, later),
            Action::LoseVolume => self.lose_volume(),
            Action::RestoreCluster => self.restore_cluster(),
            Action::MoveVolume => self.move_volume(),
            Action::EmptyTrash => self.empty_trash(),
            Action::Stop => self.stop(self.either("stop", "scale deployments --all --replicas 0")),
            Action::Start => {
                self.start(Request::new(self.either("start", "scale deployments --all --replicas 1")))
            }
            Action::Down => self.stop(self.either("down", "delete deployments,services,ingresses --all")),
            Action::Up => self.start(self.deployment(&self.app().page.settings)),
            Action::RestoreAndUp => self.restore_and_up(),
            Action::Uninstall => self.uninstall(),
            Action::DeleteNamespace => {
                self.delete(format!("kubectl delete namespace {}", self.app().name), "")
            }
            Action::UndoDeletion => self.undo_deletion(),
            Action::RestoreNamespace => self.restore_namespace(),
            Action::Reinstall => self.install_application(),
        }
    }

    /// A command of Compose for the project, and of kubectl for the other applications.
    fn either(&self, compose: &str, kubectl: &str) -> String {
        match self.deployer {
            Deployer::Compose => format!("isopod compose {compose}"),
            _ => format!("kubectl -n {} {kubectl}", self.app().name),
        }
    }

    /// Writes the settings into the application's files, and returns the command that deploys them.
    pub fn deployment(&self, settings: &Settings) -> Request {
        let Settings { tag, database_tag, release, title, password, .. } = settings;
        let digest = format!("$(<~/release-{release})");

        match self.deployer {
            Deployer::Compose => {
                let data = if self.uses_bind_mount() { "./data" } else { "data" };
                self.shell.must(&format!(
                    "printf '%s\\n' TAG={tag} DATABASE_TAG={database_tag} DATA={data} TITLE={title} \
                     PASSWORD={password} >.env"
                ));

                // Without --yes, the terminal would agree to keep any undecided release.
                let present = &self.app().page.settings;
                let has_tag_moved = *tag == present.tag && *release != present.release;
                let pull = if has_tag_moved { " --pull always" } else { "" };
                Request::new(format!("isopod compose up --yes{pull}"))
            }
            Deployer::Kubectl => {
                let values = [
                    ("Release.Name", "shop"),
                    ("Values.tag", tag),
                    ("Values.databaseTag", database_tag),
                    ("Values.digest", &digest),
                    ("Values.title", title),
                    ("Values.password", password),
                ];
                let edits = values.map(|(key, value)| format!("s/{{{{.{key}}}}}/{value}/")).join("; ");
                self.shell.must(&format!("sed \"{edits}\" ~/chart/templates/all.yaml >~/shop.yaml"));
                Request::new("kubectl -n shop apply --validate=false --openapi-patch=false -f ~/shop.yaml")
            }
            Deployer::Helm => Request::new(format!(
                "helm upgrade --install -n wiki wiki ~/chart --disable-openapi-validation --server-side=false \
                 --set tag={tag},databaseTag={database_tag},digest={digest},title={title},password={password}"
            )),
        }
    }

    /// The present settings with a new title, which makes the site restart.
    fn edited_settings(&mut self) -> Settings {
        Settings { title: format!("title-{}", self.new_number()), ..self.app().page.settings.clone() }
    }

    fn new_password(&mut self) -> String {
        format!("password-{}", self.new_number())
    }

    /// Moves the application's tag to a new release, and returns the settings with that release.
    fn publish(&mut self, kind: Release) -> Settings {
        self.publish_under(self.app().page.settings.tag.clone(), kind, None)
    }

    /// Publishes a release of the site, and returns the settings with that release.
    pub fn publish_under(&mut self, tag: String, kind: Release, quirk: Option<Quirk>) -> Settings {
        let present = self.app().page.settings.clone();
        let release = self.new_number();
        self.has_migrated = matches!(kind, Release::Migrates | Release::MigratesAndBreaks(_));
        self.flaw = kind.flaw();

        // A schema has the number of the release that brought it, so it is newer than those of undone releases too.
        let schema = if self.has_migrated { release } else { present.schema.max(1) };
        let flaw = self.flaw.map_or("none".to_owned(), |flaw| format!("{flaw:?}"));
        let front = if quirk == Some(Quirk::AddsLogin) { Front::OwnLogin } else { self.app().site.front };
        let pace = if quirk == Some(Quirk::MigratesSlowly) { " IS_SLOW=yes" } else { "" };

        self.shell
            .must(&format!("publish {tag} {release} SCHEMA={schema} FLAW={flaw} FRONT={front:?}{pace}"));
        Settings { tag, release, schema, ..present }
    }

    /// Installs the application with an empty database and a new password.
    pub fn install_application(&mut self) {
        let name = self.app().name;
        let settings = Settings {
            title: "new".to_owned(),
            password: self.new_password(),
            ..self.publish(Release::Works)
        };
        let mut request = self.deployment(&settings).asking_for(AskedRows::Exactly(Rows::new()));
        let is_project = self.deployer == Deployer::Compose;
        self.app().site.visits.lock().is_protected = !is_project;

        if self.uses_bind_mount() {
            self.shell.must("rm -rf data; mkdir data; touch data/new");
        }
        let needs_site = is_project && !self.layout.has_published_port;
        if needs_site {
            request.line += " --host web=blog.home.arpa";
        }
        if !is_project && self.api.get(0, &format!("/api/v1/namespaces/{name}")).is_err() {
            self.shell.must(&format!("kubectl create namespace {name}"));
        }

        self.start(request);
        if needs_site {
            self.protect_project();
        }
    }

    fn protect_project(&mut self) {
        if self.api.get(0, "/api/v1/namespaces/blog/secrets/login").is_err() {
            self.shell.must(
                "kubectl -n blog create secret generic login --from-literal 'auth=owner:{PLAIN}secret'",
            );
        }
        self.shell.must(
            "kubectl -n blog annotate ingress --all --overwrite \
             nginx.ingress.kubernetes.io/{auth-type=basic,auth-secret=login,ssl-redirect=false}",
        );

        until_true("the login", || self.app().site.asks_for_login());
        self.app().site.visits.lock().is_protected = true;
        self.app_mut().accept_page();
    }

    /// Performs a request that is harmless unless it is `risky`, and whose success must show on the page.
    pub fn change_to(&mut self, settings: &Settings, request: Request, is_risky: bool) {
        let outcome = self.perform(request.risky_if(is_risky));

        if !is_risky && !self.has_struck {
            assert_eq!(&self.app().page.settings, settings, "rule 1: the settings after `{}`", outcome.line);
        }
    }

    pub fn edit(&mut self) {
        let settings = self.edited_settings();
        self.change_to(&settings, self.deployment(&settings), false);
    }

    fn mistype_password(&mut self) {
        let settings = Settings { password: self.new_password(), ..self.edited_settings() };
        self.change_to(&settings, self.deployment(&settings), true);
    }

    fn change_password(&mut self) {
        let settings = Settings { password: self.new_password(), ..self.edited_settings() };
        self.set_database_password(&settings.password);
        self.change_to(&settings, self.deployment(&settings).repeated(), false);
    }

    /// An empty password stands for the one that the site has.
    pub fn set_database_password(&self, password: &str) {
        let arguments = self.app().site.curl_arguments(&format!("set-password,{password}"));
        self.shell.must(&format!("curl -sS {arguments} | grep ' ok$'"));
    }

    fn restart(&mut self) {
        // An interrupted restart cannot be told from a stop.
        self.perform(Request::new(self.either("restart", "rollout restart deployment")).repeated());
    }

    /// No advice can be expected here, so the owner makes the repair.
    fn work_while_locked_out(&mut self) {
        self.set_database_password("forgotten");
        self.check_status(false);

        let line = match self.deployer {
            Deployer::Compose => "isopod compose restart".to_owned(),
            _ => {
                format!("isopod backup restore latest -n {} --claim data --path rows --yes", self.app().name)
            }
        };
        let outcome = self.attempt(&Request::new(line).risky_if(true).repeated());
        self.check_success(&outcome, true);

        let _ = self.app().settle(&self.api);
        self.set_database_password("");
        self.app_mut().accept_page();
        self.check_status(false);
    }

    fn undo_while_closed(&mut self, flaw: Flaw) {
        let closed = self.publish(Release::Breaks(flaw));
        let edited = Settings { title: self.edited_settings().title, ..closed.clone() };
        self.try_in_vain(self.deployment(&closed));
        self.attempt(&self.deployment(&edited).risky_if(true));

        self.try_in_vain(Request::new(format!("isopod undo {} --yes", self.app().name)));
        self.deploy_repaired_release();
    }

    fn restore_while_closed(&mut self, flaw: Flaw) {
        let name = self.app().name;
        self.shell.must(&format!("isopod backup create {name}"));
        let closed = self.publish(Release::Breaks(flaw));
        self.try_in_vain(self.deployment(&closed));

        self.try_in_vain(Request::new(format!("isopod backup restore latest --yes {name}")));
        self.deploy_repaired_release();
    }

    /// Runs a request that leaves the site's port closed. An earlier failure does not excuse its success.
    fn try_in_vain(&mut self, request: Request) {
        let outcome = self.attempt(&request.risky_if(true));
        self.check_success(&outcome, false);
    }

    /// Repairs a broken release where no advice can be expected.
    pub fn deploy_repaired_release(&mut self) {
        self.shell.comment("The owner deploys a repaired release.");
        let settings = self.publish(if self.has_migrated { Release::Migrates } else { Release::Works });
        let outcome = self.attempt(&self.deployment(&settings));
        self.check_success(&outcome, false);

        let _ = self.app().settle(&self.api);
        self.app_mut().accept_page();
        self.check_status(false);
    }

    fn deploy_release(&mut self, release: Release) {
        let settings = self.publish(release);
        let is_interrupted = matches!(self.fault, Some(Fault::Signal(_)));
        self.change_to(&settings, self.deployment(&settings), !release.works());

        // The image may have been pulled. As with Docker, any later `up` would then install it.
        if is_interrupted && self.deployer == Deployer::Compose && self.app().page.settings != settings {
            self.change_to(&settings, self.deployment(&settings), !release.works());
        }
    }

    fn update(&mut self, release: Release) {
        let settings = self.publish(release);
        let request = Request::new(format!("isopod update {} --yes", self.app().name));
        self.change_to(&settings, request, !release.works());
    }

    fn undo(&mut self) {
        // If a fault has prevented the last change, the owner makes another one to regret.
        let earlier = self.app_mut().earlier.take().unwrap_or_else(|| {
            let state = self.app().state(false);
            self.without_fault(Home::edit);
            state
        });
        let present = &self.app().page.settings;
        if earlier.settings.release != present.release {
            return self.undo_release(earlier);
        }

        let is_risky = earlier.settings.password != present.password;
        let mut line = format!("isopod undo {} --yes", self.app().name);
        if self.deployer == Deployer::Helm {
            line = advice::commands(&self.shell.run(&line).printed)
                .pop()
                .expect("rule 3: undo names no command of Helm");
        }
        self.change_to(&earlier.settings, Request::new(line), is_risky);
    }

    /// Prepares a step, and keeps its fault for the main command.
    pub fn without_fault(&mut self, prepare: impl FnOnce(&mut Home)) {
        let fault = self.fault.take();
        prepare(self);
        self.fault = fault;
    }

    fn stop(&mut self, line: String) {
        self.app_mut().should_run = false;
        self.perform(Request::new(line).repeated());
    }

    pub fn start(&mut self, request: Request) {
        self.app_mut().should_run = true;
        self.perform(request.repeated());
    }

    fn uninstall(&mut self) {
        let line = match self.deployer {
            Deployer::Compose => "isopod compose down --volumes",
            Deployer::Kubectl => "kubectl -n shop delete -f ~/shop.yaml",
            Deployer::Helm => "helm uninstall -n wiki wiki",
        };
        self.delete(line.to_owned(), &format!(" --to $(<~/{}-deleted)", self.app().name));
    }

    fn delete(&mut self, line: String, undo_flags: &str) {
        let name = self.app().name;
        self.shell.must("isopod backup create");
        self.shell.must(&format!("date -u +%FT%T.%3NZ >~/{name}-deleted"));

        self.stop(line);
        until_true("the end of the application's claim", || {
            self.app()
                .list(&self.api, "api/v1", "persistentvolumeclaims")
                .is_ok_and(|claims| claims.is_empty())
        });

        let app = self.app_mut();
        let rows = app.present_rows();
        app.given_up.extend(&rows);
        app.way_back = Some((format!("isopod undo namespace/{name} --yes{undo_flags}"), rows));
    }

    fn undo_deletion(&mut self) {
        let (line, rows) = self.app_mut().way_back.take().expect("a deletion");
        self.start(Request::new(line).asking_for(AskedRows::Exactly(rows)));
    }
}
