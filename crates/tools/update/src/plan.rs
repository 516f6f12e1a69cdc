//! Decides what an update changes, and what forbids it. Pure.

use std::collections::BTreeSet;

use application::advice;
use application::image_names::{digest_in, pinned, short, without_digest};
use application::image_version::Labels;
use application::{Application, Readiness, Workload};
use backup::{ApplicationData, Members};
use recovery::update_copy;
use serde::Serialize;
use terminal::{WithoutTerminal, command};

use crate::record::{Change, Phase, Record};
use crate::reference::Reference;
use crate::registry::Answers;
use crate::services;
use crate::survey::{ImageUse, State, Survey, has_ended, pull_policy};

/// Whether an update can back up the application's data. If it cannot, the nodes copy that data.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Backups {
    /// This user on this machine can reach the backup repository.
    Here,
    /// The cluster has a repository, which this user or machine cannot reach.
    OutOfReach,
    /// The cluster has no backup repository.
    Off,
    /// The user has passed `--no-backup`.
    Declined,
}

// Which of an application's newer images are wanted. Clap would take a doc comment for the command's own.
#[derive(Debug, Default, clap::Args)]
pub struct Choice {
    /// Update only these of its Compose services or workloads [default: all that no label holds back]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Install an image again whose update has failed or was undone
    #[arg(long, requires = "target")]
    retry: bool,
}

/// The plan for updating one application, which the user is asked to approve.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub namespace: String,
    pub application: String,
    pub changes: Vec<Change>,
    /// The claims and host paths that the update backs up, and can restore if it fails.
    pub data: ApplicationData,
    /// Where `data` is saved. `None` for an interrupted update.
    #[serde(skip)]
    backups: Option<Backups>,
    /// The step that changes the application, if the update wraps another command, such as `Run helm.`
    #[serde(skip_serializing_if = "Option::is_none")]
    wrapped_step: Option<String>,
    /// The phase in which an interrupted update has stopped. `None` for a new update.
    interrupted: Option<Phase>,
    /// True if the interrupted update is to be undone instead of continued.
    #[serde(skip)]
    is_given_up: bool,
    /// The name of the backup that the interrupted update has made, if any.
    backup: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    warnings: Vec<String>,
    /// True if another tool, such as Helm, deploys the application and must make the changes instead.
    is_deployed_by_other: bool,
    #[serde(skip)]
    refusal: Option<String>,
    /// The version labels of images, which the printed plan shows in place of digests.
    #[serde(skip)]
    labels: Labels,
}

