//! The Lease in `kube-system` that `isopod update` holds while it runs. It tells a running update from an abandoned one.

use std::time::Duration;

use client::{ApiError, JsonApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use tokio::time::{Instant, sleep};

/// The holder renews the Lease every two seconds. After this long without a renewal, it counts as ended.
const SILENCE_MAX: SignedDuration = SignedDuration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The name of the Lease for a namespace's updates.
pub fn name(namespace: &str) -> String {
    format!("isopod-update.{namespace}")
}

/// An identity for this process as the holder, such as `4711-1798761600000000000 blog`. Version 0.6.0 names no
/// application, so its updates always count as abandoned.
pub fn new_holder(application: &str) -> String {
    format!("{}-{} {application}", std::process::id(), Timestamp::now().as_nanosecond())
}

/// Whether a command is updating the application. A killed command stays in the Lease, so this waits for a renewal.
pub(crate) async fn is_running(api: &JsonApi, namespace: &str, application: &str) -> Result<bool, ApiError> {
    let Some(first) = last_renewal(api, namespace, application).await? else { return Ok(false) };
    let left = (SILENCE_MAX - Timestamp::now().duration_since(first.time)).min(SILENCE_MAX);
    if first.is_of_this_process && left.is_positive() {
        return Ok(true);
    }

    let deadline = Instant::now() + left.try_into().unwrap_or_default();
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        match last_renewal(api, namespace, application).await? {
            Some(later) if later.time == first.time => {}
            later => return Ok(later.is_some()),
        }
    }
    Ok(false)
}

struct Renewal {
    time: Timestamp,
    is_of_this_process: bool,
}

/// `None` unless an update of the application holds the Lease, and the user may see that.
async fn last_renewal(
    api: &JsonApi,
    namespace: &str,
    application: &str,
) -> Result<Option<Renewal>, ApiError> {
    let lease = match api.find_object::<Lease>(Some("kube-system"), &name(namespace)).await {
        Err(error) if error.code() == Some(403) => None,
        lease => lease?,
    };
    let spec = lease.and_then(|lease| lease.spec).unwrap_or_default();

    let holder = spec.holder_identity.unwrap_or_default();
    let is_of_application = holder.split_once(' ').is_some_and(|(_, name)| name == application);
    let is_of_this_process = holder.starts_with(&format!("{}-", std::process::id()));
    Ok(spec.renew_time.filter(|_| is_of_application).map(|time| Renewal { time: time.0, is_of_this_process }))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use serde_json::json;

    use super::*;
    use crate::verdict::Unfinished;

    /// A cluster with the journal of an update of `home/blog`. `renewed` gives the time in its Lease at each request.
    fn cluster(holder: String, renewed: impl Fn() -> Timestamp + Send + 'static) -> JsonApi {
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let answer = match request.uri().path().rsplit('/').next() {
                Some("configmaps") => json!({"items": [{"metadata": {"name": "isopod-update-1"}}]}),
                Some("isopod-update.home") => json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                    "metadata": {}, "spec": {"holderIdentity": holder, "renewTime": renewed()}}),
                _ => json!({"data": {"journal": r#"{"namespace": "home", "application": "blog"}"#}}),
            };
            let body = kube::client::Body::from(answer.to_string().into_bytes());
            std::future::ready(Ok::<_, Infallible>(http::Response::new(body)))
        });
        JsonApi::new(kube::Client::new(service, "default"))
    }

    #[tokio::test]
    async fn an_update_is_a_problem_unless_its_command_renews_the_lease() {
        let killed = Timestamp::now() - SILENCE_MAX + SignedDuration::from_secs(1);

        for (case, api, is_problem) in [
            ("killed", cluster("0-1 blog".into(), move || killed), true),
            ("running", cluster("0-1 blog".into(), Timestamp::now), false),
            ("this command", cluster(new_holder("blog"), Timestamp::now), false),
            ("released", cluster(String::new(), Timestamp::now), true),
            ("a neighbour's update runs", cluster("0-1 wiki".into(), Timestamp::now), true),
        ] {
            assert_eq!(Unfinished::read(&api).await.unwrap().len(), usize::from(is_problem), "{case}");
            assert_eq!(Unfinished::read_all(&api).await.unwrap().len(), 1, "{case}");
        }
    }
}
