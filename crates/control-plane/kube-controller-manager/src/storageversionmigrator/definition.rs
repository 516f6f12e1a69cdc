//! The status of a CRD whose objects are being migrated.

use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::object::Encoded;
use client::{ApiError, JsonApi, Resource};
use serde_json::{Value, json};

use super::{Error, conditions};
use crate::Context;

const MARK: &str = "StorageMigrating";
/// The time for all API servers to learn of a storage version that has just been changed.
const PROPAGATION: Duration = Duration::from_secs(5);

pub(super) struct Definition {
    api: JsonApi,
    clock: Clock,
    path: String,
    at_start: Value,
}

pub(super) fn definitions() -> Resource {
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Answers without decoding, because CRDs are large. Any other mention of the word only costs a request.
pub(super) fn may_be_marked(definition: &Encoded) -> bool {
    memchr::memmem::find(&definition.body, MARK.as_bytes()).is_some()
}

impl Definition {
    async fn find(ctx: &Context, name: &str) -> Result<Option<Definition>, ApiError> {
        let api = JsonApi::new(ctx.client.kube());
        let path = definitions().object_path(None, name)?;
        let found = api.find(&path).await?;
        Ok(found.map(|at_start| Definition { api, clock: ctx.clock.clone(), path, at_start }))
    }

    /// Removes the mark that an interrupted attempt has left. No attempt may be running.
    pub(super) async fn remove_stale_mark(ctx: &Context, name: &str) -> Result<(), ApiError> {
        match Definition::find(ctx, name).await? {
            Some(found) if conditions::holds(&found.at_start, MARK) => {
                found.write_failure(found.at_start.clone()).await
            }
            _ => Ok(()),
        }
    }

    /// Marks the resource's CRD as being migrated. `None` if the resource has none.
    pub(super) async fn begin(ctx: &Context, resource: &Resource) -> Result<Option<Definition>, ApiError> {
        let Some(definition) = Definition::find(ctx, &resource.to_string()).await? else { return Ok(None) };

        let at_start = definition.at_start.clone();
        definition.write(at_start, true, "MigrationRunning", "The objects are being stored again").await?;
        tokio::time::sleep(PROPAGATION).await;
        Ok(Some(definition))
    }

    /// Removes the mark. `storedVersions` keeps users from dropping a version that still has objects, so it shrinks only
    /// if all objects were rewritten under one spec.
    pub(super) async fn end(self, is_complete: bool) -> Result<(), Error> {
        let mut current = self.api.get(&self.path).await?;
        let is_same = ["uid", "generation"]
            .iter()
            .all(|field| current["metadata"][field] == self.at_start["metadata"][field]);
        if !is_complete || !is_same {
            self.write_failure(current).await?;
            return if is_same { Ok(()) } else { Err(Error::DefinitionChanged) };
        }

        let versions = self.at_start["spec"]["versions"].as_array().into_iter().flatten();
        current["status"]["storedVersions"] = versions
            .filter(|version| version["storage"] == true)
            .map(|version| version["name"].clone())
            .collect();
        Ok(self.write(current, false, "MigrationSucceeded", "All objects are in the storage version").await?)
    }

    async fn write_failure(&self, object: Value) -> Result<(), ApiError> {
        self.write(object, false, "MigrationFailed", "Objects may remain in earlier versions").await
    }

    async fn write(
        &self,
        mut object: Value,
        is_migrating: bool,
        reason: &str,
        message: &str,
    ) -> Result<(), ApiError> {
        conditions::set(&mut object, MARK, is_migrating, reason, message, self.clock.now());
        let patch = json!({
            "metadata": {"resourceVersion": object["metadata"]["resourceVersion"]},
            "status": object["status"],
        });
        self.api.merge_patch(&format!("{}/status", self.path), &patch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fake_api::FakeApi;

    #[tokio::test]
    async fn stored_versions_shrink_only_after_a_complete_migration_under_one_spec() {
        let crd = |generation: i64| {
            json!({"metadata": {"generation": generation}, "status": {"storedVersions": ["v1", "v2"]},
                "spec": {"versions": [{"name": "v1"}, {"name": "v2", "storage": true}]}})
        };
        for (is_complete, generation, want) in
            [(true, 1, json!(["v2"])), (false, 1, json!(["v1", "v2"])), (true, 2, json!(["v1", "v2"]))]
        {
            let server = FakeApi::with(vec![]).await;
            let api = JsonApi::new(server.ctx.client.kube());
            let definition =
                Definition { api, clock: Clock::system(), path: "/crd".into(), at_start: crd(1) };
            let ended = tokio::spawn(definition.end(is_complete));

            server.next("GET /crd").await.answer(200, &crd(generation)).await;
            let patch = server.next("PATCH /crd/status").await.accept().await;
            assert_eq!(patch["status"]["storedVersions"], want);
            assert_eq!(ended.await.unwrap().is_ok(), generation == 1);
        }
    }
}
