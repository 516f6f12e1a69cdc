//! Gathers the [`Usage`] of an application's data. The history has the images of its workloads, its pods show which
//! of these started, and the journal has the restores.

use std::collections::BTreeSet;
use std::ops::Range;

use api::value::Read;
use application::compose::SEED_CONTAINER;
use application::image_names::digest_in;
use application::{Application, Data, Storage, databases};
use client::JsonApi;
use erased::Sort;
use history::{Category, Entry, Query};
use jiff::{SignedDuration, Timestamp};
use journal::updates::{ImageChange, UpdateOutcome};
use journal::{Journal, Source, Step, Work};
use recovery::object::{core, name, uid};
use serde_json::{Value, json};

use super::saved::{SavedData, saved_at};
use super::{Origin, Reset, Run, Usage};
use crate::error::Error;
use crate::images::{by_container, pinned};
use crate::records::Records;
use crate::story::read::{KINDS, writes_to};

/// The creation time of an object has whole seconds, so it may be this much too early.
const ROUNDING: SignedDuration = SignedDuration::from_secs(1);
/// A pod that is created this soon after its template counts as the template's first pod.
const FIRST_POD_WITHIN: SignedDuration = SignedDuration::from_secs(3);

/// Returns the containers of an application that had another image at `time`, with that image as the new one.
pub async fn images_at(
    kube: &kube::Client,
    application: &Application,
    time: Timestamp,
) -> Result<Vec<ImageChange>, Error> {
    let mut records = Records { accepts_outlines: true, ..Records::new(kube.clone()) };
    let story = crate::story::read::read(&JsonApi::new(kube.clone()), &mut records, application).await?.story;
    Ok(story.images_before(story.entries.partition_point(|write| write.time <= time), &story.ids()))
}

/// A period in which a workload's template named an image. No pod need have started it.
#[derive(Debug)]
pub(super) struct Template {
    /// The image has a digest here even if the template has none, provided that an update has recorded it.
    pub run: Run,
    /// The image as the template and its pods name it.
    pub written: String,
}

/// The pods of a namespace, both present and deleted.
pub(super) struct Pods {
    /// Each pod's last known state, with the time of its deletion or else `Timestamp::MAX`.
    pub all: Vec<(Value, Timestamp)>,
    /// The pods that were deleted until this time may be missing.
    pub known_since: Timestamp,
}

impl Usage {
    /// Reads how the containers in `planned` have used the application's data. Whatever the user may not read counts as
    /// unknown: an image is then taken to have started, and the data not to have been restored.
    pub async fn read(
        kube: &kube::Client,
        journal: &Journal,
        application: &Application,
        planned: &[ImageChange],
    ) -> Result<Usage, Error> {
        if planned.is_empty() {
            return Ok(Usage::default());
        }
        let api = &JsonApi::new(kube.clone());
        let records = &mut Records { accepts_outlines: true, ..Records::new(kube.clone()) };

        let templates = read_templates(api, records, application, planned).await?;
        let mut usage = Usage {
            runs: templates.iter().map(|template| template.run.clone()).collect(),
            places: Vec::new(),
            saved: SavedData::of(journal, application),
            labels: application::versions::read_labels(api, &application.namespace).await,
        };
        let mut earlier_runs = runs_in_journal(journal, application, records.begins);
        usage.runs.extend(earlier_runs.iter().cloned());

        // Only the caller knows the last image of a service that was renamed, or has been down for long.
        let unknown = planned.iter().filter(|change| usage.runs_of(change).next().is_none());
        let assumed: Vec<Run> = unknown.filter_map(assumed_run).collect();
        usage.runs.extend(assumed.iter().cloned());
        earlier_runs.extend(assumed);

        // Most plans install a new image, and need neither the databases nor the pods.
        if !planned.iter().any(|change| usage.runs_of(change).any(|run| usage.is_older(change, &run.image))) {
            return Ok(usage);
        }

        let Holdings { data, workloads_without_data } = read_holdings(api, application).await?;
        for data in data {
            usage.places.extend(read_resets(api, journal, application, &data).await?);
        }
        let pods = read_pods(api, records, &application.namespace, &templates).await?;
        usage.runs =
            templates.iter().flat_map(|template| pods.runs_of(template)).chain(earlier_runs).collect();
        usage.runs.retain(|run| !workloads_without_data.contains(&run.workload));
        Ok(usage)
    }
}

