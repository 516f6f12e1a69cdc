//! The administrator's kubeconfig, as the commands hand it out.

use anyhow::{Context, Result, anyhow};
use credentials::{Request, control};
use terminal::note;

use crate::cli::installation::Installation;

/// A kubeconfig like the server's own, but with a certificate that is listed with `label` and can be revoked by itself.
///
/// Where no certificate can be issued, as without root, it is a copy of the server's file. On an agent it is the
/// kubelet's.
pub async fn issue(installation: &Installation, label: &str) -> Result<String> {
    let own = read_own(installation)?;
    if installation.readable_local()?.is_worker() {
        return Ok(own);
    }

    match ask_server(installation, label, &own).await {
        Ok(issued) => Ok(issued),
        Err(error) => {
            note!(
                "isopod: warning: this is a copy of the server's own kubeconfig, which expires within a year and is not \
                 listed, because no certificate could be issued: {error:#}"
            );
            Ok(own)
        }
    }
}

async fn ask_server(installation: &Installation, label: &str, own: &str) -> Result<String> {
    let clusters = client::kubeconfig::parse(own.as_bytes())?.clusters;
    let url =
        clusters.into_iter().find_map(|named| named.cluster?.server).context("the file names no server")?;
    let request = Request::Export { label: label.to_owned(), url };

    let data_dir = installation.data_dir()?;
    match installation.readable_local()?.first().process() {
        // A server that has read its keys would not notice a change on its disk at once.
        Some(_) => control::ask(data_dir, &request).await?.context("the server is still starting"),
        None => control::send(data_dir, &request).await,
    }
}

fn read_own(installation: &Installation) -> Result<String> {
    let path = installation.readable_local()?.own_kubeconfig();
    installation.warn_of_other_kubeconfig();

    std::fs::read_to_string(&path).map_err(|error| {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        anyhow!(error).context(format!(
            "read {}; {}",
            path.display(),
            if is_denied { "use sudo" } else { "is the cluster up?" }
        ))
    })
}
