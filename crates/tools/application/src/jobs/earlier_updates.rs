//! Reads the unfinished updates of Isopod 0.5.0 and 0.6.0, which stored each update in a ConfigMap of its own in
//! `kube-system`.
//!
//! Such an update is read as an open entry of the journal. The command that continues the update stores that entry, and
//! then deletes the ConfigMap.

use std::time::Duration;

use client::{ApiError, JsonApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;
use serde_json::Value;

use super::updates::{UpdateSummary, command};
use super::{Job, Scope};

const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const NAME_PREFIX: &str = "isopod-update-";
const ID_PREFIX: &str = "earlier-update-";
/// How long an update's Lease may go without a renewal before its command counts as ended. Isopod 0.5.0 and 0.6.0 renew
/// the Lease every two seconds.
const SILENCE_MAX: SignedDuration = SignedDuration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a journal entry for each unfinished update of Isopod 0.5.0 or 0.6.0. Empty if the user may not list the
/// ConfigMaps.
pub(super) async fn read(api: &JsonApi) -> Result<Vec<Job>, ApiError> {
    Ok(config_maps(api).await?.iter().filter_map(entry).collect())
}

async fn config_maps(api: &JsonApi) -> Result<Vec<ConfigMap>, ApiError> {
    let listed = match api.listing_metadata().list(CONFIG_MAPS).await {
        Err(error) if matches!(error.code(), Some(403 | 404)) => return Ok(Vec::new()),
        listed => listed?,
    };

    let names = listed.iter().filter_map(|object| object["metadata"]["name"].as_str());
    let mut found = Vec::new();
    for name in names.filter(|name| name.starts_with(NAME_PREFIX)) {
        found.extend(api.find_object::<ConfigMap>(Some("kube-system"), name).await?);
    }
    Ok(found)
}

/// Converts the ConfigMap in which Isopod 0.5.0 or 0.6.0 stored an update into an unfinished journal entry. `None` if
/// the ConfigMap does not even say which application is updated.
fn entry(stored: &ConfigMap) -> Option<Job> {
    let record: Value = serde_json::from_str(stored.data.as_ref()?.get("journal")?).ok()?;
    let UpdateSummary { namespace, application, .. } = UpdateSummary::deserialize(&record).ok()?;
    let began = stored.metadata.creation_timestamp.as_ref().map(|time| time.0);

    Some(Job {
        // The next update of the application reuses the ConfigMap's name, but not its UID.
        id: format!("{ID_PREFIX}{:.8}", stored.metadata.uid.as_deref().unwrap_or_default()),
        command: command(&namespace, &application),
        time: began.unwrap_or_default(),
        began,
        has_changed: true,
        is_open: true,
        source: record["backup"].as_str().map(str::to_owned),
        scopes: [Scope::Application { namespace, name: application }].into(),
        update: Some(record),
        ..Job::default()
    })
}

/// Deletes the ConfigMap in which Isopod 0.5.0 or 0.6.0 stored the update `job`. Does nothing for any other job.
pub async fn delete(api: &JsonApi, job: &Job) -> Result<(), ApiError> {
    if !job.id.starts_with(ID_PREFIX) {
        return Ok(());
    }

    for stored in config_maps(api).await? {
        if entry(&stored).is_some_and(|own| own.id == job.id) {
            api.delete_object(&stored, Value::Null).await?;
        }
    }
    Ok(())
}

/// Whether `job` is an update of Isopod 0.5.0 or 0.6.0, and a command of such a version is running an update in the
/// job's namespace. The Lease still names a killed command, so this function waits for a renewal.
pub async fn is_running(api: &JsonApi, job: &Job) -> Result<bool, ApiError> {
    let Some(update) = UpdateSummary::of(job).filter(|_| job.id.starts_with(ID_PREFIX)) else {
        return Ok(false);
    };

    let name = format!("isopod-update.{}", update.namespace);
    let last_renewal = async || {
        let lease = api.find_object::<Lease>(Some("kube-system"), &name).await?;
        let spec = lease.and_then(|lease| lease.spec).unwrap_or_default();
        let is_held = spec.holder_identity.is_some_and(|holder| !holder.is_empty());
        Ok::<_, ApiError>(spec.renew_time.filter(|_| is_held).map(|time| time.0))
    };

    let Some(first) = last_renewal().await? else { return Ok(false) };
    let deadline = first.min(Timestamp::now()) + SILENCE_MAX;

    while Timestamp::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let later = last_renewal().await?;
        if later != Some(first) {
            return Ok(later.is_some());
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use serde_json::json;

    use super::*;

    /// A cluster with an update of `home/blog` by version 0.6.0. `renewed` gives the time in its Lease at each request.
    fn cluster(holder: &'static str, renewed: impl Fn() -> Timestamp + Send + 'static) -> JsonApi {
        let record = r#"{"format": 1, "namespace": "home", "application": "blog", "backup": "before"}"#;
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let answer = match request.uri().path().rsplit('/').next() {
                Some("configmaps") => json!({"items": [{"metadata": {"name": "isopod-update-1"}}]}),
                Some("isopod-update-1") => {
                    json!({"metadata": {"uid": "0a1b2c3d-4"}, "data": {"journal": record}})
                }
                Some("isopod-update.home") => json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                    "metadata": {}, "spec": {"holderIdentity": holder, "renewTime": renewed()}}),
                _ => json!({"metadata": {}}),
            };
            let body = kube::client::Body::from(answer.to_string().into_bytes());
            std::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
        });
        JsonApi::new(kube::Client::new(service, "default"))
    }

    #[tokio::test]
    async fn an_update_of_0_6_0_is_an_open_entry_of_the_journal() {
        let jobs = crate::jobs::read(&cluster("", Timestamp::now)).await.unwrap();
        let [job] = &jobs[..] else { panic!("not one job") };

        assert!(job.has_changed && !job.is_finished());
        assert_eq!((job.id.as_str(), job.source.as_deref()), ("earlier-update-0a1b2c3d", Some("before")));
        assert_eq!(job.command, ["update", "-n", "home", "blog"]);
        assert_eq!(UpdateSummary::of(job).unwrap().application, "blog");
    }

    #[tokio::test]
    async fn an_update_of_0_6_0_runs_while_its_command_renews_the_lease() {
        let killed = Timestamp::now() - SILENCE_MAX + SignedDuration::from_secs(1);

        for (case, api, expected) in [
            ("killed", cluster("1", move || killed), false),
            ("running", cluster("1", Timestamp::now), true),
            ("released", cluster("", Timestamp::now), false),
        ] {
            let job = &read(&api).await.unwrap()[0];
            assert_eq!(is_running(&api, job).await.unwrap(), expected, "{case}");
        }
    }
}
