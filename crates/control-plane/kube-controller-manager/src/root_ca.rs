//! root-ca-certificate-publisher-controller: the configmap kube-root-ca.crt in every namespace.

use std::collections::BTreeMap;
use std::time::Duration;

use client::{Delta, Selection};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use tokio::time::Instant;

use crate::Context;
use crate::support::errors::ApiError;
use crate::support::workers::run_workers;

const NAME: &str = "kube-root-ca.crt";
const KEY: &str = "ca.crt";
const DESCRIPTION: (&str, &str) = (
    "kubernetes.io/description",
    "Contains a CA bundle that can be used to verify the kube-apiserver when using internal endpoints such as the internal service IP or kubernetes.default.svc. No other usage is guaranteed across distributions of Kubernetes clusters.",
);

pub(crate) async fn run(ctx: Context) -> anyhow::Result<()> {
    let Some(root_ca) = ctx.config.root_ca.clone() else {
        tracing::info!("no --root-ca-file: {NAME} is not published");
        return Ok(());
    };
    let queue = ctx.queue("root_ca_cert_publisher");
    let namespaces = ctx.client.informer::<Namespace>();
    let published = ctx
        .client
        .informer_selected::<ConfigMap>(Selection::all().with_fields(format!("metadata.name={NAME}")));
    let q = queue.clone();
    ctx.subscribe(&namespaces, move |delta| {
        if !matches!(delta, Delta::Deleted(_)) && !delta.object().attributes.deleting {
            q.add(delta.object().name().to_owned());
        }
    });
    let q = queue.clone();
    // Also when one is added: somebody else may have been first, with another certificate.
    ctx.subscribe(&published, move |delta| q.add(delta.object().namespace().to_owned()));
    namespaces.synced().await;
    published.synced().await;
    let syncs = ctx.families().counter(
        "root_ca_cert_publisher_sync_total",
        "[ALPHA] Syncs of the CA certificate of a namespace, by response code.",
        &["code"],
    );
    let sync_time = ctx.families().histogram(
        "root_ca_cert_publisher_sync_duration_seconds",
        "[ALPHA] How long the sync of the CA certificate of a namespace took.",
        &["code"],
        &[
            0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192,
            16.384,
        ],
    );
    run_workers(queue, 2, ctx.scope(), move |namespace| {
        let (ctx, namespaces, root_ca) = (ctx.clone(), namespaces.clone(), root_ca.clone());
        let present = published.get_typed(&namespace, NAME);
        let (syncs, sync_time) = (syncs.clone(), sync_time.clone());
        async move {
            if namespaces.get("", &namespace).is_none_or(|n| n.attributes.deleting) {
                return Ok(None);
            }
            let start = Instant::now();
            let result = publish(&ctx, &namespace, present, &root_ca).await;
            let code = match &result {
                Ok(_) => 200,
                Err(kube::Error::Api(status)) => status.code,
                Err(_) => 500,
            };
            syncs.inc(&[&code.to_string()]);
            sync_time.took(&[&code.to_string()], start.elapsed());
            result
        }
    })
    .await;
    Ok(())
}

/// The desired ConfigMap; `None` if it is up to date.
fn plan(namespace: &str, present: Option<&ConfigMap>, root_ca: &str) -> Option<ConfigMap> {
    let data = BTreeMap::from([(KEY.to_owned(), root_ca.to_owned())]);
    let described = |c: &ConfigMap| {
        c.metadata.annotations.as_ref().and_then(|a| a.get(DESCRIPTION.0)).is_some_and(|d| !d.is_empty())
    };
    if present.is_some_and(|c| c.data.as_ref() == Some(&data) && described(c)) {
        return None;
    }
    let mut wanted = present.cloned().unwrap_or_else(|| ConfigMap {
        metadata: ObjectMeta {
            name: Some(NAME.to_owned()),
            namespace: Some(namespace.to_owned()),
            ..ObjectMeta::default()
        },
        ..ConfigMap::default()
    });
    wanted.data = Some(data);
    let annotations = wanted.metadata.annotations.get_or_insert_default();
    annotations.insert(DESCRIPTION.0.to_owned(), DESCRIPTION.1.to_owned());
    Some(wanted)
}

async fn publish(
    ctx: &Context,
    namespace: &str,
    present: Option<ConfigMap>,
    root_ca: &str,
) -> kube::Result<Option<Duration>> {
    let Some(wanted) = plan(namespace, present.as_ref(), root_ca) else { return Ok(None) };
    let api = ctx.client.namespaced::<ConfigMap>(namespace);
    let result = match present {
        Some(_) => api.replace(NAME, &PostParams::default(), &wanted).await,
        None => api.create(&PostParams::default(), &wanted).await,
    };
    match result {
        Err(e) if e.is_namespace_terminating() || e.is_already_exists() || e.is_not_found() => Ok(None),
        result => result.map(|_| None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_modified_configmap_is_restored() {
        let wanted = plan("n", None, "PEM").unwrap();
        assert_eq!(wanted.data.as_ref().unwrap()[KEY], "PEM");
        assert_eq!(plan("n", Some(&wanted), "PEM"), None);
        assert!(plan("n", Some(&wanted), "NEW").is_some());
        let mut changed = wanted.clone();
        changed.data.as_mut().unwrap().insert("x".into(), "y".into());
        assert_eq!(plan("n", Some(&changed), "PEM").unwrap().data, wanted.data);
    }

    #[tokio::test]
    async fn a_certificate_that_another_client_published_first_is_replaced() {
        use serde_json::json;
        const ALL: &str = "/api/v1/namespaces/n/configmaps";
        let api =
            crate::support::fake_api::FakeApi::with(vec![("namespaces", json!({"metadata": {"name": "n"}}))])
                .await;
        let config = crate::Config { root_ca: Some("PEM".to_owned()), ..crate::Config::default() };
        tokio::spawn(run(Context { config: config.into(), ..api.ctx.clone() }));
        api.next(&format!("POST {ALL}")).await.fail(409, "AlreadyExists").await;
        api.apply(
            "configmaps",
            &json!({"metadata": {"namespace": "n", "name": NAME}, "data": {KEY: "other"}}),
        );
        assert_eq!(api.next(&format!("PUT {ALL}/{NAME}")).await.body["data"][KEY], "PEM");
    }
}