/// The run of the change's old image at an unknown time. `None` if the change has no old image.
fn assumed_run(change: &ImageChange) -> Option<Run> {
    let ImageChange { name, container, old, .. } = change.clone();
    let run = Run { workload: name, container, image: old, period: Timestamp::MIN..Timestamp::MAX };
    Some(run).filter(|run| !run.image.is_empty())
}

/// Reads history entries. A history that is turned off, or closed to the user, has none and begins now.
async fn read_entries(records: &mut Records, query: Query) -> Result<Vec<Entry>, Error> {
    match records.read(query).await {
        Err(Error::History(history::Error::NotKept | history::Error::Refused { code: 403, .. })) => {
            records.begins = Timestamp::now();
            Ok(Vec::new())
        }
        entries => entries,
    }
}

async fn read_templates(
    api: &JsonApi,
    records: &mut Records,
    application: &Application,
    planned: &[ImageChange],
) -> Result<Vec<Template>, Error> {
    let mut workloads = BTreeSet::new();
    for change in planned.iter().filter(|change| change.container != SEED_CONTAINER) {
        workloads.insert((change.kind.as_str(), &change.name));
        // A Compose service changes its kind with its volumes.
        if application.deployer.is_some() {
            workloads.extend(["Deployment", "StatefulSet"].map(|kind| (kind, &change.name)));
        }
    }

    let mut templates = Vec::new();
    for (kind, name) in workloads {
        let Some((api_version, _)) = KINDS.iter().find(|(_, known)| *known == kind) else { continue };
        let metadata = json!({"namespace": application.namespace, "name": name});
        let live =
            match api.live(&json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})).await {
                Err(error) if error.code() == Some(403) => None,
                live => live?,
            };

        let writes = read_entries(records, writes_to(kind, &application.namespace, name)).await?;
        templates.extend(templates_of(&writes, live, records.begins));
    }
    templates.iter_mut().for_each(|template| add_running_digest(template, application));
    Ok(templates)
}

/// Names the image of a present template by the digest that its pods run. Otherwise a tag that has moved under the
/// pull policy `Always` would pass for the image that it meant before.
pub(super) fn add_running_digest(template: &mut Template, application: &Application) {
    let Template { run, written } = template;
    let workloads = application.workloads.iter().filter(|workload| workload.object.name == run.workload);
    let mut containers = workloads.flat_map(|workload| &workload.images);
    let container = containers.find(|own| own.container == run.container && own.image == *written);

    if run.period.end == Timestamp::MAX
        && digest_in(&run.image).is_none()
        && let Some(container) = container.filter(|container| container.digests.len() == 1)
        && let Some(digest) = container.digests.first()
    {
        run.image = format!("{}@{digest}", run.image);
    }
}

/// Returns the images that one workload has named since the history `begins`. `writes` are the workload's, the oldest
/// first, and `live` is its present state.
pub(super) fn templates_of(writes: &[Entry], live: Option<Value>, begins: Timestamp) -> Vec<Template> {
    let mut templates: Vec<Template> = Vec::new();
    let mut later: Option<Value> = None;

    let earlier_states = writes.iter().rev().map(|write| (write.before.as_ref(), write.time));
    let states = [(live.as_ref(), Timestamp::MAX)].into_iter().chain(earlier_states);
    let starts = writes.iter().rev().map(|write| write.time).chain([begins]);
    for ((state, end), start) in states.zip(starts) {
        let Some(state) = state else { continue };
        let exact = later.as_ref().map_or_else(|| state.clone(), |later| pinned(state, later));

        for ((container, written), image) in
            by_container(state).into_iter().zip(by_container(&exact).into_values())
        {
            let is_continued = |next: &&mut Template| {
                let run = &next.run;
                run.container == container
                    && run.image == image
                    && next.written == written
                    && run.period.start == end
            };
            if let Some(next) = templates.iter_mut().find(is_continued) {
                next.run.period.start = start;
                continue;
            }

            let (workload, container, image) =
                (name(state).to_owned(), container.to_owned(), image.to_owned());
            let run = Run { workload, container, image, period: start..end };
            templates.push(Template { run, written: written.to_owned() });
        }
        later = Some(exact);
    }
    templates
}

