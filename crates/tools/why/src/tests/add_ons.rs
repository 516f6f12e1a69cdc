//! The servers' warnings about add-ons.

use http::Method;
use serde_json::{Value, json};

use super::answer_becomes;
use super::cluster::{Cluster, send};

#[tokio::test]
async fn an_unmet_request_for_an_address_is_shown_even_without_pods() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    cluster.run("shop", "put Service/web {spec: {type: LoadBalancer}}").await;

    let condition = "{type: isopod.io/AddressAsRequested, status: 'False', reason: NotGranted, \
        message: it is taken, lastTransitionTime: '2026-01-01T00:00:00Z'}";
    for (ingress, want) in [("[]", "says: it is taken"), ("[{ip: 192.0.2.9}]", "asks for: it is taken")] {
        let status = format!("{{loadBalancer: {{ingress: {ingress}}}, conditions: [{condition}]}}");
        cluster.run("shop", &format!("status Service/web {status}")).await;
        answer_becomes(&cluster.admin, "shop", "service/web", |answer| answer.to_string().contains(want))
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn warnings_about_competing_add_ons_are_repeated() {
    let cluster = Cluster::start().await;
    cluster.add_namespace("shop").await;
    let script = "put Pod/web {}
        put Service/web {spec: {type: LoadBalancer}}
        status Service/web {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}
        put NetworkPolicy/dns {}";
    cluster.run("shop", script).await;

    let service = "/api/v1/namespaces/shop/services/web";
    let policy = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies/dns";
    for (path, reason, flag, question) in [
        (service, "CompetingLoadBalancer", "servicelb", "service/web"),
        (policy, "ClusterDNSNotAllowed", "cluster-dns", "pod/web -> web:80"),
    ] {
        let object = send(&cluster.admin, Method::GET, path, &Value::Null).await.unwrap();
        let message = format!("--disable {flag}");
        let event = json!({"metadata": {"name": flag}, "type": "Warning", "reason": reason, "message": message,
            "involvedObject": {"namespace": "shop", "uid": object["metadata"]["uid"]}});
        send(&cluster.admin, Method::POST, "/api/v1/namespaces/shop/events", &event).await.unwrap();

        answer_becomes(&cluster.admin, "shop", question, |answer| answer.to_string().contains(&message))
            .await
            .unwrap();
    }
}
