//! Notices that another machine has joined under this node's name.

use std::time::Duration;

use client::node_identity::REPLACED;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// What to tell the administrator, if a request has failed because this machine was replaced.
pub fn explain(error: &anyhow::Error) -> Option<String> {
    let Some(kube::Error::Api(status)) = error.downcast_ref() else { return None };
    (status.reason == REPLACED).then(|| {
        format!(
            "this machine is no longer a node: {}. Stop its pods with isopod down. To join again, pass a new token \
             (isopod token create), and another --node-name unless that machine is gone",
            status.message
        )
    })
}

/// Cancels `end` when the node turns out to be replaced, which happens while it is cut off from the servers.
pub async fn watch(client: kube::Client, end: CancellationToken) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Ok(Err(error)) = tokio::time::timeout(CHECK_INTERVAL, client.apiserver_version()).await
            && explain(&error.into()).is_some()
        {
            return end.cancel();
        }
    }
}
