//! Applies the files in `<data-dir>/manifests` at startup and on change, and prunes objects removed from them
//! unless that would destroy data or another server still has them.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api::value::Read as _;
use backoff::Backoff;
use client::{Api, Client};
use cluster_settings::formats::manifest::{self, Manifest};
use erased::Sort;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, Preconditions, PropagationPolicy};
use kube::core::GroupVersionKind;
use kube::discovery::{ApiResource, Scope, pinned_kind};
use kubelet::inotify::Watcher;
use membership::claims::{Claims, Subject};
use membership::tasks::Reporter;
use nix::sys::inotify::AddWatchFlags;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::manifest_editions::{Decision, Edition, Editions};

const MANAGER: &str = "isopod-manifests";
/// k3s applies its manifests as this field manager, followed by the node's name.
const K3S_MANAGER: &str = "deploy@";
/// On an object, `"true"` lets pruning delete it and `"false"` forbids that.
const PRUNE_ANNOTATION: &str = "isopod.io/prune";
/// Kinds whose deletion destroys data, and which are pruned only with the annotation.
const HOLD_DATA: [&str; 8] = [
    "CustomResourceDefinition",
    "HelmChart",
    "HelmChartConfig",
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "VolumeSnapshot",
    "VolumeSnapshotContent",
];
/// Metadata that the API server sets for one instance of an object. A file saved by `kubectl get -o yaml` has it.
const INSTANCE_FIELDS: [&str; 8] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
    "selfLink",
    "uid",
];
/// The record of applied objects, stored outside the manifests directory.
const RECORD: &str = "applied.json";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Debounce delay: editors save in several steps, and files arrive in batches.
const SETTLE: Duration = Duration::from_millis(500);

/// An object defined in a manifest.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Applied {
    file: PathBuf,
    /// Where the object begins in the file. Only for messages.
    #[serde(skip)]
    line: usize,
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
    /// None: not applied yet.
    uid: Option<String>,
    /// None: not applied yet, or by a release that kept no editions.
    edition: Option<Edition>,
}

impl Applied {
    fn of(file: &Path, line: usize, object: &Value) -> Applied {
        let metadata = &object["metadata"];
        Applied {
            file: file.to_owned(),
            line,
            api_version: object.text("apiVersion").to_owned(),
            kind: object.text("kind").to_owned(),
            namespace: metadata.text("namespace").to_owned(),
            name: metadata.text("name").to_owned(),
            uid: None,
            edition: None,
        }
    }

    /// The same for the same object, regardless of API version and file.
    fn identity(&self) -> (&str, &str, &str, &str) {
        let group = self.api_version.rsplit_once('/').map_or("", |(group, _)| group);
        // A namespace that is left out is the default one.
        let namespace = if self.namespace == "default" { "" } else { &self.namespace };
        (&self.name, namespace, &self.kind, group)
    }

    fn is(&self, other: &Applied) -> bool {
        self.identity() == other.identity()
    }

    fn is_for_helm(&self) -> bool {
        self.api_version.split('/').next() == Some(helm_controller::GROUP)
    }

    fn key(&self) -> String {
        let (name, namespace, kind, group) = self.identity();
        format!("{group}/{kind}/{namespace}/{name}")
    }

    /// How other servers recognize it: by its UID, too, because they may write it in another way.
    fn claims(&self) -> impl Iterator<Item = String> {
        let edition = self.edition.as_ref().map(|edition| edition.claim(&self.key(), self.kind == "Secret"));
        std::iter::once(self.key()).chain(self.uid.clone()).chain(edition)
    }
}

/// The desired state, read from the directory.
#[derive(Default)]
struct Wanted {
    objects: Vec<(Applied, Value)>,
    /// Files whose objects are left as they are: empty ones, and those with a file `NAME.skip` beside them.
    unread: BTreeSet<PathBuf>,
    /// The objects in skipped files.
    skipped: Vec<Applied>,
    /// An error for each file or directory that cannot be read. Any object may have moved there.
    unreadable: Vec<String>,
    warnings: Vec<String>,
}

impl Wanted {
    /// Several files may define the same object.
    fn edition_of(&self, object: &Applied) -> Edition {
        Edition::oldest(self.objects.iter().filter(|(other, _)| other.is(object)).map(|(_, value)| value))
    }
}

