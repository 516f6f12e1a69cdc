//! Decides whether data returns with the images of an undo, and which. No image may start on data that a newer one has
//! used, so an undo that cannot bring the data back is refused. Only reads.

mod exchanges;
mod refusal;

use anyhow::Result;
use application::databases::Wiring;
use application::{Application, Listing, Objects};
use backup::{ApplicationData, Members, UnsavedData};
use changes::downgrade::{self, Downgrade, SavedData, Usage, saved_at, state_time};
use changes::timeline::local;
use client::JsonApi;
use jiff::Timestamp;
use journal::{Action, Entry, Journal, Place, Scope, Work};
use recovery::connection::Connection;
use recovery::update_copy::{describe, is_backup, restored_by};
use terminal::CommandLine;
use tokio::task::block_in_place;

use self::exchanges::{Exchange, object_ref};
use self::refusal::Refusal;
use crate::Config;
use crate::plan::Plan;
use crate::target::Target;

/// What the user has said about the data.
pub struct DataOptions<'a> {
    pub keep_data: bool,
    /// The further applications whose data may return.
    pub with: &'a [String],
    /// True if all shared databases may return, as if `with` named them.
    pub with_shared_databases: bool,
    pub data_from: Option<&'a str>,
    /// The arguments of this undo without these options, for advice.
    pub command: CommandLine,
}

/// What an undo does about the data.
#[derive(Default)]
pub enum DataChoice {
    /// The data stays, and no newer image has used it.
    #[default]
    Suits,
    /// The data stays, although a newer image has used it. The user has asked for that.
    Kept(Downgrade),
    Returns(DataReturn),
    /// The undo must change nothing. The text names the choices.
    Refused(String),
}

/// The saved data that an undo restores while it exchanges the images.
pub struct DataReturn {
    /// The name of the backup, or of the files on the nodes.
    pub name: String,
    /// The time from which the data is, if that is known.
    pub time: Option<Timestamp>,
    pub data: ApplicationData,
    /// The applications that own the data.
    pub scopes: Vec<Scope>,
    /// A sentence for each database that others use too, and for each place that stays as it is.
    pub warnings: Vec<String>,
}

impl DataChoice {
    /// The lines that follow the undo's other steps in its plan.
    pub fn lines(&self) -> Vec<String> {
        match self {
            DataChoice::Suits | DataChoice::Refused(_) => Vec::new(),
            DataChoice::Kept(downgrade) => vec![format!("Warning: {downgrade}. That data stays as it is")],
            DataChoice::Returns(DataReturn { name, time, data, warnings, .. }) => {
                let time = time.map(|time| format!(" as it was at {}", local(time))).unwrap_or_default();
                let mut lines = vec![
                    format!("  {:8} the data in {}{time}, from {}", "restore", data.places(), describe(name)),
                    format!(
                        "  {:8} Its pods are stopped meanwhile. What was written since goes to the trash.",
                        ""
                    ),
                ];
                lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}")));
                lines
            }
        }
    }

    pub fn returning(&self) -> Option<&DataReturn> {
        if let DataChoice::Returns(returning) = self { Some(returning) } else { None }
    }
}

/// The facts from which the [`DataChoice`] of one undo follows.
pub struct DataSurvey<'a> {
    pub kube: &'a kube::Client,
    pub api: &'a JsonApi,
    pub config: &'a Config,
    pub journal: &'a Journal,
    pub target: &'a Target,
    pub plan: &'a Plan,
    pub options: DataOptions<'a>,
}

