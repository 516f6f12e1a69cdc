//! `isopod enable-helm-charts`: adds k3s' kinds for Helm charts to a cluster.

use std::sync::Arc;

use anyhow::Result;
use client::{Client, Informers, RemoteSource};
use terminal::print_line;
use tokio_util::sync::CancellationToken;

use crate::cli::installation::Installation;

pub async fn enable(installation: &Installation) -> Result<()> {
    let connection = installation.client().await?;
    let source = Arc::new(RemoteSource::new(connection.clone()));
    let client = Client::new(connection, source, Informers::new(CancellationToken::new()), "isopod");

    installation.announce();
    helm_controller::enable(&client).await?;
    print_line!(
        "Administrators can now apply HelmChart and HelmChartConfig objects. Every server needs helm."
    );
    Ok(())
}