/// Syncs the cluster with the files until `shutdown`.
pub async fn run(
    data_dir: PathBuf,
    admin: Client,
    claims: Claims,
    has_helm_controller: bool,
    task: Reporter,
    shutdown: CancellationToken,
) -> Result<()> {
    let directory = data_dir.join("manifests");
    let record = data_dir.join(RECORD);
    // A directory that disappeared may mean a missing disk, so do not prune everything.
    if !record.exists() || directory.exists() {
        // Manifests may hold secrets.
        kubelet::files::make_private(&directory)
            .with_context(|| format!("create {}", directory.display()))?;
    }

    let may_enable_charts = may_enable_charts(&read_record(&record)?);
    let mut delays = RETRY.delays();
    while !shutdown.is_cancelled() {
        let watcher = watch(&directory)?;
        let mut failures = Vec::new();
        let wanted = read(&directory);
        let errors = read_errors(&wanted);
        let complete = match wanted {
            Ok(wanted) => {
                for warning in &wanted.warnings {
                    tracing::warn!("in the manifest {warning}");
                }
                for error in &errors {
                    tracing::warn!(
                        "failed to read the manifest {error}. It is not applied, and objects removed from manifests \
                         are not deleted until it is fixed"
                    );
                    failures.push(error.clone());
                }

                let prepare = prepare_charts(&admin, &wanted, has_helm_controller, may_enable_charts);
                if shutdown.run_until_cancelled(prepare).await.is_none() {
                    break;
                }
                apply_all(&admin, &claims, &directory, &record, wanted, &mut failures).await?
            }
            Err(error) => {
                tracing::warn!(
                    directory = %directory.display(), "failed to read the manifests directory: {error:#}; the objects of its manifests are left unchanged"
                );
                let recorded = read_record(&record)?;
                failures.extend((!recorded.is_empty()).then(|| format!("{error:#}")));
                claim(&claims, &recorded, &[]).await
            }
        };
        if !complete && failures.is_empty() {
            failures
                .push("the datastore's record of the servers' manifests cannot be read or written".into());
        }
        task.report(failures);

        let pause = (!complete).then(|| delays.next_delay());
        let again = async {
            match pause {
                Some(pause) => tokio::time::sleep(pause).await,
                None if errors.is_empty() => std::future::pending().await,
                None => until_errors_change(&directory, &errors).await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = again => {}
            () = watcher.changed() => {
                delays.reset();
                tokio::time::sleep(SETTLE).await;
            }
        }
    }
    Ok(())
}

fn read_errors(wanted: &Result<Wanted>) -> Vec<String> {
    match wanted {
        Ok(wanted) => wanted.unreadable.clone(),
        Err(error) => vec![format!("{error:#}")],
    }
}

/// Polls, because the watch does not report that a disk is mounted or that a link's target is repaired.
async fn until_errors_change(directory: &Path, errors: &[String]) {
    let mut delays = RETRY.delays();
    loop {
        tokio::time::sleep(delays.next_delay()).await;
        if read_errors(&read(directory)) != errors {
            return;
        }
    }
}

/// Charts that an earlier start has seen were enabled then, or else were installed in another way, and their files
/// may be out of date.
fn may_enable_charts(recorded: &[Applied]) -> bool {
    !recorded.iter().any(Applied::is_for_helm)
}

/// Adds the kinds of Helm charts to the cluster when a manifest needs them.
async fn prepare_charts(admin: &Client, wanted: &Wanted, has_helm_controller: bool, may_enable: bool) {
    let mut objects = wanted.objects.iter().map(|(object, _)| object);
    let Some(chart) = objects.find(|object| object.is_for_helm()) else {
        return;
    };

    let file = chart.file.display();
    if !has_helm_controller {
        tracing::warn!(%file, "the HelmChart in this manifest is not installed, because helm-controller is disabled");
    } else if may_enable && let Err(error) = helm_controller::enable(admin).await {
        tracing::warn!(%file, "failed to install the HelmChart CRDs, which this manifest needs: {error:#}");
    }
}

fn watch(directory: &Path) -> Result<Watcher> {
    let watcher = Watcher::new().context("watch the manifests")?;
    let flags = AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_MOVE
        | AddWatchFlags::IN_DELETE;
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        // If the directory was deleted meanwhile, the watch on its parent reports that.
        if watcher.add(&directory, flags).is_ok() {
            let entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
            directories.extend(entries.map(|entry| entry.path()).filter(|path| path.is_dir()));
        }
    }
    Ok(watcher)
}

