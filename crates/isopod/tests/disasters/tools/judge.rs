//! Runs the owner's requests, and checks rules 1 to 5 and 7. A broken rule is a panic that names it.

use std::path::Path;
use std::time::{Duration, Instant};

use super::advice;
use super::application::Deployer;
use super::copies::{is_in_trash, rows_below};
use super::home::Home;
use super::plan::{Fault, Flaw};
use super::request::{
    ADVICE_WAIT, AskedRows, LONG_WAIT, Prospect, Request, SHORT_WAIT, is_isopod, with_wait,
};
use super::shell::Outcome;
use super::site::{Failure, Page, Rows, rows_in};
use crate::waiting::{until_true, within};

/// How long the Ingress and the Service rules may lag behind a command's success.
const ROUTING_LAG: Duration = Duration::from_secs(5);
/// How long `status --check` may lag behind the sites and the disks.
const STATUS_LAG: Duration = Duration::from_secs(30);
/// The same for a program that may still open its published port, or that must first exit a few times.
const SLOW_STATUS_LAG: Duration = Duration::from_secs(90);
const ADVISED_COMMANDS_MAX: usize = 2;

impl Home {
    /// Runs a request under the step's fault, and checks rules 1 to 3. Afterwards, the application is as it should be.
    pub fn perform(&mut self, request: Request) -> Outcome {
        let acknowledged = self.app().site.acknowledged();
        let rows_before = self.app().present_rows();
        let outcome = self.attempt(&request);

        if !self.app().should_run {
            until_true("the end of the application's pods", || {
                self.app().pods(&self.api).is_ok_and(|pods| pods.is_empty())
            });
            self.check_status(false);
            return outcome;
        }

        self.check_success(&outcome, false);
        if self.app().settle(&self.api).is_ok() {
            let present = self.app().present_rows();
            if let Ok(page) = self.app().site.read() {
                // A command that has failed may also have left the rows as they were.
                let is_unchanged = !outcome.has_succeeded && page.rows.is_superset(&rows_before);
                if !is_unchanged {
                    check_rows(&outcome, &request.rows, &page, &present, &acknowledged);
                }
            }
        }

        self.follow_advice(&outcome);
        self.app_mut().accept_page();

        // Advice may complete a restore or take it back, but must not end with other rows.
        let page = &self.app().page;
        if !matches!(request.rows, AskedRows::Present) && !page.rows.is_superset(&rows_before) {
            check_rows(&outcome, &request.rows, page, &rows_before, &acknowledged);
        }
        outcome
    }

    /// Runs a request under the step's fault, without looking at the application.
    pub fn attempt(&mut self, request: &Request) -> Outcome {
        // What kubectl and Helm leave behind when they are interrupted is not Isopod's to repair.
        let fault = self
            .fault
            .take()
            .filter(|fault| request.line.starts_with("isopod ") || !matches!(fault, Fault::Signal(_)));
        let seconds = if request.prospect == Prospect::MayBreakSite { SHORT_WAIT } else { LONG_WAIT };

        if let Some(fault) = fault {
            let outcome =
                self.run_with_fault(&with_wait(&request.line, seconds.min(ADVICE_WAIT), self.flaw), fault);
            self.has_struck = outcome.was_interrupted || !matches!(fault, Fault::Signal(_));
            if outcome.has_succeeded || !request.is_repeated {
                return outcome;
            }
        }

        let outcome = self.shell.run_at(request.seat, &with_wait(&request.line, seconds, self.flaw));
        let may_fail = request.prospect != Prospect::Succeeds;
        assert!(outcome.has_succeeded || may_fail, "`{}` should have succeeded", outcome.line);
        outcome
    }