/// Returns the runs that the application's updates show from before the history `begins`.
fn runs_in_journal(journal: &Journal, application: &Application, begins: Timestamp) -> Vec<Run> {
    let mut runs = Vec::new();
    for entry in journal.entries().filter(|entry| entry.began < begins) {
        let Some(update) = entry.update() else { continue };
        if !update.is_of(&application.namespace, &application.name) {
            continue;
        }

        let has_left_traces =
            update.outcome.is_some_and(|outcome| outcome != UpdateOutcome::ImagesAndDataUndone);
        for ImageChange { name, container, old, new, .. } in update.changes {
            let old =
                Run { workload: name, container, image: old, period: entry.began - ROUNDING..entry.began };
            let new = Run { image: new, period: entry.began..entry.last_written(), ..old.clone() };
            runs.push(old);
            runs.extend(has_left_traces.then_some(new));
        }
    }
    runs
}

/// Reads the present pods, and those that were deleted since the first of the `templates` was replaced.
async fn read_pods(
    api: &JsonApi,
    records: &mut Records,
    namespace: &str,
    templates: &[Template],
) -> Result<Pods, Error> {
    let now = Timestamp::now();
    let live = match api.list(&api.collection_of(&core("Pod", namespace, "")).await?).await {
        Err(error) if error.code() == Some(403) => {
            return Ok(Pods { all: Vec::new(), known_since: Timestamp::MAX });
        }
        live => live?,
    };

    let ends = templates.iter().map(|template| template.run.period.end);
    let since = ends.fold(now, Timestamp::min) - ROUNDING;
    let query =
        Query { only: vec![Category::Deletions], since: Some(since), ..Query::object("Pod", namespace, "") };
    records.omissions.clear();
    let deletions = read_entries(records, query).await?;

    let hidden = deletions.iter().filter(|entry| entry.values_hidden).map(|entry| entry.time);
    let dropped = records.omissions.iter().map(|omission| omission.until);
    let known_since = hidden.chain(dropped).fold(since.max(records.begins), Timestamp::max);

    let deleted = deletions.into_iter().filter_map(|entry| Some((entry.before?, entry.time)));
    let all = live.into_iter().map(|pod| (pod, Timestamp::MAX)).chain(deleted).collect();
    Ok(Pods { all, known_since })
}

impl Pods {
    /// Returns the periods in which pods ran the image of `template`. Where pods may be missing, the template's own
    /// period stands in for them, unless its first pod and all later ones have failed to start the image.
    pub(super) fn runs_of(&self, template: &Template) -> Vec<Run> {
        let Run { workload, container, period, .. } = &template.run;
        let (mut lives, mut has_pods): (Vec<Range<Timestamp>>, bool) = (Vec::new(), false);
        let mut has_first_pod = false;

        for (pod, deleted) in &self.all {
            let created: Timestamp = pod.text("metadata.creationTimestamp").parse().unwrap_or(period.start);
            let mut containers = pod.list("spec.containers").iter().chain(pod.list("spec.initContainers"));
            let has_image =
                containers.any(|own| own["name"] == **container && own["image"] == *template.written);

            if has_image
                && name(pod).starts_with(workload)
                && created <= period.end
                && *deleted > period.start
            {
                has_pods = true;
                has_first_pod |= created <= period.start + FIRST_POD_WITHIN;
                lives.extend(has_started(pod, container).then(|| created.max(period.start)..*deleted));
            }
        }

        // An update stops the old pod before it changes the template, and that pod's successor never starts.
        let lacks_first_pod = period.start < self.known_since && !has_first_pod;
        if lacks_first_pod || period.start <= self.known_since && (!has_pods || !lives.is_empty()) {
            lives
                .push(period.start..period.end.min(if has_pods { self.known_since } else { Timestamp::MAX }));
        }
        lives.into_iter().map(|period| Run { period, ..template.run.clone() }).collect()
    }
}