/// The manifests in a directory and below it. Adds an error to `unreadable` for each entry that may hide more.
fn list_files(directory: &Path, unreadable: &mut Vec<String>) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.')) {
            continue;
        }

        let extension = path.extension().map(|e| e.to_string_lossy().to_lowercase()).unwrap_or_default();
        let found = match path.metadata() {
            Ok(metadata) if metadata.is_dir() => list_files(&path, unreadable),
            _ if matches!(extension.as_str(), "yaml" | "yml" | "json") => Ok(vec![path.clone()]),
            Ok(_) => continue,
            Err(error) => Err(error),
        };
        match found {
            Ok(found) => files.extend(found),
            Err(error) => unreadable.push(describe_error(&path, &error.into())),
        }
    }
    Ok(files)
}

fn describe_error(path: &Path, error: &anyhow::Error) -> String {
    match path.read_link() {
        Ok(target) => format!("{} (a link to {}): {error:#}", path.display(), target.display()),
        Err(_) => format!("{}: {error:#}", path.display()),
    }
}

fn read(directory: &Path) -> Result<Wanted> {
    let mut wanted = Wanted::default();
    let mut files = list_files(directory, &mut wanted.unreadable)
        .with_context(|| format!("read {}", directory.display()))?;
    files.sort();

    for file in files {
        let skip = PathBuf::from(format!("{}.skip", file.display())).exists();
        let manifest = read_manifest(&file);
        if skip || manifest.as_ref().is_ok_and(|manifest| manifest.is_empty) {
            wanted.unread.insert(file.clone());
        }

        match manifest {
            Ok(manifest) if skip => wanted.skipped.extend(objects(&file, manifest).map(|(object, _)| object)),
            Ok(manifest) => {
                let warnings =
                    manifest.warnings.iter().map(|warning| format!("{}: {warning}", file.display()));
                wanted.warnings.extend(warnings);
                wanted.objects.extend(objects(&file, manifest));
            }
            Err(_) if skip => {}
            Err(error) => wanted.unreadable.push(describe_error(&file, &error)),
        }
    }

    // Other objects depend on the first two. A chart must not be installed before its values exist.
    let rank = |object: &Applied| match object.kind.as_str() {
        "Namespace" => 0,
        "CustomResourceDefinition" => 1,
        "HelmChart" => 3,
        _ => 2,
    };
    wanted.objects.order_by_key(|(object, _)| rank(object));
    Ok(wanted)
}

/// The objects that a file in the directory would define.
pub fn read_file(file: &Path) -> Result<Vec<Value>> {
    Ok(read_manifest(file)?.objects.into_iter().map(|(_, object)| object).collect())
}

fn read_manifest(file: &Path) -> Result<Manifest> {
    Ok(manifest::read(&std::fs::read(file)?)?)
}

fn objects(file: &Path, manifest: Manifest) -> impl Iterator<Item = (Applied, Value)> {
    manifest.objects.into_iter().map(move |(line, object)| (Applied::of(file, line, &object), object))
}

/// Previously applied objects that are no longer in any file.
fn stale(recorded: &[Applied], wanted: &Wanted) -> Vec<Applied> {
    let is_held = |old: &Applied| {
        let mut named = wanted.objects.iter().map(|(new, _)| new).chain(&wanted.skipped);
        !wanted.unreadable.is_empty() || named.any(|new| new.is(old)) || wanted.unread.contains(&old.file)
    };
    recorded.iter().filter(|old| !is_held(old)).cloned().collect()
}

/// Tells the other servers which of the `recorded` objects this one still has. Returns false if that failed.
async fn claim(claims: &Claims, recorded: &[Applied], stale: &[Applied]) -> bool {
    let held: BTreeSet<String> =
        recorded.iter().filter(|object| !stale.contains(object)).flat_map(Applied::claims).collect();
    let outcome = claims.set(Subject::Objects, &held).await;
    outcome.inspect_err(|error| tracing::warn!(%error, "failed to save the list of objects in this server's manifests directory to the datastore; trying again")).is_ok()
}

/// Another server whose manifests have the object.
async fn other_holder(claims: &Claims, object: &Applied) -> Result<Option<String>> {
    for (server, claimed) in claims.of_others(Subject::Objects).await? {
        let claimed = claimed.with_context(|| {
            format!("server {server} may have it: it is starting, or runs an earlier release")
        })?;
        if object.claims().any(|claim| claimed.contains(&claim)) {
            return Ok(Some(server));
        }
    }
    Ok(None)
}