impl Plan {
    /// Plans the changes of the application's images, from the registries' `answers`. [`Plan::add_data`] completes the
    /// plan.
    pub fn new(survey: &Survey, application: &Application, answers: &Answers, choice: &Choice) -> Plan {
        let mut plan = Plan {
            namespace: application.namespace.clone(),
            application: application.name.clone(),
            is_deployed_by_other: application.is_deployed_by_other(),
            ..Plan::default()
        };

        let mut images = survey.images_of(application);
        if let Some(name) = choice.services.iter().find(|name| !images.iter().any(|image| image.is_of(name)))
        {
            plan.refusal =
                Some(format!("nothing was changed, because {} has no service {name}", plan.application));
        }
        let followers = Vec::from_iter(images.extract_if(.., |image| image.follows_others));
        images.retain(|image| {
            choice.services.is_empty() || choice.services.iter().any(|name| image.is_of(name))
        });

        let (mut has_unknown, mut has_failed) = (false, false);
        for image in images {
            let name = without_digest(&image.container.image);
            let hold = image.hold().filter(|_| choice.services.is_empty());
            let warning = match image.state(answers) {
                State::Newer { .. } if hold.is_some() => format!(
                    "{name} stays as it is unless you name {}, because of the label {}",
                    image.workload.object.name,
                    hold.unwrap_or_default()
                ),
                State::Newer { to, .. } if !choice.retry && image.has_failed_with(&to) => {
                    has_failed = true;
                    format!(
                        "{name} stays as it is, because an update to its newest image, {}, was undone before",
                        short(&to)
                    )
                }
                State::Newer { from, to } => {
                    plan.changes.push(change(survey, application, &image, &from, &to));
                    plan.refusal = plan.refusal.or(obstacle(survey, application, &image));
                    continue;
                }
                State::Current => continue,
                State::Unknown { reason } => {
                    has_unknown = true;
                    format!("{name} stays as it is, because it could not be checked: {reason}")
                }
                State::Local => format!("{name} stays as it is, because it is from no registry"),
                State::DigestOnly => format!("{name} stays as it is, because its owner has chosen a digest"),
            };
            if !plan.warnings.contains(&warning) {
                plan.warnings.push(warning);
            }
        }

        // A migration and the services that run its image must never have different versions.
        for image in followers {
            let State::Newer { from, to } = image.state(answers) else { continue };
            let is_named = choice.services.iter().any(|name| image.is_of(name));
            let is_led = plan.changes.iter().any(|change| digest_in(&change.new) == Some(to.as_str()));

            if is_led {
                plan.changes.push(change(survey, application, &image, &from, &to));
                plan.refusal = plan.refusal.or(obstacle(survey, application, &image));
            } else if is_named {
                plan.refusal = Some(format!(
                    "nothing was changed, because other services run the image of {} too. Name one of those",
                    image.workload.object
                ));
            }
        }

        if plan.changes.is_empty() && has_failed {
            plan.refusal = Some("nothing was changed. To install such an image again, add --retry".into());
        } else if plan.changes.is_empty() && has_unknown {
            plan.refusal =
                Some("nothing was changed, and it is unknown whether the application is current".into());
        }

        if let Some(deployer) = application.deployer.as_ref().filter(|_| plan.is_deployed_by_other)
            && !plan.changes.is_empty()
        {
            let way = if application.is_deployed_by_controller() {
                let backup = advice::isopod(command!("backup create -n", plan.namespace, plan.application));
                format!("{}. To save its data first, run: {backup}", deployer.where_to_change())
            } else {
                let upgrade = advice::saving_first(&plan.namespace, &plan.application, "helm upgrade …");
                format!("To save its data and have Helm install the images, run: {upgrade}")
            };
            plan.refusal =
                Some(format!("nothing was changed, because {deployer} deploys this application. {way}"));
        }
        plan
    }

    /// Plans an update that runs another command as the `step` that changes the application. Its changes are not known
    /// beforehand.
    pub fn wrapping(application: &Application, step: String) -> Plan {
        Plan { wrapped_step: Some(step), ..Plan::of_deployer(application, Vec::new()) }
    }

    /// Plans the `changes` that the application's deployer is about to make.
    pub fn of_deployer(application: &Application, changes: Vec<Change>) -> Plan {
        let Application { namespace, name, .. } = application;
        Plan { namespace: namespace.clone(), application: name.clone(), changes, ..Plan::default() }
    }

    /// The lines that say where the data is saved, and what is left out.
    pub fn saving_lines(&self) -> Vec<String> {
        let step = (!self.data.is_empty()).then(|| self.saving_step());
        step.into_iter().chain(self.remarks()).collect()
    }

    fn remarks(&self) -> impl Iterator<Item = String> {
        let notes = self.notes.iter().map(|note| format!("note: {note}"));
        notes.chain(self.warnings.iter().map(|warning| format!("warning: {warning}")))
    }

    /// Makes the printed plan show the images by their versions, where `labels` has them.
    pub fn with_labels(self, labels: Labels) -> Plan {
        Plan { labels, ..self }
    }

    pub fn refuse(&mut self, message: String) {
        self.refusal = Some(message);
    }

    /// Adds a `note:` line to the printed plan.
    pub fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Whether the plan has image changes and is not refused. Only then does the application's data matter.
    pub fn acts(&self) -> bool {
        !terminal::Plan::is_empty(self) && self.refusal.is_none()
    }

    /// Adds `data`, the claims and host paths to save, to the plan, unless the user has declined that. `left_out` has a
    /// sentence for each volume or host path of the application that is not in `data`, which becomes a warning.
    pub fn add_data(&mut self, backups: Backups, data: ApplicationData, left_out: Vec<String>) {
        self.warnings.extend(left_out.into_iter().map(|place| format!("this data cannot return: {place}")));
        if backups != Backups::Declined {
            self.data = data;
            self.backups = Some(backups);
        } else if !data.is_empty() {
            self.backups = Some(backups);
            self.warnings.push(
                "the data cannot return, because no backup is made. So the old images return only with --keep-data, once a new one has started".into(),
            );
        }
    }

