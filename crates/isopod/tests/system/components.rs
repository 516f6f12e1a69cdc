//! The components' own endpoints, and per-component flags.

use crate::cluster::Cluster;
use crate::machine::output;

pub fn components_take_their_flags_and_serve_metrics(cluster: &Cluster) {
    assert_eq!(cluster.kubectl("get node node-1 -o jsonpath={.status.capacity.pods}"), "107");

    // Gives the scheduler and a controller something to count.
    crate::kubectl::web(cluster, "counted");

    cluster.kubectl("create serviceaccount scraper");
    cluster.kubectl("create clusterrole scraper --verb=get --non-resource-url=/metrics");
    cluster
        .kubectl("create clusterrolebinding scraper --clusterrole=scraper --serviceaccount=default:scraper");
    let token = cluster.kubectl("create token scraper");
    let get = |port: u16, path: &str, token: &str| {
        let mut curl = cluster.machine.command("curl");
        curl.args(["-sk", "-m", "10", &format!("https://127.0.0.1:{port}{path}")]);
        if !token.is_empty() {
            curl.args(["-H", &format!("Authorization: Bearer {}", token.trim())]);
        }
        output(&mut curl)
    };
    for (port, metric) in [
        (10259, "scheduler_schedule_attempts_total{profile=\"default-scheduler\",result=\"scheduled\"} "),
        (10257, "workqueue_adds_total{name=\"deployment\"} "),
    ] {
        assert_eq!(get(port, "/healthz", ""), "ok");
        let metrics = get(port, "/metrics", &token);
        assert!(metrics.contains(metric), "{metrics}");
        let refused = get(port, "/metrics", "");
        assert!(refused.contains("User \\\"system:anonymous\\\" cannot get path"), "{refused}");
    }
}