/// Returns false if something failed and should be retried.
async fn apply_all(
    admin: &Client,
    claims: &Claims,
    directory: &Path,
    record: &Path,
    wanted: Wanted,
    failures: &mut Vec<String>,
) -> Result<bool> {
    let recorded = read_record(record)?;
    if recorded.is_empty() && wanted.objects.is_empty() {
        return Ok(claim(claims, &[], &[]).await);
    }
    let mut now: Vec<Applied> = recorded.clone();
    now.extend(
        wanted
            .objects
            .iter()
            .map(|(new, _)| new)
            .filter(|new| !recorded.iter().any(|old| old.is(new)))
            .cloned(),
    );
    for entry in now.iter_mut().filter(|entry| entry.uid.is_some() && entry.edition.is_none()) {
        entry.edition = Some(wanted.edition_of(entry));
    }

    // Record objects before creating them, so that none is ever untracked.
    write_record(record, &now)?;
    let mut complete = claim(claims, &now, &[]).await;
    let mut kinds = HashMap::new();
    complete &= apply_wanted(admin, claims, &mut kinds, &wanted, &mut now, failures).await;

    // Files may have come back while the others were applied. An object's replacement may be what failed.
    let stale = match read(directory) {
        Ok(latest) if complete => stale(&stale(&now, &wanted), &latest),
        _ => Vec::new(),
    };
    // Before looking at the others: of servers that drop an object at the same time, the last then sees no claim.
    if !claim(claims, &now, &stale).await {
        write_record(record, &now)?;
        return Ok(false);
    }
    for object in stale {
        // One object can be written in two ways, as with a namespace that its kind ignores.
        let is_wanted = now.iter().any(|other| other.uid == object.uid && !other.is(&object));
        let pruned = if is_wanted { Ok(()) } else { prune(admin, claims, &mut kinds, &object).await };
        let released = async {
            pruned?;
            if matches!(other_holder(claims, &object).await, Ok(None)) {
                Editions::forget(claims, &object.key()).await?;
            }
            anyhow::Ok(())
        };
        match released.await {
            Ok(()) => now.retain(|entry| !entry.is(&object)),
            Err(error) => {
                complete = false;
                failures.push(format!("{} {} was not deleted", object.kind, object.name));
                tracing::warn!(
                    "failed to delete {} {}, which is no longer in any manifest: {error:#}",
                    object.kind,
                    object.name
                );
            }
        }
    }
    write_record(record, &now)?;
    Ok(complete)
}

/// Applies the objects and notes that in `record`. Returns false if something failed.
async fn apply_wanted(
    admin: &Client,
    claims: &Claims,
    kinds: &mut Kinds,
    wanted: &Wanted,
    record: &mut [Applied],
    failures: &mut Vec<String>,
) -> bool {
    let editions = match Editions::read(claims).await {
        Ok(others) => others,
        Err(error) => {
            tracing::warn!(%error, "failed to read which manifests the other servers have applied; trying again");
            return false;
        }
    };

    let mut complete = true;
    for (object, value) in &wanted.objects {
        let Applied { kind, name, line, .. } = object;
        let file = object.file.display();
        let applied = record.iter().find(|entry| entry.is(object)).and_then(|entry| entry.edition.as_ref());
        let edition = match editions.decide(&object.key(), applied, wanted.edition_of(object)) {
            Decision::Apply(edition) => edition,
            Decision::YieldTo(server) => {
                tracing::info!(
                    "not applying {kind} {name} from {file}: the copy on server {server} changed later"
                );
                // So that the next change of this copy counts as an edit.
                for entry in record.iter_mut().filter(|entry| entry.is(object)) {
                    entry.edition.get_or_insert_with(|| wanted.edition_of(object));
                }
                continue;
            }
        };

        match apply(admin, kinds, object, value).await {
            Ok(uid) => {
                for entry in record.iter_mut().filter(|entry| entry.is(object)) {
                    *entry = Applied { uid: uid.clone(), edition: Some(edition.clone()), ..object.clone() };
                }
                if let Err(error) = editions.record(claims, &object.key(), &edition, kind == "Secret").await {
                    complete = false;
                    tracing::warn!(%error, "failed to record that {kind} {name} was applied; trying again");
                }
            }
            Err(error) => {
                complete = false;
                let reason = for_the_status(&error);
                failures.push(format!("{file}: line {line}: {kind} {name} was not applied: {reason}"));
                tracing::warn!("failed to apply {kind} {name} from the manifest {file}: {error:#}");
            }
        }
    }
    complete
}

