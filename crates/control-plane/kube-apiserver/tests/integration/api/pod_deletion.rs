//! What a kubelet gets to see of a pod's deletion.

use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, PostParams, WatchEvent, WatchParams};
use serde_json::json;

use crate::common::cluster;

#[tokio::test]
async fn watchers_learn_that_a_forced_deletion_has_no_grace_period() {
    let cluster = cluster().await;
    let pods: Api<Pod> = Api::namespaced(cluster.client.clone(), "default");
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
    let pod = serde_json::from_value(pod).unwrap();
    for periods in [&[0][..], &[60, 0]] {
        let created = pods.create(&PostParams::default(), &pod).await.unwrap();
        let from = created.metadata.resource_version.unwrap();
        let mut watch = pods.watch(&WatchParams::default().timeout(20), &from).await.unwrap().boxed();
        pods.delete("p", &DeleteParams::default().grace_period(0).dry_run()).await.unwrap();
        for period in periods {
            pods.delete("p", &DeleteParams::default().grace_period(*period)).await.unwrap();
            let WatchEvent::Modified(marked) = watch.next().await.unwrap().unwrap() else {
                panic!("{periods:?}: the pod went without a period of {period}");
            };
            assert!(marked.metadata.deletion_timestamp.is_some());
            assert_eq!(marked.metadata.deletion_grace_period_seconds, Some((*period).into()));
        }
        assert!(pods.get_opt("p").await.unwrap().is_none());
        let WatchEvent::Deleted(last) = watch.next().await.unwrap().unwrap() else { panic!("{periods:?}") };
        assert_eq!(last.metadata.deletion_grace_period_seconds, Some(0));
    }
}
