//! The controller against an API server that the test plays.

use k8s_openapi::api::core::v1::Namespace;
use serde_json::{Value, json};

use super::plan::{FINALIZER, INDEX};
use crate::support::fake_api::FakeApi;

const POD: &str = "/api/v1/namespaces/default/pods/p";
const STATUS: &str = "PUT /apis/batch/v1/namespaces/default/jobs/j/status";

fn job() -> Value {
    json!({"metadata": {"namespace": "default", "name": "j", "uid": "j"},
        "spec": {"completions": 1, "selector": {"matchLabels": {"job": "j"}}, "template": {}}})
}

fn pod(phase: &str) -> Value {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
    json!({"metadata": {"namespace": "default", "name": "p", "uid": "p", "labels": {"job": "j"},
        "ownerReferences": [owner], "finalizers": [FINALIZER]}, "status": {"phase": phase}})
}

async fn start(job: &Value, pod: Value) -> FakeApi {
    let api = FakeApi::with(vec![("jobs", job.clone()), ("pods", pod)]).await;
    tokio::spawn(super::run(api.ctx.clone()));
    api
}

async fn expect_release(api: &FakeApi) {
    let release = api.next(&format!("PATCH {POD}")).await;
    assert_eq!(
        release.body,
        json!({"metadata": {"uid": "p", "$deleteFromPrimitiveList/finalizers": [FINALIZER]}})
    );
    release.answer(200, &json!({})).await;
}

#[tokio::test]
async fn a_pod_that_the_job_does_not_need_is_untracked_before_it_is_deleted() {
    for (field, value) in [("suspend", json!(true)), ("parallelism", json!(0))] {
        let mut job = job();
        job["spec"][field] = value;
        let api = start(&job, pod("Running")).await;
        expect_release(&api).await;
        assert_eq!(api.next(&format!("DELETE {POD}")).await.body["preconditions"]["uid"], "p");
    }
}

#[tokio::test]
async fn a_finished_job_keeps_no_pod() {
    let mut job = job();
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let api = start(&job, pod("Succeeded")).await;
    api.next("GET /apis/batch/v1/namespaces/default/jobs/j").await.answer(200, &job).await;
    expect_release(&api).await;
}

#[tokio::test]
async fn a_status_that_the_cache_lacks_does_not_run_a_completed_pod_again() {
    let mut cached = job();
    let api = start(&cached, pod("Succeeded")).await;
    for step in 0..2 {
        let write = api.next(STATUS).await;
        let mut written = write.body.clone();
        written["metadata"]["resourceVersion"] = json!("9");
        if step == 0 {
            write.answer(200, &written).await;
            expect_release(&api).await;
        } else {
            api.apply("jobs", &cached);
            write.answer(200, &written).await;
        }
    }
    // Only the requests for another job may follow.
    cached["metadata"] = json!({"namespace": "other", "name": "k", "uid": "k"});
    api.apply("jobs", &cached);
    api.next("POST /api/v1/namespaces/other/pods").await.accept().await;
    api.next("PUT /apis/batch/v1/namespaces/other/jobs/k/status").await;
}

#[tokio::test]
async fn a_job_that_finishes_while_it_is_suspended_has_a_start_time() {
    let (mut job, mut pod) = (job(), pod("Succeeded"));
    job["spec"]["suspend"] = json!(true);
    job["status"] = json!({"succeeded": 1});
    pod["metadata"]["finalizers"] = json!([]);
    let api = start(&job, pod).await;
    let status = api.next(STATUS).await.body["status"].clone();
    assert!(status["completionTime"].is_string(), "{status}");
    assert_eq!(status["startTime"], status["completionTime"]);
}