fn read_record(path: &Path) -> Result<Vec<Applied>> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("read {}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

fn write_record(path: &Path, record: &[Applied]) -> Result<()> {
    pki::write_private(path, &serde_json::to_string_pretty(record)?)
}

type Kinds = HashMap<(String, String), (ApiResource, bool)>;

/// The API of a kind, which the server may only just have started serving.
async fn api(admin: &Client, kinds: &mut Kinds, object: &Applied) -> Result<Api<DynamicObject>> {
    let key = (object.api_version.clone(), object.kind.clone());
    if !kinds.contains_key(&key) {
        let (group, version) = object.api_version.rsplit_once('/').unwrap_or(("", &object.api_version));
        let kind = GroupVersionKind::gvk(group, version, &object.kind);
        let (resource, capabilities) = pinned_kind(&admin.kube(), &kind).await?;
        kinds.insert(key.clone(), (resource, capabilities.scope == Scope::Namespaced));
    }
    let (resource, namespaced) = &kinds[&key];
    Ok(match (namespaced, object.namespace.as_str()) {
        (false, _) => Api::all_with(admin.kube(), resource),
        (true, "") => Api::namespaced_with(admin.kube(), "default", resource),
        (true, namespace) => Api::namespaced_with(admin.kube(), namespace, resource),
    })
}

async fn apply(admin: &Client, kinds: &mut Kinds, object: &Applied, value: &Value) -> Result<Option<String>> {
    let api = match api(admin, kinds, object).await {
        Err(error)
            if object.is_for_helm() && error.downcast_ref::<kube::Error>().is_some_and(is_missing_kind) =>
        {
            bail!(
                "Helm charts are not enabled. Check that the file is up to date, then run: isopod enable-helm-charts"
            )
        }
        api => api?,
    };

    let patch = Patch::Apply(without_instance(value));
    let applied = api.patch(&object.name, &PatchParams::apply(MANAGER).force(), &patch).await;
    let applied = applied.map_err(|error| for_the_log(&object.kind, error))?;

    if let Some(patch) = without_k3s_manager(&applied) {
        let patched = api.patch(&object.name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(|error| for_the_log(&object.kind, error)).context("take its fields over from k3s")?;
    }
    Ok(applied.metadata.uid)
}

/// The object without [`INSTANCE_FIELDS`], which the API server would take for preconditions or refuse.
fn without_instance(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|field, _| !INSTANCE_FIELDS.contains(&field.as_str()));
    }
    object
}

/// A patch for an object that k3s applied. While k3s owns a field too, removing it from the file has no effect.
fn without_k3s_manager(object: &DynamicObject) -> Option<Value> {
    let entries = object.metadata.managed_fields.iter().flatten();
    let (of_k3s, others): (Vec<_>, Vec<_>) = entries.partition(|entry| {
        let name = entry.manager.as_deref().unwrap_or_default();
        // Early versions of k3s wrote everything under the program's name.
        name.starts_with(K3S_MANAGER) || (name == "k3s" && entry.subresource.is_none())
    });
    let version = &object.metadata.resource_version;
    (!of_k3s.is_empty()).then(|| json!({"metadata": {"resourceVersion": version, "managedFields": others}}))
}

/// The API server quotes the values that it rejects, and a Secret's values must stay out of the log and the status.
fn for_the_log(kind: &str, error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) if kind == "Secret" && status.code != 404 => anyhow::anyhow!(
            "the API server answered with status {}. Its message may quote the Secret; to see the message, \
             pass the file to kubectl apply --server-side --dry-run=server",
            status.code
        ),
        kube::Error::Api(status) if status.code != 404 => {
            let causes = status.details.iter().flat_map(|details| &details.causes);
            let fields = causes.map(|cause| cause.field.clone()).filter(|field| !field.is_empty()).collect();
            anyhow::Error::msg(Refusal { code: status.code, fields, message: status.message.clone() })
        }
        kube::Error::Api(status) => anyhow::anyhow!("{}", status.message),
        error => error.into(),
    }
}

