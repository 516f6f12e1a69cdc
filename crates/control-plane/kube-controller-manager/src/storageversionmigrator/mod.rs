//! storage-version-migrator-controller: has the API server store all objects of a resource again, in its current storage
//! version and with its current encryption key.
//!
//! An attempt visits every object, and relies on nothing that an earlier attempt did. That is cheap, because the API server does
//! not write an object that is up to date.

mod conditions;
mod definition;

use std::time::Duration;

use backoff::Backoff;
use client::{ApiError, JsonApi, Resource, Selection};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::definition::Definition;
use crate::Context;
use crate::support::workers::run_workers;
use crate::support::{discovery, dynamic};

const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
/// A migration may be created together with its CRD.
const DISCOVERY_GRACE: SignedDuration = SignedDuration::from_mins(1);
const DISCOVERY_RETRY: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// Begins the queue's keys for CRDs. The other keys are the names of migrations.
const DEFINITION_PREFIX: &str = "crd/";
const CONFLICT_RETRIES: usize = 5;
const PATCH_RETRIES: usize = 3;
const PATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("the API server does not serve the resource")]
    NotServed,
    #[error("the discovery of the resource's group failed")]
    Discovery,
    #[error("the resource cannot be listed and patched")]
    NotWritable,
    #[error("the CustomResourceDefinition changed during the migration")]
    DefinitionChanged,
    #[error("cannot rewrite {key}: {error}")]
    Object { key: String, error: ApiError },
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl Error {
    /// Whether another attempt would end the same way.
    fn is_final(&self) -> bool {
        match self {
            Error::NotServed | Error::NotWritable => true,
            Error::Object { error, .. } => matches!(error.code(), Some(400 | 403 | 405 | 413 | 415 | 422)),
            Error::Discovery | Error::DefinitionChanged | Error::Api(_) => false,
        }
    }
}

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(resource) = ctx.client.stable_or::<StorageVersionMigration>("v1beta1").await else {
        return Ok(());
    };

    follow(ctx, resource).await;
    Ok(())
}

async fn follow(ctx: Context, resource: Resource) {
    let migrations = ctx.client.raw_informer(resource, Selection::all());
    let queue = ctx.queue::<String>("storage_version_migrator");
    let created = queue.clone();
    ctx.subscribe(&migrations, move |delta| {
        // The spec is immutable, and the controller's own reports must not cut its back-off short.
        if delta.old().is_none_or(|old| old.uid() != delta.object().uid()) {
            created.add(delta.key());
        }
    });
    migrations.synced().await;

    let marked = queue.clone();
    ctx.subscribe(&ctx.client.raw_informer(definition::definitions(), Selection::all()), move |delta| {
        if definition::may_be_marked(delta.object()) {
            marked.add(format!("{DEFINITION_PREFIX}{}", delta.key()));
        }
    });

    // With one worker, no two migrations write the status of a CRD at once, and a mark that it finds is stale.
    run_workers(queue, 1, ctx.scope(), move |name: String| {
        let (ctx, migrations) = (ctx.clone(), migrations.clone());
        async move {
            if let Some(name) = name.strip_prefix(DEFINITION_PREFIX) {
                Definition::remove_stale_mark(&ctx, name).await?;
                return Ok(None);
            }

            let Some(object) = migrations.get("", &name) else { return Ok(None) };
            let path = migrations.resource().object_path(None, &name)?;
            Migration::new(ctx, path, object.to_value()?).sync().await
        }
    })
    .await;
}