impl DataSurvey<'_> {
    pub async fn choose(&self) -> Result<DataChoice> {
        let choice = self.choose_by_images().await?;

        let DataOptions { with, data_from, .. } = self.options;
        let is_ignored = matches!(choice, DataChoice::Suits) && (data_from.is_some() || !with.is_empty());
        Ok(match is_ignored && !self.plan.is_empty() {
            true => DataChoice::Refused(
                "nothing was changed: this undo restores no data, so --with and --data-from do not apply"
                    .into(),
            ),
            false => choice,
        })
    }

    async fn choose_by_images(&self) -> Result<DataChoice> {
        let listing = match application::list(self.api, None).await {
            Err(error) if error.code() == Some(403) && !self.target.scope().is_empty() => {
                match application::list(self.api, Some(self.target.scope())).await {
                    Err(error) if error.code() == Some(403) => Listing::default(),
                    listing => listing?,
                }
            }
            listing => listing?,
        };
        if let Some(choice) = self.continue_interrupted(&listing).await? {
            return Ok(choice);
        }

        let mut choice = DataChoice::Suits;
        for exchange in self.exchanges(&listing).await? {
            choice = match (choice, self.choose_for(&listing, &exchange).await?) {
                (_, refused @ DataChoice::Refused(_)) => return Ok(refused),
                (DataChoice::Returns(_), DataChoice::Returns(_)) => {
                    return Ok(DataChoice::Refused(
                        "nothing was changed, because the data of several applications would have to return. Undo \
                         them one by one"
                            .into(),
                    ));
                }
                (earlier, DataChoice::Suits) => earlier,
                (_, later) => later,
            };
        }

        match choice {
            DataChoice::Suits => self.judge_refills().await,
            choice => Ok(choice),
        }
    }

    /// Finds an earlier attempt at this undo that has begun to write the data. Its pods wait for those files, so that
    /// restore has to be completed, whichever images the workloads have by now.
    async fn continue_interrupted(&self, listing: &Listing) -> Result<Option<DataChoice>> {
        let undone = self.target.reversal.as_ref().map(|reversal| reversal.id.as_str());
        let workload = format!("{}/{}", self.target.kind, self.target.name);
        let application = match &self.target.application {
            Some(own) => listing.applications.iter().find(|live| live.scope() == own.scope()),
            None => listing.applications.iter().find(|live| {
                let is_meant = |revert: &crate::plan::Revert| live.contains(&object_ref(&revert.live));
                live.namespace == self.target.scope()
                    && (self.target.is_namespace() && live.project.is_some()
                        || live.workloads.iter().any(|own| own.object.to_string() == workload)
                        || self.plan.reverts.iter().any(is_meant))
            }),
        };
        let Some(application) = application else { return Ok(None) };
        let Some((entry, name)) = interrupted_return(self.journal, &application.scope(), undone) else {
            return Ok(None);
        };

        if self.options.keep_data {
            let refusal =
                "nothing was changed: the data has begun to return, so it is too late for --keep-data";
            return Ok(Some(DataChoice::Refused(refusal.into())));
        }
        let members = self.members(listing, application, Some(entry)).await?;
        Ok(Some(DataChoice::Returns(self.data_return(listing, &members, name)?)))
    }

    async fn choose_for(&self, listing: &Listing, exchange: &Exchange) -> Result<DataChoice> {
        let Exchange { application, images, obstacle } = exchange;
        let mut usage = Usage::read(self.kube, self.journal, application, images).await?;
        if self.plan.recovers_files() && self.uses_recovered_files(application) {
            usage.expect_deleted_volumes();
        }

        let downgrade = usage.downgrade(images);
        if self.options.keep_data {
            return Ok(downgrade.map_or(DataChoice::Suits, DataChoice::Kept));
        }

        let saved = match &downgrade {
            Some(_) => usage.saved_data_for(images).next().filter(|saved| self.is_recent(saved)),
            None => self.replaced_by_undone_undo(&usage),
        };
        let finding = match (&downgrade, saved.is_some() || self.options.data_from.is_some()) {
            (Some(downgrade), _) => downgrade.to_string(),
            (None, true) => "the data has to return with these images".to_owned(),
            (None, false) => return Ok(DataChoice::Suits),
        };
        let mut refusal = Refusal { finding, reason: String::new(), choices: Vec::new() };
        if let Some(obstacle) = obstacle {
            refusal.reason = (*obstacle).to_owned();
            return Ok(refusal.into_choice(&self.options.command));
        }

        let entry = saved
            .filter(|_| self.options.data_from.is_none())
            .and_then(|own| self.journal.entry(&own.change));
        let members = self.members(listing, find_live(listing, application)?, entry).await?;
        let suits = |name: &str| {
            saved_at(self.journal, name).is_some_and(|time| usage.downgrade_at(images, time).is_none())
        };

        let name = self.options.data_from.or(saved.map(|saved| saved.name.as_str()));
        let returning = self.data_return(listing, &members, name.unwrap_or_default())?;
        match self.find_obstacle(&returning, &members, entry, images, &suits)? {
            None => return Ok(DataChoice::Returns(returning)),
            Some(obstacle) => self.explain(obstacle, &returning, &suits, &mut refusal),
        }
        Ok(refusal.into_choice(&self.options.command))
    }

    /// Whether `saved` is from the changes that are undone. Earlier data would take away more than the user has asked
    /// for.
    fn is_recent(&self, saved: &SavedData) -> bool {
        Some(saved.ended) >= self.plan.since
            || self.target.reversal.as_ref().is_some_and(|own| own.id == saved.change)
    }

    /// For the undo of an undo: the data that the undone undo has replaced, and that belongs to the returning images.
    fn replaced_by_undone_undo<'u>(&self, usage: &'u Usage) -> Option<&'u SavedData> {
        let undone = self.journal.entry(&self.target.reversal.as_ref()?.id)?;
        usage.saved_by(&undone.id).filter(|_| matches!(undone.work, Work::Undo { .. }))
    }

    /// Whether the application mounts a claim that the plan recovers, or returns together with its database.
    fn uses_recovered_files(&self, application: &Application) -> bool {
        let wiring = Wiring::of(application::dependencies::settings_among(&self.plan.objects));
        let created = application::derive(&Objects::from_values(&self.plan.objects));
        let mut databases = created.applications.iter().filter(|other| other.writes_data());

        application.writes_data() || databases.any(|other| wiring.uses_database(application, other))
    }

    /// The application, its databases, and the applications that the user or the `saving` change has named.
    async fn members<'l>(
        &self,
        listing: &'l Listing,
        application: &'l Application,
        saving: Option<&Entry>,
    ) -> Result<Members<'l>> {
        let mut members = Members::read_for_update(self.api, listing, application, self.options.with).await?;
        let was_saved =
            |other: &&Application| saving.is_some_and(|entry| entry.scopes.contains(&other.scope()));
        listing.applications.iter().filter(was_saved).for_each(|other| members.add(other));
        Ok(members)
    }

    fn data_return(&self, listing: &Listing, members: &Members<'_>, name: &str) -> Result<DataReturn> {
        let (data, left_out) = ApplicationData::own(listing, &members.all);
        let mut warnings: Vec<String> = members.shared_databases().map(ToString::to_string).collect();
        warnings.extend(left_out.into_iter().map(|place| format!("this data stays as it is: {place}")));

        let scopes = members.all.iter().map(|member| member.scope()).collect();
        let mut returning = DataReturn {
            name: name.to_owned(),
            time: state_time(self.journal, name),
            data,
            scopes,
            warnings,
        };
        if self.is_administrator() {
            let config = self.config.backups.as_ref().filter(|_| is_backup(name));
            let unsaved =
                block_in_place(|| UnsavedData::take_from(&mut returning.data, config, &self.connect()?))?;
            returning
                .warnings
                .extend(unsaved.left_out.iter().map(|place| format!("this data stays as it is: {place}")));
        }
        Ok(returning)
    }

    /// Other users get an empty journal, and may not read the volumes of the cluster.
    fn is_administrator(&self) -> bool {
        self.config.backups.is_some() || self.journal.entries().next().is_some()
    }

    fn connect(&self) -> Result<Connection> {
        Connection::new(self.config.kube.clone())
    }

    /// Judges the plan's refills, which give a deleted claim's files to the images that run now.
    async fn judge_refills(&self) -> Result<DataChoice> {
        let places: Vec<Place> = self
            .plan
            .refills
            .iter()
            .map(|refill| Place {
                label: format!("{}/{}", refill.claim.namespace, refill.claim.name),
                ..Place::default()
            })
            .collect();

        Ok(match downgrade::find_on_files(self.kube, &places, None).await? {
            None => DataChoice::Suits,
            Some(downgrade) if self.options.keep_data => DataChoice::Kept(downgrade),
            Some(downgrade) => DataChoice::Refused(downgrade.refuse_files()),
        })
    }
}