/// An answer of the API server whose message may quote a value.
#[derive(Debug)]
struct Refusal {
    code: u16,
    fields: Vec<String>,
    message: String,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

/// Any kind of object may hold a password, and the status has more readers than the log.
fn for_the_status(error: &anyhow::Error) -> String {
    let Some(Refusal { code, fields, .. }) = error.downcast_ref::<Refusal>() else {
        return format!("{error:#}");
    };

    let place = if fields.is_empty() { String::new() } else { format!(" for {}", fields.join(", ")) };
    format!("the API server answered with status {code}{place}; the server's log has its message")
}

fn may_prune(kind: &str, annotation: Option<&str>) -> bool {
    annotation.map_or(!HOLD_DATA.contains(&kind), |value| value == "true")
}

async fn prune(admin: &Client, claims: &Claims, kinds: &mut Kinds, object: &Applied) -> Result<()> {
    // Never applied, so an object of that name is not ours.
    let Some(uid) = &object.uid else { return Ok(()) };
    let api = match api(admin, kinds, object).await {
        Ok(api) => api,
        // The kind was removed, and its objects with it.
        Err(error) if error.downcast_ref::<kube::Error>().is_some_and(is_missing_kind) => return Ok(()),
        Err(error) => return Err(error),
    };
    // Gone, or replaced by another of that name.
    let live = api.get_opt(&object.name).await?.filter(|live| live.metadata.uid.as_ref() == Some(uid));
    let Some(metadata) = live.map(|live| live.metadata) else { return Ok(()) };
    let (kind, name, namespace, file) =
        (&object.kind, &object.name, &metadata.namespace, object.file.display());
    let annotation = metadata.annotations.as_ref().and_then(|all| all.get(PRUNE_ANNOTATION));
    if !may_prune(kind, annotation.map(String::as_str)) {
        tracing::warn!(
            namespace,
            "kept {kind} {name}, which is no longer in {file}; delete it with kubectl if you no longer need it"
        );
        return Ok(());
    }
    if let Some(server) = other_holder(claims, object).await? {
        tracing::info!(
            namespace,
            "kept {kind} {name}, which is no longer in {file}: server {server} has it, too"
        );
        return Ok(());
    }
    let params = DeleteParams {
        preconditions: Some(Preconditions { uid: Some(uid.clone()), resource_version: None }),
        propagation_policy: Some(PropagationPolicy::Background),
        ..DeleteParams::default()
    };
    match api.delete(name, &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
        Err(error) => return Err(error.into()),
        Ok(_) => tracing::info!(namespace, "deleted {kind} {name}, which is no longer in {file}"),
    }
    Ok(())
}

fn is_missing_kind(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Discovery(_))
        || matches!(error, kube::Error::Api(status) if status.code == 404)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;
    use two_servers::TwoServers;

    use super::*;

    fn in_file(file: impl AsRef<Path>, text: &str) -> Vec<(Applied, Value)> {
        objects(file.as_ref(), manifest::read(text.as_bytes()).unwrap()).collect()
    }

    const TWO: &str = "# both\n---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n---\r\n---\napiVersion: v1\nkind: List\n\
                       items:\n- apiVersion: apps/v1\n  kind: Deployment\n  metadata: {name: b, namespace: other}\n";

    #[test]
    fn the_value_of_a_rejected_secret_stays_out_of_the_log() {
        let logged = |kind, code: u16, message: &str| {
            let status = apimachinery::object::typed(&json!({"code": code, "message": message})).unwrap();
            format!("{:#}", for_the_log(kind, kube::Error::Api(status)))
        };

        for code in [400, 403, 422, 500] {
            assert!(!logged("Secret", code, "expected string, got 987654321").contains("987654321"));
            assert!(logged("ConfigMap", code, "expected string, got 987654321").contains("987654321"));
        }
        assert!(logged("Secret", 404, "namespace shop not found").contains("shop"));
    }

    #[test]
    fn a_rejected_value_of_any_kind_stays_out_of_the_status() {
        let status = apimachinery::object::typed(&json!({"code": 422, "message": "got 987654321"})).unwrap();
        let shown = for_the_status(&for_the_log("Deployment", kube::Error::Api(status)));
        assert!(shown.contains("422") && !shown.contains("987654321"), "{shown}");
    }