    /// Refuses the plan if the application writes to places that can be neither backed up nor copied, and whose owner
    /// has not agreed to that. `unsaveable` has a sentence for each.
    pub fn refuse_unsaveable(&mut self, unsaveable: &[String]) {
        if !unsaveable.is_empty() {
            self.refusal = Some(format!(
                "nothing was changed, because the new version could change data that cannot return. {}. To update \
                 without saving any data, add --no-backup",
                unsaveable.join(". ")
            ));
        }
    }

    /// Adds notes and warnings that say why the data of other applications is, or is not, backed up with the update.
    pub fn add_dependencies(&mut self, members: &Members<'_>) {
        self.refuse_unsaveable(&members.unsaved_databases(&self.data));
        self.notes.extend(members.inclusions());
        self.warnings.extend(
            members
                .omissions()
                .map(|why| format!("{why}, so its data is not backed up. To include it, add --with NAME")),
        );
    }

    /// Warns about the other applications in the namespace that look like databases (a Service and data, but no
    /// address), and whose data is not backed up. An image may know its database's name without any setting that shows
    /// the dependency.
    pub fn warn_of_neighbours(&mut self, survey: &Survey, members: &Members<'_>) {
        let is_neighbour = |other: &&Application| {
            let is_server =
                other.addresses.is_empty() && other.parts.iter().any(|part| part.kind == "Service");
            other.namespace == self.namespace && is_server && !other.data.is_empty() && !members.knows(other)
        };
        let neighbours = survey.listing.applications.iter().filter(is_neighbour);
        let names = Vec::from_iter(neighbours.map(|other| other.name.as_str()));

        if !names.is_empty() {
            self.warnings.push(format!(
                "the data of {} is not backed up. If the application keeps its database there, add --with NAME",
                names.join(", ")
            ));
        }
    }

    /// Returns the plan for continuing the interrupted update in `record`. `age` is the age of its backup, if that
    /// backup is outdated.
    pub fn continuing(record: &Record, age: Option<&str>) -> Plan {
        let warning = age
            .map(|age| format!("the backup is {age}, so its data returns only if you agree to that again"));
        Plan {
            warnings: Vec::from_iter(warning),
            namespace: record.namespace.clone(),
            application: record.application.clone(),
            changes: record.changes.clone(),
            data: record.data.clone(),
            wrapped_step: record.is_delegated.then(|| "Find out what its command has changed.".into()),
            interrupted: Some(record.phase),
            backup: record.backup.clone(),
            ..Plan::default()
        }
    }

    /// Returns the plan for undoing the interrupted update in `record`. `age` is the age of its backup, if that backup
    /// is outdated.
    pub fn undoing(record: &Record, age: Option<&str>) -> Plan {
        Plan { is_given_up: true, ..Plan::continuing(record, age) }
    }

    fn saving_step(&self) -> String {
        let places = self.data.places();
        let reason = match self.backups {
            Some(Backups::Off) => "the cluster has no backup repository",
            Some(Backups::OutOfReach) => "only root on a server can reach the backup repository",
            _ => return format!("Back up {places}."),
        };
        format!("Copy {places} into the trash of its nodes, because {reason}.")
    }

    fn steps(&self) -> Vec<String> {
        let places = self.data.places();
        let backup = self
            .backup
            .as_deref()
            .map(|name| format!(" from {}", update_copy::describe(name)))
            .unwrap_or_default();

        let data = if self.data.is_empty() {
            String::new()
        } else {
            format!(", and with your consent the data{backup}")
        };

        let mut steps = Vec::new();
        match self.interrupted {
            Some(Phase::Preparing) if self.is_given_up => {
                return vec![
                    "Start the application on the old images. No new image has used its data.".into(),
                ];
            }
            None | Some(Phase::Preparing) if self.backup.is_none() => {
                if self.wrapped_step.is_none() {
                    steps.push("Pull the new images, and keep the old ones on the nodes.".to_owned());
                }
                if !self.data.is_empty() {
                    steps.push(self.saving_step());
                    steps.push("Stop the pods that use this data, and save their last changes.".into());
                }
            }
            Some(Phase::Updating) if self.is_given_up => {
                return vec![format!("Restore the old images{data}.")];
            }
            None | Some(Phase::Preparing | Phase::Updating) => {}
            Some(Phase::ReturningImages) => {
                return vec!["The update has failed. Restore the old images.".into()];
            }
            Some(Phase::ReturningData | Phase::Restoring) => {
                return vec![format!("The update has failed. Restore the old images, and {places}{backup}.")];
            }
        }

        let jobs = BTreeSet::from_iter(
            self.changes.iter().filter(|change| change.is_of_job()).map(Change::workload),
        );
        if !jobs.is_empty() {
            steps.push(format!("Run {} again, in the order of depends_on.", Vec::from_iter(jobs).join(", ")));
        }
        steps.extend(self.wrapped_step.clone());
        steps.push("Start the new images, and watch that the application answers.".into());
        steps.push(match self.backups {
            Some(Backups::Declined) => "If it does not, restore the old images only with --keep-data.".into(),
            _ => format!("If it does not, restore the old images{data}."),
        });
        steps
    }
}

