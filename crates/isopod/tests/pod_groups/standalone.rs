//! `isopod kube-scheduler` as a process of its own.

use api::features::Features;
use serde_json::json;
use tokio::process::Command;

use crate::control_plane::ControlPlane;

fn scheduler() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isopod"));
    command.args(["kube-scheduler", "--secure-port=0"]).env("KUBECONFIG", "/absent").kill_on_drop(true);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduler_runs_from_the_file_that_it_wrote_with_another_master() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    let directory = tempfile::tempdir().unwrap();
    let [kubeconfig, config] = ["kubeconfig", "config.yaml"].map(|name| directory.path().join(name));
    let credentials = json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1", "insecure-skip-tls-verify": true}}],
        "users": [{"name": "u", "user": {"token": "scheduler"}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}]});
    std::fs::write(&kubeconfig, credentials.to_string()).unwrap();

    let mut write = scheduler();
    write.arg("--kubeconfig").arg(&kubeconfig).arg("--write-config-to").arg(&config);
    assert!(write.status().await.unwrap().success());
    let written = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, written.replace("default-scheduler", "second")).unwrap();

    let mut run = scheduler();
    let _running =
        run.arg("--config").arg(&config).arg(format!("--master={}", plane.address)).spawn().unwrap();
    plane.create_pod("a", "1", json!({"schedulerName": "second"})).await;
    plane.pods_become(&["a: node"]).await;
}