    #[tokio::test]
    async fn a_saved_object_is_applied_whether_or_not_it_exists() {
        let servers = TwoServers::start().await;
        let admin = &servers.admin;
        let saved = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "1"}, "metadata": {
            "name": "saved", "namespace": "default", "uid": "of-another-cluster", "resourceVersion": "1",
            "creationTimestamp": "2020-01-01T00:00:00Z", "managedFields": [{"manager": "kubectl", "operation": "Update"}]}});
        let object = Applied::of(Path::new("saved.yaml"), 1, &saved);

        let created = apply(admin, &mut Kinds::new(), &object, &saved).await.unwrap();
        let updated = apply(admin, &mut Kinds::new(), &object, &saved).await.unwrap();

        assert_eq!(created, updated);
        assert_ne!(created.as_deref(), Some("of-another-cluster"));
    }

    #[test]
    fn a_file_has_any_number_of_objects() {
        let names: Vec<String> =
            in_file("f", TWO).iter().map(|(o, _)| format!("{}/{}/{}", o.kind, o.namespace, o.name)).collect();
        assert_eq!(names, ["ConfigMap//a", "Deployment/other/b"]);
        assert!(in_file("f", "\u{feff}# nothing\n").is_empty());
    }

    #[test]
    fn only_objects_that_no_file_holds_any_more_are_stale() {
        let recorded: Vec<Applied> = in_file("old", TWO).into_iter().map(|(object, _)| object).collect();
        let stale = |wanted: &Wanted| -> Vec<String> {
            stale(&recorded, wanted).into_iter().map(|o| o.name).collect()
        };
        assert_eq!(stale(&Wanted::default()), ["a", "b"]);
        let unread = Wanted { unread: BTreeSet::from([PathBuf::from("old")]), ..Wanted::default() };
        assert_eq!(stale(&unread), [""; 0]);
        // Moved to another file, and written with its namespace.
        let moved =
            in_file("new", "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, namespace: default}\n");
        assert_eq!(stale(&Wanted { objects: moved, ..Wanted::default() }), ["b"]);
    }

    #[test]
    fn directories_are_read_recursively() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        std::fs::create_dir(path.join("more")).unwrap();
        let config_map =
            |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
        for (file, text) in [
            ("a.yaml", config_map("a")),
            ("more/b.YML", config_map("b")),
            ("c.yaml", "kind: [\n".to_owned()),
            ("d.yaml", config_map("d")),
            ("d.yaml.skip", String::new()),
            (".e.yaml", config_map("e")),
            ("f.yaml~", config_map("f")),
            ("z.json", r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "z"}}"#.to_owned()),
        ] {
            std::fs::write(path.join(file), text).unwrap();
        }
        let wanted = read(path).unwrap();
        let names: Vec<&str> = wanted.objects.iter().map(|(object, _)| object.name.as_str()).collect();
        assert_eq!(names, ["z", "a", "b"]);
        assert_eq!(wanted.unread, BTreeSet::from([path.join("d.yaml")]));
        assert!(wanted.unreadable[0].contains("c.yaml: line 1: "), "{:?}", wanted.unreadable);
        assert!(read(&path.join("none")).is_err());
    }

    #[test]
    fn a_file_that_is_emptied_or_renamed_and_broken_prunes_nothing() {
        for (files, pruned) in [
            (&[][..], 2),
            (&[("old.yaml", "# on purpose\n")], 2),
            (&[("old.yaml", "")], 0),
            (&[("new.yaml", TWO)], 0),
            (&[("new.yaml", "kind: [\n")], 0),
            (&[("new.yaml", TWO), ("new.yaml.skip", "")], 0),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let old = in_file(directory.path().join("old.yaml"), TWO);
            let recorded: Vec<Applied> = old.into_iter().map(|(object, _)| object).collect();
            for (name, text) in files {
                std::fs::write(directory.path().join(name), text).unwrap();
            }
            assert_eq!(stale(&recorded, &read(directory.path()).unwrap()).len(), pruned, "{files:?}");
        }
    }

    #[test]
    fn a_dangling_link_is_reported_and_prunes_nothing() {
        for name in ["file.yaml", "directory"] {
            let directory = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink("gone", directory.path().join(name)).unwrap();

            let wanted = read(directory.path()).unwrap();
            assert!(wanted.unreadable[0].contains("(a link to gone)"), "{name}");
            assert!(stale(&[Applied::default()], &wanted).is_empty(), "{name}");
        }
    }

    #[test]
    fn a_chart_that_an_earlier_release_only_logged_does_not_enable_charts() {
        for (api_version, want) in [("helm.cattle.io/v1", false), ("apps/v1", true)] {
            let recorded = Applied { api_version: api_version.into(), ..Applied::default() };
            assert_eq!(may_enable_charts(&[recorded]), want, "{api_version}");
        }
    }

    #[test]
    fn objects_that_hold_data_are_pruned_only_if_they_opt_in() {
        for kind in [
            "PersistentVolumeClaim",
            "PersistentVolume",
            "Namespace",
            "CustomResourceDefinition",
            "HelmChart",
        ] {
            assert!(!may_prune(kind, None) && may_prune(kind, Some("true")), "{kind}");
        }
        assert!(may_prune("ConfigMap", None) && !may_prune("ConfigMap", Some("false")));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_object_is_pruned_only_when_no_server_has_it() {
        let servers = TwoServers::start().await;
        // Gives a server's file this content. Returns whether that was carried out, and whether the object exists.
        let sync = async |server: usize, text: &str| {
            let [directory, record] = ["manifests", RECORD].map(|name| servers.data_dir(server).join(name));
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(directory.join("a.yaml"), text).unwrap();
            let (admin, claims) = (&servers.admin, &servers.claims[server]);
            let complete =
                apply_all(admin, claims, &directory, &record, read(&directory).unwrap(), &mut Vec::new())
                    .await;
            let maps = admin.namespaced::<ConfigMap>("default");
            (complete.unwrap(), maps.get_opt("a").await.unwrap().is_some())
        };
        let (with, without) = ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n", "# gone\n");
        assert_eq!(sync(0, with).await, (true, true));
        assert_eq!(sync(0, without).await, (false, true), "the other has not said what it has");
        assert_eq!(sync(1, with).await, (true, true));
        assert_eq!(sync(0, without).await, (true, true));
        assert_eq!(sync(1, without).await, (true, false));
    }

    /// Has a server apply a ConfigMap with this `data`, and returns the values that the cluster then has.
    async fn sync_data(servers: &TwoServers, server: usize, data: &str) -> String {
        let [directory, record] = ["manifests", RECORD].map(|name| servers.data_dir(server).join(name));
        let text = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {{{data}}}\n");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("a.yaml"), text).unwrap();

        let wanted = read(&directory).unwrap();
        assert!(
            apply_all(&servers.admin, &servers.claims[server], &directory, &record, wanted, &mut Vec::new())
                .await
                .unwrap()
        );
        let map = servers.admin.namespaced::<ConfigMap>("default").get("a").await.unwrap();
        map.data.unwrap().into_values().collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unchanged_copy_does_not_undo_an_edit_on_another_server() {
        let servers = TwoServers::start().await;
        for (server, data, want) in [
            (0, "v: old", "old"),
            (1, "v: old", "old"),
            (0, "v: new", "new"),
            (1, "v: old", "new"),
            (1, "v: newer", "newer"),
            (0, "v: new", "newer"),
            (0, "v: old", "old"),
            (1, "v: old", "old"),
        ] {
            assert_eq!(sync_data(&servers, server, data).await, want, "{server} {data}");
        }

        let maps = servers.admin.namespaced::<ConfigMap>("default");
        maps.delete("a", &DeleteParams::default()).await.unwrap();
        assert_eq!(sync_data(&servers, 0, "v: old").await, "old", "an equal copy is still applied");

        let without_editions = r#"[{"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": "1"}]"#;
        std::fs::write(servers.data_dir(0).join(RECORD), without_editions).unwrap();
        assert_eq!(sync_data(&servers, 0, "v: ancient").await, "old");

        servers.claims[0].keyring.leave_out("b").await.unwrap();
        assert_eq!(sync_data(&servers, 0, "v: ancient").await, "old", "an edit outlasts its server");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_line_that_k3s_applied_can_be_removed() {
        let servers = TwoServers::start().await;
        let map =
            apimachinery::object::typed(&json!({"metadata": {"name": "a"}, "data": {"a": "A", "b": "B"}}))
                .unwrap();
        let as_k3s = kube::api::PostParams { field_manager: Some("deploy@one".into()), dry_run: false };
        servers.admin.namespaced::<ConfigMap>("default").create(&as_k3s, &map).await.unwrap();

        assert_eq!(sync_data(&servers, 0, "a: A, b: B").await, "AB");
        assert_eq!(sync_data(&servers, 0, "a: A").await, "A");
    }
}