impl terminal::Plan for Plan {
    fn lines(&self) -> Vec<String> {
        let Plan { namespace, application, .. } = self;
        let verb = match self.interrupted {
            Some(_) if self.is_given_up => "Undo the interrupted update",
            Some(_) => "Continue the interrupted update",
            None => "Update",
        };
        let mut lines =
            Vec::from_iter((!self.is_empty()).then(|| format!("{verb} of {namespace}/{application}:")));

        for change in self.changes.iter().filter(|change| !change.is_internal()) {
            let old = self.labels.version_or_digits(&change.old, &change.new);
            let new = self.labels.version_or_digits(&change.new, &change.old);
            let what = match self.is_deployed_by_other {
                true => format!("from {old} to {new}; set the image to {}", change.new),
                false if self.wrapped_step.is_some() => format!("from {} to {}", change.old, change.new),
                false => format!("{} from {old} to {new}", without_digest(&change.written)),
            };
            lines.push(format!("  {}, container {}: {what}", change.workload(), change.container));
        }

        if self.acts() {
            lines.extend(self.steps().iter().map(|step| format!("  - {step}")));
        }
        lines.extend(self.remarks());
        lines
    }

    fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.wrapped_step.is_none()
    }

    fn refusal(&self) -> Option<String> {
        self.refusal.clone()
    }

    fn without_terminal(&self) -> WithoutTerminal {
        // The user has typed the very command that makes the change.
        let is_typed = self.wrapped_step.is_some() && self.interrupted.is_none();
        if is_typed { WithoutTerminal::Proceed } else { WithoutTerminal::Refuse }
    }
}

fn change(survey: &Survey, application: &Application, image: &ImageUse<'_>, from: &str, to: &str) -> Change {
    let ImageUse { workload, container, .. } = *image;
    let pods = survey.pods_of(workload).into_iter().filter(|pod| !has_ended(pod));

    // Moving the tag would update the other workloads with that tag at their next restart, without a backup.
    let follows_tag = |other: &Workload| {
        let mut unpinned = other.images.iter().filter(|theirs| !theirs.image.contains('@'));
        !application.contains(&other.object)
            && unpinned.any(|theirs| Reference::parse(&theirs.image) == image.reference)
    };
    let is_shared = survey.workloads().any(follows_tag)
        || survey.listing.applications.iter().any(|other| {
            other.project.is_some()
                && survey.images_of(other).iter().any(|theirs| theirs.reference == image.reference)
        });

    let mut nodes = BTreeSet::from_iter(pods.filter_map(|pod| pod.spec.as_ref()?.node_name.clone()));
    // A stopped project has no pod, and only on its node can the user's login be used.
    nodes.extend(application.project.as_ref().and_then(|project| project.node.clone()));

    let is_of_project = application.deployer.is_some() && !application.is_deployed_by_other();
    Change {
        kind: workload.object.kind.clone(),
        name: workload.object.name.clone(),
        container: container.container.clone(),
        written: container.image.clone(),
        old: pinned(&container.image, from, is_of_project),
        new: pinned(&container.image, to, is_of_project),
        nodes,
        moves_tag: application.deployer.is_none()
            && !is_shared
            && pull_policy(workload, &container.container) != "Always",
    }
}