fn find_live<'l>(listing: &'l Listing, application: &Application) -> Result<&'l Application> {
    backup::find_application(listing, Some(&application.namespace), &application.name)
}

/// Finds an undo in `scope` that has half restored saved data, and the name of that data. An undo of a named change
/// counts only if that is the change `undone`.
pub fn interrupted_return<'j>(
    journal: &'j Journal,
    scope: &Scope,
    undone: Option<&str>,
) -> Option<(&'j Entry, &'j str)> {
    let mut undos = journal.entries().filter(|entry| {
        matches!(entry.work, Work::Undo { .. })
            && entry.scopes.contains(scope)
            && entry.undoes().is_none_or(|own| Some(own) == undone)
    });
    undos.find_map(|entry| {
        let fill =
            entry.steps().find(|step| matches!(step.action, Action::Fill(_)) && step.is_half_written())?;
        Some((entry, restored_by(fill)?))
    })
}

#[cfg(test)]
mod tests {
    use journal::{Source, Step};

    use super::*;

    #[test]
    fn only_a_half_written_return_of_the_same_change_is_continued() {
        let scope = Scope::Application { namespace: "shop".into(), name: "web".into() };
        for (case, change, has_begun, expected) in [
            ("the same change", Some("7"), true, Some("before")),
            ("an undo to a time", None, true, Some("before")),
            ("another change", Some("8"), true, None),
            ("pods that were only stopped", Some("7"), false, None),
        ] {
            let work = Work::Undo { change: change.map(str::to_owned) };
            let mut entry = Entry::new(work, Vec::new(), [scope.clone()].into());
            entry.id = "change-1".into();
            let mut step =
                Step::new(Action::Fill(Source::Backup("before".into())), Vec::new(), vec![Place::default()]);
            (step.id, step.part_of) = ("replaced-1".into(), Some(entry.id.clone()));
            if has_begun {
                step.begin_changes();
            }

            let mut journal = Journal::default();
            journal.put(&entry);
            journal.put_step(&step, &entry.scopes);
            assert_eq!(
                interrupted_return(&journal, &scope, Some("7")).map(|(_, name)| name),
                expected,
                "{case}"
            );
        }
    }
}