pub(super) fn has_started(pod: &Value, container: &str) -> bool {
    let mut statuses =
        pod.list("status.containerStatuses").iter().chain(pod.list("status.initContainerStatuses"));
    statuses.any(|status| {
        status["name"] == container
            && ["containerID", "lastState.terminated.containerID"]
                .iter()
                .any(|id| !status.text(id).is_empty())
    })
}

/// What an application's images can migrate.
struct Holdings {
    /// The claims and host paths that the application and its databases write to.
    data: Vec<Data>,
    /// The names of the workloads that reach none of the `data`.
    workloads_without_data: BTreeSet<String>,
}

async fn read_holdings(api: &JsonApi, application: &Application) -> Result<Holdings, Error> {
    let listing = match application::list(api, None).await {
        Err(error) if error.code() == Some(403) => {
            application::list(api, Some(&application.namespace)).await?
        }
        listing => listing?,
    };

    // The caller may know no more of a Compose project than its name.
    let live = listing.applications.iter().find(|live| live.scope() == application.scope());
    let mut owners: Vec<&Application> = live.into_iter().chain([application]).collect();
    let databases = databases::used_by(api, &listing, &owners).await?;
    owners.extend(&databases);

    let mut data: Vec<Data> =
        owners.iter().flat_map(|owner| &owner.data).filter(|data| data.is_written()).cloned().collect();
    data.order_by(|one, other| one.storage.cmp(&other.storage));
    data.dedup_by(|one, other| one.storage == other.storage);

    let workloads_without_data =
        live.map(|live| application::without_data::workloads(live, &databases)).unwrap_or_default();
    Ok(Holdings { data, workloads_without_data })
}

/// Returns the resets of one claim or host path, the oldest first. `None` for a claim that does not exist.
async fn read_resets(
    api: &JsonApi,
    journal: &Journal,
    application: &Application,
    data: &Data,
) -> Result<Option<Vec<Reset>>, Error> {
    let mut resets = restores_of(journal, application, data);
    if let Storage::Claim { namespace, name } = &data.storage {
        match api.live(&core("PersistentVolumeClaim", namespace, name)).await {
            Ok(Some(claim)) => resets.extend(creation_of(&claim)),
            Ok(None) => return Ok(None),
            Err(error) if error.code() == Some(403) => {}
            Err(error) => return Err(error.into()),
        }
    }

    resets.order_by_key(|reset| reset.time);
    Ok(Some(resets))
}

/// The creation of a claim whose volume was provisioned for it. `None` if the claim has got an existing volume.
fn creation_of(claim: &Value) -> Option<Reset> {
    let volume = claim.text("spec.volumeName");
    let created: Timestamp = claim.text("metadata.creationTimestamp").parse().ok()?;
    let is_new = volume.is_empty() || volume.ends_with(uid(claim));
    is_new.then_some(Reset { time: created + ROUNDING, origin: Origin::Nothing })
}

/// Returns the finished restores of all files of `data`. The return of an update's data counts for every place of its
/// application, because the places that an update leaves out, such as a shared media folder, never return.
pub(super) fn restores_of(journal: &Journal, application: &Application, data: &Data) -> Vec<Reset> {
    let mut resets = Vec::new();
    for entry in journal.entries() {
        let is_of_update = matches!(entry.work, Work::Update { .. } | Work::Undo { .. })
            && entry.scopes.contains(&application.scope());

        for step in entry.steps().filter(|step| step.has_changed() && step.is_finished()) {
            let Some(origin) = origin_of(journal, step) else { continue };
            let has_place = step.places.iter().any(|place| place.paths.is_empty() && data.is_in(place));
            if has_place || is_of_update && origin != Origin::Unknown {
                resets.push(Reset { time: step.time, origin });
            }
        }
    }
    resets
}

/// `None` for a step that writes no files.
fn origin_of(journal: &Journal, step: &Step) -> Option<Origin> {
    let name = match step.source() {
        Source::Backup(name) => name,
        Source::Trash(names) => names.first()?,
        Source::None => return None,
    };
    Some(saved_at(journal, name).map_or(Origin::Unknown, Origin::SavedAt))
}