/// Returns the message that refuses the update of `image`, if its workload is a bare pod, is paused, has an update
/// strategy that spares pods, or is a Compose Job that must run again and depends on a stopped service. `None`
/// otherwise.
fn obstacle(survey: &Survey, application: &Application, image: &ImageUse<'_>) -> Option<String> {
    let object = &image.workload.object;
    let stopped_prerequisite =
        services::prerequisites(application, image.workload).into_iter().find(|other| {
            other.readiness == Readiness::Stopped && services::must_succeed(application, image.workload)
        });

    let reason = if object.kind == "Pod" {
        format!("{object} has no controller that could replace it. Give it a Deployment")
    } else if let Some(stopped) = stopped_prerequisite {
        format!(
            "{object} has to run again, and needs {}, which is stopped. Start the project",
            stopped.object
        )
    } else if holds_pods_back(survey, image.workload) {
        format!(
            "{object} is paused, or replaces only some of its pods. Resume it, or change its update strategy"
        )
    } else {
        return None;
    };
    Some(format!("nothing was changed, because {reason}"))
}

fn holds_pods_back(survey: &Survey, workload: &Workload) -> bool {
    let objects = &survey.objects;
    let deployment = objects.deployments.iter().find(|object| object.metadata == workload.metadata);
    let stateful_set = objects.stateful_sets.iter().find(|object| object.metadata == workload.metadata);
    let daemon_set = objects.daemon_sets.iter().find(|object| object.metadata == workload.metadata);

    let stateful = stateful_set.and_then(|set| set.spec.update_strategy.as_ref());
    let daemon = daemon_set.and_then(|set| set.spec.update_strategy.as_ref());
    let strategy =
        stateful.and_then(|own| own.type_.as_deref()).or(daemon.and_then(|own| own.type_.as_deref()));
    let partition = stateful.and_then(|own| own.rolling_update.as_ref()?.partition);

    deployment.is_some_and(|deployment| deployment.spec.paused == Some(true))
        || strategy == Some("OnDelete")
        || partition > Some(0)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use terminal::Plan as _;

    use super::*;
    use crate::testing::{answers, deployment, job, project_with_migration, survey};

    fn outdated() -> Vec<Value> {
        deployment("web", "app:1", "app@sha256:old")
    }

    fn plan(objects: &[Value], is_reachable: bool) -> Plan {
        let survey = survey(objects);
        Plan::new(&survey, &survey.listing.applications[0], &answers(is_reachable), &Choice::default())
    }

    #[test]
    fn a_held_image_is_installed_only_by_name_and_a_failed_one_only_on_request() {
        let (mut held, mut failed) = (outdated(), outdated());
        held[0]["spec"]["template"]["metadata"]["annotations"] =
            json!({"com.centurylinklabs.watchtower.enable": "false"});
        failed[0]["metadata"]["annotations"] =
            json!({"isopod.io/failed-images": "other@sha256:a app:1@sha256:new"});

        for (objects, service, retry, acts, is_refused) in [
            (&held, None, false, false, false),
            (&held, Some("web"), false, true, false),
            (&held, Some("typo"), false, false, true),
            (&failed, None, false, false, true),
            (&failed, None, true, true, false),
        ] {
            let (survey, choice) =
                (survey(objects), Choice { services: Vec::from_iter(service.map(String::from)), retry });
            let plan = Plan::new(&survey, &survey.listing.applications[0], &answers(true), &choice);
            assert_eq!([plan.acts(), plan.refusal.is_some()], [acts, is_refused], "{choice:?}");
        }
    }

    #[test]
    fn an_image_that_was_undone_is_left_out_and_holds_no_other_back() {
        let mut objects = [outdated(), deployment("worker", "app:1", "app@sha256:old")].concat();
        for index in [0, 2] {
            objects[index]["metadata"]["labels"] = json!({"compose.isopod.io/project": "home"});
        }

        for (names, expected) in [(&[][..], 2), (&["web"], 1), (&["web", "worker"], 0)] {
            let note = |name| (format!("failed-images.compose.isopod.io/{name}"), json!("app:1@sha256:new"));
            let annotations = serde_json::Map::from_iter(names.iter().map(note));
            let metadata = json!({"name": "home", "annotations": annotations});
            let record = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
            let plan = plan(&[&objects[..], &[record]].concat(), true);

            assert_eq!((plan.changes.len(), plan.acts()), (expected, expected > 0), "{names:?}");
        }
    }

    #[test]
    fn a_migration_gets_the_new_image_together_with_the_services_that_run_it() {
        let edited = |edit: fn(&mut Vec<Value>)| {
            let mut objects = project_with_migration();
            edit(&mut objects);
            objects
        };
        let held = edited(|all| {
            all[0]["spec"]["template"]["metadata"]["annotations"]["com.centurylinklabs.watchtower.enable"] =
                "false".into();
        });
        let own_image = edited(|all| {
            all[0]["spec"]["template"]["spec"]["containers"][0]["image"] = "local".into();
            all.push(job("unawaited", "app:1@sha256:old", json!({})));
        });
        let stopped = edited(|all| {
            all[2]["spec"]["replicas"] = 0.into();
            all[2]["status"] = json!({});
        });

        for (objects, service, changed, refusal) in [
            (project_with_migration(), None, "deployment/web job/migrate", ""),
            (project_with_migration(), Some("web"), "deployment/web job/migrate", ""),
            (project_with_migration(), Some("migrate"), "", "Name one of those"),
            (held, None, "", ""),
            (own_image, Some("migrate"), "job/migrate", ""),
            (stopped, None, "deployment/web job/migrate", "Start the project"),
        ] {
            let survey = survey(&objects);
            let choice = Choice { services: Vec::from_iter(service.map(String::from)), retry: false };
            let application = &survey.listing.applications[0];
            let plan = Plan::new(&survey, application, &answers(true), &choice);

            assert_eq!(Vec::from_iter(plan.changes.iter().map(Change::workload)).join(" "), changed);
            let have = plan.refusal.unwrap_or_default();
            assert!(have.ends_with(refusal) && have.is_empty() == refusal.is_empty(), "{have}");
            assert!(!survey.images_of(application).iter().any(|image| image.is_of("unawaited")));
        }
    }

    #[test]
    fn both_images_are_named_by_their_digests_and_a_shared_tag_stays() {
        let change = plan(&outdated(), true).changes.remove(0);
        assert_eq!([change.old, change.new], ["app:1@sha256:old", "app:1@sha256:new"]);
        assert!(change.moves_tag);

        let shared = [outdated(), deployment("wiki", "docker.io/library/app:1", "app@sha256:old")].concat();
        assert!(!plan(&shared, true).changes[0].moves_tag);
    }

    #[test]
    fn a_helm_release_gets_only_advice() {
        let mut objects = outdated();
        objects[0]["metadata"]["labels"] = json!({"app.kubernetes.io/managed-by": "Helm"});
        objects[0]["metadata"]["annotations"] =
            json!({"meta.helm.sh/release-name": "blog", "meta.helm.sh/release-namespace": "home"});
        let plan = plan(&objects, true);

        assert!(plan.refusal().unwrap().contains("helm upgrade"));
        assert!(plan.lines()[1].ends_with("set the image to app:1@sha256:new"));
    }

    #[test]
    fn neither_an_unchecked_nor_a_paused_application_is_a_success() {
        assert!(plan(&outdated(), false).refusal().unwrap().contains("unknown"));

        let mut paused = outdated();
        paused[0]["spec"]["paused"] = json!(true);
        assert!(plan(&paused, true).refusal().unwrap().contains("paused"));
    }

    #[test]
    fn the_plan_says_where_the_data_goes_and_only_no_backup_leaves_it_unsaved() {
        for (backups, expected) in [
            (Backups::Here, "Back up db."),
            (Backups::Off, "Copy db into the trash of its nodes, because the cluster has no"),
            (Backups::OutOfReach, "Copy db into the trash of its nodes, because only root on a server"),
            (Backups::Declined, "the data cannot return"),
        ] {
            let mut plan = plan(&outdated(), true);
            let data = ApplicationData { claims: ["db".to_owned()].into(), ..ApplicationData::default() };
            plan.add_data(backups, data, Vec::new());

            let text = plan.lines().concat();
            assert!(plan.acts() && text.contains(expected), "{text}");
            assert_eq!(
                [plan.data.is_empty(), text.contains("cannot return")],
                [backups == Backups::Declined; 2]
            );
        }
    }

    #[test]
    fn data_that_cannot_be_saved_needs_no_backup() {
        let mut plan = plan(&outdated(), true);
        plan.refuse_unsaveable(&[]);
        assert!(plan.acts());

        plan.refuse_unsaveable(&["home/db: it is a raw block device".into()]);
        assert!(plan.refusal().is_some_and(|why| why.contains("home/db") && why.ends_with("--no-backup")));
    }
}
