//! A connection that reloads its client certificate when the files are rotated.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::Mutex;
use transport::reload::Reloaded;

use crate::ClientError;

/// The minimum interval between checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The configuration that a kubeconfig describes.
pub(crate) async fn load(path: &Path) -> Result<kube::Config, ClientError> {
    let wrong = |source| ClientError::Kubeconfig { path: path.display().to_string(), source };
    let kubeconfig = crate::kubeconfig::read(path)?;
    crate::kubeconfig::config(kubeconfig).await.map_err(wrong)
}

/// Reconnects when the files have changed.
pub(crate) struct ReloadingConnection<F> {
    kubeconfig: PathBuf,
    open: F,
    client: Mutex<Reloaded<kube::Client>>,
}

impl<F: Fn(kube::Config) -> Result<kube::Client, ClientError>> ReloadingConnection<F> {
    /// Follows the files of the kubeconfig's certificate, and `other_file`. `None` if there is no file to follow.
    pub(crate) fn new(
        kubeconfig: &Path,
        config: &kube::Config,
        other_file: Option<PathBuf>,
        open: F,
    ) -> Result<Option<ReloadingConnection<F>>, ClientError> {
        let files = [&config.auth_info.client_certificate, &config.auth_info.client_key];
        let files: Vec<PathBuf> = files.into_iter().flatten().map(PathBuf::from).chain(other_file).collect();
        if files.is_empty() {
            return Ok(None);
        }

        let client = Mutex::new(Reloaded::new(files, CHECK_INTERVAL, || open(config.clone()))?);
        Ok(Some(ReloadingConnection { kubeconfig: kubeconfig.to_owned(), open, client }))
    }

    /// The client for the next request.
    pub(crate) async fn client(&self) -> kube::Client {
        let mut client = self.client.lock().await;
        if let Some(modified) = client.check() {
            let outcome = load(&self.kubeconfig).await.and_then(&self.open);
            client.replace(modified, outcome);
        }
        client.current().clone()
    }
}
