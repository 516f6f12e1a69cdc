//! Starts the controller of k3s' `HelmChart` objects.

use std::sync::Arc;

use client::Client;
use component::Supervisor;
use tokio::sync::watch;

use super::ApiConfig;
use super::maintenance::Signers;

pub fn start(components: &mut Supervisor, api: &ApiConfig, signers: watch::Receiver<Signers>, admin: Client) {
    let config = helm_controller::Config::new(
        &api.node_name,
        &api.local_url,
        Arc::new(move || signers.borrow().ca.clone()),
        api.data_dir.join("static"),
    );
    components.keep_running("helm-controller", move |shutdown| {
        helm_controller::run(config.clone(), admin.clone(), shutdown)
    });
}

#[cfg(test)]
mod tests {

    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::server::identities::component;
    use crate::server::testing::start_two_servers;

    const CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/default/helmcharts";
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";

    async fn send(client: &Client, method: &str, path: &str, body: Value) -> kube::Result<Value> {
        let content_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        client.kube().request(request.body(body).unwrap()).await
    }

    const WAIT: fixtures::Wait = fixtures::Wait::seconds(90).pausing_millis(100, 100);

    #[tokio::test(flavor = "multi_thread")]
    async fn all_rights_in_a_namespace_do_not_suffice_to_install_or_change_a_chart() {
        let servers = start_two_servers().await;
        let admin = &servers.admin;
        let tenant = &component(&servers.local, "tenant", &[], "test");
        let binding = json!({"metadata": {"name": "a"}, "subjects": [{"kind": "User", "name": "tenant"}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
        send(admin, "POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding)
            .await
            .unwrap();

        // The tenant writes a chart and its values while the policy is missing.
        helm_controller::enable(admin).await.unwrap();
        let policy = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/isopod-helm";
        send(admin, "DELETE", policy, Value::Null).await.unwrap();
        let chart = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "a"},
            "spec": {"chartContent": "AAAA", "valuesSecrets": [{"name": "a", "keys": ["values"]}]}});
        WAIT.until("the chart is created", async || {
            send(tenant, "POST", CHARTS, chart.clone()).await.is_ok()
        })
        .await;
        let labelled = json!({"metadata": {"name": "a", "labels": {"isopod.io/helm-values": "true"}}});
        send(tenant, "POST", SECRETS, labelled.clone()).await.unwrap();

        let config = helm_controller::Config::new("a", "", Arc::new(String::new), servers.data_dir(0));
        tokio::spawn(helm_controller::run(config, admin.clone(), CancellationToken::new()));
        let [chart_path, secret_path] = [CHARTS, SECRETS].map(|collection| format!("{collection}/a"));
        let reports = async |text: &str| {
            let status =
                async || send(admin, "GET", &chart_path, Value::Null).await.unwrap()["status"].to_string();
            WAIT.until(text, async || status().await.contains(text)).await;
        };

        reports("isopod.io/unreviewed-").await;
        let reviewed = json!({"metadata": {"annotations": null}});
        send(admin, "PATCH", &chart_path, reviewed.clone()).await.unwrap();
        reports("label secret a").await;
        send(admin, "PATCH", &secret_path, labelled).await.unwrap();
        reports("has no key values").await;

        for (method, path, body) in [
            ("POST", CHARTS, chart),
            ("PATCH", chart_path.as_str(), reviewed),
            ("DELETE", chart_path.as_str(), Value::Null),
            ("DELETE", CHARTS, Value::Null),
            ("PATCH", secret_path.as_str(), json!({"metadata": {"labels": null}})),
            ("DELETE", secret_path.as_str(), Value::Null),
        ] {
            let error = send(tenant, method, path, body).await.unwrap_err().to_string();
            assert!(error.contains("only a cluster administrator"), "{method} {path}: {error}");
        }
        send(tenant, "POST", SECRETS, json!({"metadata": {"name": "other"}})).await.unwrap();
        send(tenant, "DELETE", &format!("{SECRETS}/other"), Value::Null).await.unwrap();
    }
}