struct Migration {
    ctx: Context,
    api: JsonApi,
    path: String,
    object: Value,
    /// As it was last read or written.
    stored_status: Value,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Migration {
    fn new(ctx: Context, path: String, object: Value) -> Migration {
        Migration {
            api: JsonApi::new(ctx.client.kube()),
            stored_status: object["status"].clone(),
            ctx,
            path,
            object,
        }
    }

    async fn sync(mut self) -> anyhow::Result<Option<Duration>> {
        if conditions::holds(&self.object, "Succeeded") || conditions::holds(&self.object, "Failed") {
            return Ok(None);
        }

        match self.attempt().await {
            Ok(count) => {
                self.finish("Succeeded", &format!("Migrated {count} objects")).await?;
                tracing::info!(objects = count, "finished the storage version migration");
            }
            Err(Error::NotServed) if self.is_new() => return Ok(Some(DISCOVERY_RETRY)),
            Err(error) if error.is_final() => {
                self.finish("Failed", &error.to_string()).await?;
                tracing::warn!(%error, "the storage version migration failed");
            }
            Err(error) => {
                self.report(&format!("Will start again: {error}")).await?;
                return Err(error.into());
            }
        }
        Ok(None)
    }

    fn is_new(&self) -> bool {
        let created = text(&self.object["metadata"]["creationTimestamp"]).parse::<Timestamp>();
        created.is_ok_and(|created| self.ctx.clock.now().duration_since(created) < DISCOVERY_GRACE)
    }

    /// Returns the number of objects.
    async fn attempt(&mut self) -> Result<usize, Error> {
        let resource = self.find_resource().await?;
        if text(&self.object["status"]["resourceVersion"]).is_empty() {
            let list =
                self.api.accepting(METADATA_LIST).get(&format!("{}?limit=1", resource.path(None))).await?;
            self.object["status"]["resourceVersion"] = list["metadata"]["resourceVersion"].clone();
        }
        self.report("Listing the objects").await?;

        let definition = Definition::begin(&self.ctx, &resource).await?;
        let outcome = self.rewrite_all(&resource).await;
        if let Some(definition) = definition {
            definition.end(outcome.is_ok()).await?;
        }
        outcome
    }

    async fn find_resource(&self) -> Result<Resource, Error> {
        let wanted = &self.object["spec"]["resource"];
        let group = text(&wanted["group"]);
        let served = discovery::discover(self.api.kube()).await.map_err(|_| Error::Discovery)?;

        let mut in_group = served.resources.iter().filter(|found| found.resource.group == group);
        match in_group.find(|found| found.resource.plural == text(&wanted["resource"])) {
            Some(found) if found.can("list") && found.can("patch") => Ok(found.resource.clone()),
            Some(_) => Err(Error::NotWritable),
            None if served.failed_for(group) => Err(Error::Discovery),
            None => Err(Error::NotServed),
        }
    }

    async fn rewrite_all(&mut self, resource: &Resource) -> Result<usize, Error> {
        // All names come first, because the list would expire during a long migration.
        let mut names = Vec::new();
        let lister = self.api.accepting(METADATA_LIST);
        let mut pages = lister.pages(&resource.path(None));
        while let Some(page) = pages.next().await? {
            for object in page {
                names.push(["namespace", "name"].map(|field| text(&object["metadata"][field]).to_owned()));
            }
        }

        let mut next_report = Instant::now();
        for (done, [namespace, name]) in names.iter().enumerate() {
            if Instant::now() >= next_report {
                // This fails once the migration is deleted, which stops it.
                self.report(&format!("Migrated {done} of {} objects", names.len())).await?;
                next_report = Instant::now() + REPORT_EVERY;
            }
            self.rewrite(resource, namespace, name).await?;
        }
        Ok(names.len())
    }

    /// An empty patch neither undoes another client's write nor brings a deleted object back.
    async fn rewrite(&self, resource: &Resource, namespace: &str, name: &str) -> Result<(), Error> {
        let mut delays = PATCH_BACKOFF.delays();
        let mut retries = 0;
        loop {
            let Err(error) = dynamic::merge(self.api.kube(), resource, namespace, name, json!({})).await
            else {
                return Ok(());
            };
            let error =
                Error::Object { key: apimachinery::object::object_key(namespace, name), error: error.into() };
            if error.is_final() || retries == PATCH_RETRIES {
                return Err(error);
            }

            retries += 1;
            tokio::time::sleep(delays.next_delay()).await;
        }
    }

    async fn report(&mut self, message: &str) -> Result<(), ApiError> {
        conditions::set(&mut self.object, "Running", true, "MigrationRunning", message, self.ctx.clock.now());
        self.write_status().await
    }

    async fn finish(&mut self, outcome: &str, message: &str) -> Result<(), ApiError> {
        let now = self.ctx.clock.now();
        conditions::set(
            &mut self.object,
            "Running",
            false,
            "MigrationCompleted",
            "The migration has ended",
            now,
        );
        conditions::set(
            &mut self.object,
            outcome,
            true,
            &format!("StorageVersionMigration{outcome}"),
            message,
            now,
        );
        self.write_status().await
    }

    /// An edit of the metadata is no reason to start again. Another writer of the status is, and so is a new migration
    /// of the same name.
    async fn write_status(&mut self) -> Result<(), ApiError> {
        let mut retries = 0;
        loop {
            let conflict = match self.api.put(&format!("{}/status", self.path), &self.object).await {
                Ok(written) => {
                    self.stored_status = written["status"].clone();
                    self.object = written;
                    return Ok(());
                }
                Err(error) if error.code() == Some(409) && retries < CONFLICT_RETRIES => error,
                Err(error) => return Err(error),
            };

            let Some(current) = self.read().await? else { return Err(conflict) };
            if current["metadata"]["uid"] != self.object["metadata"]["uid"]
                || current["status"] != self.stored_status
            {
                return Err(conflict);
            }
            self.object["metadata"] = current["metadata"].clone();
            retries += 1;
        }
    }

    /// Reads the migration live. The controller's role allows `list`, but no `get`.
    async fn read(&self) -> Result<Option<Value>, ApiError> {
        let (collection, name) = self.path.rsplit_once('/').unwrap_or_default();
        let found = self.api.list(&format!("{collection}?fieldSelector=metadata.name%3D{name}")).await?;
        Ok(found.into_iter().next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn a_migration_continues_after_an_edit_but_not_after_its_replacement() {
        for (uid, status, continues) in
            [("a", json!({}), true), ("b", json!({}), false), ("a", json!({"resourceVersion": "9"}), false)]
        {
            let server = FakeApi::with(vec![]).await;
            let object = json!({"metadata": {"uid": "a", "resourceVersion": "1"}, "status": {}});
            let mut migration = Migration::new(server.ctx.clone(), "/all/m".into(), object);
            let reported = tokio::spawn(async move { migration.report("half").await });

            let edited = json!({"metadata": {"uid": uid, "resourceVersion": "2"}, "status": status});
            server.next("PUT /all/m/status").await.fail(409, "Conflict").await;
            server.next("GET /all").await.answer(200, &json!({"items": [edited]})).await;
            if continues {
                let written = server.next("PUT /all/m/status").await.accept().await;
                assert_eq!(written["metadata"], edited["metadata"]);
                assert!(conditions::holds(&written, "Running"));
            }
            assert_eq!(reported.await.unwrap().is_ok(), continues);
        }
    }

    #[tokio::test]
    async fn a_mark_without_a_migration_is_removed_and_the_stored_versions_stay() {
        let crd = json!({"metadata": {"name": "a.b"}, "status": {"storedVersions": ["v1", "v2"],
            "conditions": [{"type": "StorageMigrating", "status": "True"}]}});
        let server = FakeApi::with(vec![("customresourcedefinitions", crd.clone())]).await;
        tokio::spawn(follow(server.ctx.clone(), Resource::of::<StorageVersionMigration>()));

        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/a.b";
        server.next(&format!("GET {path}")).await.answer(200, &crd).await;
        let patch = server.next(&format!("PATCH {path}/status")).await.accept().await;
        assert_eq!(patch["status"]["conditions"][0]["status"], "False");
        assert_eq!(patch["status"]["storedVersions"], json!(["v1", "v2"]));
    }
}