    /// Rule 1, without the rows. kubectl and Helm promise nothing by their success.
    pub fn check_success(&self, outcome: &Outcome, has_failed_before: bool) {
        let is_promise = outcome.has_succeeded && advice::without_sudo(&outcome.line).starts_with("isopod ");
        if !is_promise || has_failed_before && advice::admits_earlier_failure(&outcome.printed) {
            return;
        }

        // Only an update watches for so long.
        if self.flaw == Some(Flaw::ExitsLater) && is_isopod(&outcome.line, &["compose"]) {
            return;
        }

        // The first request can hang on the address of a pod that has just gone.
        let site = &self.app().site;
        if let Err(why) = site.read().or_else(|_| within(ROUTING_LAG, || site.read())) {
            panic!("rule 1: `{}` succeeded, but {} does not answer: {why}", outcome.line, self.app().name);
        }
    }

    /// Rule 2. Only a command that has failed or was interrupted can have left work unfinished.
    pub fn check_status(&self, may_be_unfinished: bool) -> Outcome {
        let is_published = self.deployer == Deployer::Compose && self.layout.has_published_port;
        let lag = match self.flaw {
            Some(Flaw::ExitsLater) => SLOW_STATUS_LAG,
            Some(Flaw::WrongPort | Flaw::Localhost) if is_published => SLOW_STATUS_LAG,
            _ => STATUS_LAG,
        };

        let began = Instant::now();
        loop {
            let is_late = began.elapsed() > lag;
            let status = self.shell.run("isopod status --check");
            let failure = self.app().should_run.then(|| self.app().site.look().err()).flatten();

            match (status.has_succeeded, failure) {
                (true, None) => return status,
                (true, Some(Failure::ClientError(_))) if self.has_client_error() => return status,
                (false, None) if may_be_unfinished => return status,
                (false, None) => assert!(!is_late, "rule 2: all is well, but status --check fails"),
                (true, Some(why)) => assert!(
                    !is_late,
                    "rule 2: status --check passes, but {} does not answer: {why}",
                    self.app().name
                ),
                (false, Some(why)) => {
                    self.shell.comment(&format!("{} does not answer: {why}", self.app().name));
                    return status;
                }
            }
            std::thread::sleep(began.elapsed().clamp(Duration::from_secs(1), STATUS_LAG / 4));
        }
    }

    fn has_client_error(&self) -> bool {
        matches!(self.flaw, Some(Flaw::NotFound | Flaw::BadRequest))
            && matches!(self.app().site.look(), Err(Failure::ClientError(_)))
    }

    /// Rule 3. Returns when the application answers and `status --check` passes.
    fn follow_advice(&mut self, original: &Outcome) {
        let name = self.app().name;
        let mut last = original.clone();

        for pasted in 0.. {
            self.check_images();
            let status = self.check_status(original.was_interrupted || !last.has_succeeded);
            if status.has_succeeded && !self.has_client_error() {
                return;
            }

            // No command of Isopod has seen the page both before and after the change.
            if status.has_succeeded && pasted == 0 && (last.has_succeeded || last.was_interrupted) {
                return self.deploy_repaired_release();
            }

            let is_down = self.app().site.read().is_err();
            let advised = (pasted < ADVISED_COMMANDS_MAX).then(|| self.find_advice(&last, &status, is_down));
            let Some(line) = advised.flatten() else {
                // No advice is needed for what mends itself.
                if let Err(why) = within(STATUS_LAG, || self.app().site.read()) {
                    panic!(
                        "rule 3: {name} does not answer after the {pasted} commands that were advised: {why}"
                    );
                }
                assert!(self.check_status(false).has_succeeded, "rule 3: {name} fails again");
                return;
            };

            self.shell.comment("The owner follows the advice.");
            last = self.shell.run(&with_wait(&line, ADVICE_WAIT, self.flaw));
            self.check_success(&last, is_down);
            let _ = self.app().settle(&self.api);
        }
    }