#[tokio::test]
async fn a_failed_index_does_not_hold_up_the_deletion_of_its_namespace() {
    let (mut job, mut pod) = (job(), pod("Failed"));
    job["spec"]["completionMode"] = json!("Indexed");
    job["spec"]["backoffLimitPerIndex"] = json!(1);
    pod["metadata"]["annotations"] = json!({INDEX: "0"});
    let namespace = json!({"metadata": {"name": "default", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let api = FakeApi::with(vec![("namespaces", namespace), ("jobs", job), ("pods", pod)]).await;
    api.ctx.client.informer::<Namespace>().synced().await;
    tokio::spawn(super::run(api.ctx.clone()));
    api.next(STATUS).await.accept().await;
    expect_release(&api).await;
}

#[tokio::test(start_paused = true)]
async fn a_suspended_job_with_a_failed_index_rests_until_its_namespace_is_deleted() {
    let (mut job, mut pod) = (job(), pod("Failed"));
    job["spec"]["completionMode"] = json!("Indexed");
    (job["spec"]["backoffLimitPerIndex"], job["spec"]["suspend"]) = (json!(1), json!(true));
    job["status"] = json!({"ready": 0, "terminating": 0, "failedIndexes": "",
        "conditions": [{"type": "Suspended", "status": "True"}]});
    pod["metadata"]["annotations"] = json!({INDEX: "0"});
    let api = start(&job, pod).await;
    let request = tokio::time::timeout(std::time::Duration::from_secs(1), api.request());
    assert!(request.await.is_err(), "nothing has changed");
    let namespace = json!({"metadata": {"name": "default", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
    api.apply("namespaces", &namespace);
    api.next(STATUS).await.accept().await;
    expect_release(&api).await;
}

#[test]
fn the_failure_of_an_index_that_was_scaled_away_does_not_fail_the_job() {
    for (index, fails) in [("0", true), ("1", false)] {
        let (mut job, mut pod) = (job(), pod("Failed"));
        (job["spec"]["completionMode"], job["spec"]["backoffLimit"]) = (json!("Indexed"), json!(0));
        pod["metadata"]["annotations"] = json!({INDEX: index});
        let (job, pod) =
            (apimachinery::object::typed(&job).unwrap(), apimachinery::object::typed(&pod).unwrap());
        let plan = super::plan::plan(
            &job,
            &[pod],
            &Default::default(),
            Default::default(),
            true,
            jiff::Timestamp::UNIX_EPOCH,
        );
        assert_eq!(plan.finish.is_some(), fails, "{index}");
    }
}

#[tokio::test]
async fn a_refused_release_does_not_cancel_the_backoff_of_a_failed_pod() {
    let api = start(&job(), pod("Failed")).await;
    let write = api.next(STATUS).await;
    let mut written = write.body.clone();
    written["metadata"]["resourceVersion"] = json!("2");
    api.apply("jobs", &written);
    write.answer(200, &written).await;
    api.next(&format!("PATCH {POD}")).await.fail(500, "InternalError").await;
    expect_release(&api).await;
}

#[tokio::test]
async fn a_failing_job_does_not_count_an_untracked_pod_that_its_cache_still_shows() {
    let mut job = job();
    job["spec"]["suspend"] = json!(true);
    let api = start(&job, pod("Running")).await;
    let untracked = json!({"metadata": {"resourceVersion": "999"}});
    api.next(&format!("PATCH {POD}")).await.answer(200, &untracked).await;
    api.next(&format!("DELETE {POD}")).await.fail(404, "NotFound").await;
    let write = api.next(STATUS).await;
    (job["spec"]["backoffLimit"], job["status"]) = (json!(0), json!({"failed": 1}));
    api.apply("jobs", &job);
    write.accept().await;
    api.next(&format!("DELETE {POD}")).await.fail(404, "NotFound").await;
    let status = api.next(STATUS).await.body["status"].clone();
    assert_eq!(status["uncountedTerminatedPods"]["failed"], json!([]), "{status}");
}

#[test]
fn a_sync_decodes_no_more_pods_as_the_counted_ones_pile_up() {
    let encoded = |phase: &str, is_tracked: bool| {
        let mut pod = pod(phase);
        if !is_tracked {
            pod["metadata"]["finalizers"] = json!(["example.com/other"]);
        }
        let fields = vec![("status.phase", phase.to_owned())];
        std::sync::Arc::new(apimachinery::object::Encoded::with_value(
            pod.to_string().into(),
            1,
            &pod,
            fields,
        ))
    };
    let open = [("Succeeded", true), ("Failed", true), ("Running", false), ("Pending", true)];

    for counted in [1, 1000] {
        let ended = [("Succeeded", false), ("Failed", false)].repeat(counted);
        let pods = Vec::from_iter(
            ended.into_iter().chain(open).map(|(phase, is_tracked)| encoded(phase, is_tracked)),
        );
        assert_eq!(super::pods_to_visit(&pods).len(), open.len() + 1);
    }
}
