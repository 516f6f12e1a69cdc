//! Creates the RuntimeClass of each runtime that a node has. Its selector sends pods to such nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result};
use client::Client;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::node::v1::{RuntimeClass, Scheduling};
use kube::api::{ObjectMeta, PostParams};
use kubelet::runtime::containerd::runtimes::{RUNTIMES, Runtime};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// A class that exists is left as it is: it may be the user's, or an operator's.
pub async fn keep(admin: Client, shutdown: CancellationToken) -> Result<()> {
    let (nodes, changed) = (admin.informer::<Node>(), Arc::new(Notify::new()));
    let notify = changed.clone();
    let installed = nodes.project(runtimes_of, move || notify.notify_one());
    let mut done = BTreeSet::new();
    loop {
        let new = installed.values().into_iter().flatten().filter(|runtime| done.insert(runtime.class));
        create_all(&admin, new.collect()).await?;
        if shutdown.run_until_cancelled(changed.notified()).await.is_none() {
            return Ok(());
        }
    }
}

/// Tries every class, and returns the first error.
async fn create_all(admin: &Client, runtimes: Vec<&Runtime>) -> Result<()> {
    let mut outcome = Ok(());
    for runtime in runtimes {
        let made = match admin.all::<RuntimeClass>().create(&PostParams::default(), &class(runtime)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            made => made.map(drop).with_context(|| format!("create the RuntimeClass {}", runtime.class)),
        };
        outcome = outcome.and(made);
    }
    outcome
}

fn runtimes_of(node: &Node) -> Option<Vec<&'static Runtime>> {
    let labels = node.metadata.labels.as_ref()?;
    let has = |runtime: &&Runtime| labels.get(&runtime.label()).is_some_and(|value| value == "true");
    Some(Vec::from_iter(RUNTIMES.iter().filter(has))).filter(|runtimes| !runtimes.is_empty())
}

fn class(runtime: &Runtime) -> RuntimeClass {
    let labels = Some([("app.kubernetes.io/managed-by".into(), "isopod".into())].into());
    let node_selector = Some([(runtime.label(), "true".into())].into());
    RuntimeClass {
        metadata: ObjectMeta { name: Some(runtime.class.into()), labels, ..ObjectMeta::default() },
        handler: runtime.handler.into(),
        scheduling: Some(Scheduling { node_selector, tolerations: None }),
        overhead: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_selects_the_nodes_that_have_its_runtime() {
        for runtime in RUNTIMES {
            let labels = class(runtime).scheduling.unwrap().node_selector;
            let node = Node { metadata: ObjectMeta { labels, ..ObjectMeta::default() }, ..Node::default() };
            assert_eq!(runtimes_of(&node), Some(vec![runtime]));
        }
        assert_eq!(runtimes_of(&Node::default()), None);
    }

    #[tokio::test]
    async fn a_refused_class_does_not_keep_the_others_from_being_created() {
        let (sender, requests) = std::sync::mpsc::channel();
        let api = fixtures::Service::http(move |request| {
            sender.send(request.json()["handler"].clone()).unwrap();
            fixtures::Answer::code(403)
        });
        let admin = Client::from_config(kube::Config::new(api.url.parse().unwrap()), "test").unwrap();

        assert!(create_all(&admin, RUNTIMES.iter().collect()).await.is_err());
        assert_eq!(requests.try_iter().count(), RUNTIMES.len());
    }
}
