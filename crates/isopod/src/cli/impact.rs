//! Asks "what stops if this machine does?" with the credentials of this machine.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use health::impact::{Facts, Reader};

use crate::cli::installation::Local;

/// Longer than a server waits for one that is dead, which is when the quorum matters most.
pub const READ_WITHIN: Duration = Duration::from_secs(10);

/// `name` is this machine's name in its cluster.
pub async fn read_facts(local: &Local, name: &str, within: Duration) -> Facts {
    match reader(local, name).await {
        Ok(reader) => Facts::read(&reader, within).await,
        Err(error) => Facts::unreadable(format!("{error:#}")),
    }
}

async fn reader(local: &Local, name: &str) -> Result<Reader> {
    if !local.is_worker() {
        return Ok(Reader::Administrator {
            client: connect(local, &local.own_kubeconfig()).await?,
            servers: None,
        });
    }

    let pki = local.data_dir.join("pki");
    Ok(Reader::Agent {
        node: name.to_owned(),
        kubelet: connect(local, &pki.join("node.kubeconfig")).await?,
        kube_proxy: connect(local, &pki.join("kube-proxy.kubeconfig")).await?,
    })
}

async fn connect(local: &Local, kubeconfig: &Path) -> Result<kube::Client> {
    let config = client::kubeconfig::config(client::kubeconfig::read(kubeconfig)?).await?;
    Ok(client::connect(local.role().with_ready_server(config).await)?)
}
