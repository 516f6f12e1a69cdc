//! The console's Ingress, whose backend is no Service.

use http::Method;
use ingress::console::{NAMESPACE, SECRET, manifest};

use super::cluster::{Cluster, send};
use super::{answer_becomes, is_clean, is_sound};

#[tokio::test]
async fn the_consoles_ingress_is_sound_and_a_tenants_rule_for_its_host_is_not() {
    let cluster = Cluster::start().await;
    let path = "/apis/networking.k8s.io/v1/namespaces/kube-system/ingresses";
    send(&cluster.admin, Method::POST, path, &manifest("shop.test", ingress::CLASS)).await.unwrap();
    cluster.run(NAMESPACE, &format!("tls Secret/{SECRET} shop.test 2200")).await;
    is_clean(&cluster, None).await.unwrap();

    cluster.add_namespace("shop").await;
    cluster.run("shop", "put Pod/web {}\nput Service/web {}\nput Ingress/web {}").await;
    let is_shadowed =
        |answer: &crate::Answer| answer.to_string().contains("that host belongs to the console");
    answer_becomes(&cluster.admin, "shop", "ingress/web", is_shadowed).await.unwrap();

    for question in ["ingress/isopod-console", "https://shop.test/app"] {
        let answer = answer_becomes(&cluster.admin, NAMESPACE, question, is_sound).await.unwrap();
        assert!(answer.to_string().contains("leads to the console"), "{answer}");
    }
}