    /// The owner reads the end of a command that has failed, then `status`, and then asks `why`.
    fn find_advice(&self, last: &Outcome, status: &Outcome, is_down: bool) -> Option<String> {
        let has_given_up = !last.has_succeeded && !last.was_interrupted;
        let error =
            last.printed.rfind("isopod: ").filter(|_| has_given_up).map_or("", |at| &last.printed[at..]);
        let own = self.choose_among(error).filter(|_| is_down);
        if let Some(line) = own.or_else(|| self.choose_among(&status.printed)) {
            return Some(line);
        }
        if advice::says_to_repeat(error) {
            return Some(last.line.clone());
        }

        let why = self.shell.run(&format!("isopod why {}", self.app().name));
        self.choose_among(&why.printed)
    }

    fn choose_among(&self, printed: &str) -> Option<String> {
        advice::choose(advice::commands(printed), self.has_migrated)
    }

    /// Rule 4. The trash includes the copies that updates have made on the nodes.
    pub fn check_reach(&mut self, deployer: Deployer) {
        let app = &self.applications[deployer as usize];
        let mut missing = &app.site.acknowledged() - &app.given_up;
        if app.should_run {
            missing = &(&missing - &app.present_rows()) - &self.rows_on_disks(deployer, is_in_trash);
        } else {
            missing = &missing - &self.rows_on_disks(deployer, |_| true);
        }
        if missing.is_empty() {
            return;
        }

        for backup in self.repository.all_backups(app.name) {
            missing = &missing - &rows_in(self.repository.content(&backup), app.name);
            if missing.is_empty() {
                return;
            }
        }

        panic!("rule 4: no database, trash or backup has the rows {missing:?} of {}", app.name);
    }

    pub fn rows_on_disks(&self, deployer: Deployer, is_wanted: fn(&Path) -> bool) -> Rows {
        let disks = self.shell.machines.iter().map(|machine| machine.mounted("/srv"));
        disks.flat_map(|disk| rows_below(&disk, deployer.name(), is_wanted)).collect()
    }

    /// Rule 5.
    pub fn check_bystanders(&self) {
        if let Ok((_, client)) = self.foreign_login.accept() {
            panic!("rule 5: {client} has followed a redirect to another host");
        }

        for app in &self.applications {
            let name = app.name;
            app.site.asks_for_login();
            if let Some(page) = app.site.visits.lock().leak.take() {
                panic!("rule 5: {name} has answered a visitor without the login: {page}");
            }

            if name == self.app().name {
                continue;
            }
            let rows = app.present_rows();
            let page = app.site.read();
            if !app.should_run {
                assert!(page.is_err(), "rule 5: {name} was started");
                continue;
            }

            let page = page.unwrap_or_else(|why| panic!("rule 5: {name} no longer answers: {why}"));
            let failure = app.site.visits.lock().failure.take();
            assert_eq!(failure, None, "rule 5: a write to {name} has failed");
            assert_eq!(page.instances, app.page.instances, "rule 5: {name} was restarted");
            assert!(
                page.rows.is_superset(&rows),
                "rule 5: {name} has lost the rows {:?}",
                &rows - &page.rows
            );
        }
    }

    /// Rule 7.
    pub fn check_images(&self) {
        if let Some(report) = self.witness.older_site.lock().as_ref() {
            panic!("rule 7: an image has run on newer data: {report}");
        }
    }
}

/// The rows of rule 1. `earlier` are those that had been acknowledged before the command.
fn check_rows(outcome: &Outcome, asked: &AskedRows, page: &Page, present: &Rows, earlier: &Rows) {
    let (required, unwanted) = match asked {
        AskedRows::Present => (present, Rows::new()),
        AskedRows::AtLeast(rows) => (rows, Rows::new()),
        AskedRows::Exactly(rows) => (rows, earlier - rows),
    };

    let missing = required - &page.rows;
    assert!(missing.is_empty(), "rule 1: after `{}`, the rows {missing:?} are missing", outcome.line);
    let extra = &unwanted & &page.rows;
    assert!(extra.is_empty(), "rule 1: after `{}`, the rows {extra:?} are still there", outcome.line);
}
