//! A connection that reloads its client certificate when the files are rotated.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::sync::Mutex;
use tokio::time::Instant;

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
    /// Certificate and key.
    files: Vec<PathBuf>,
    open: F,
    state: Mutex<State>,
}

struct State {
    client: kube::Client,
    changed: Vec<Option<SystemTime>>,
    next_check: Instant,
}

fn changed(files: &[PathBuf]) -> Vec<Option<SystemTime>> {
    files.iter().map(|file| std::fs::metadata(file).and_then(|m| m.modified()).ok()).collect()
}

impl<F: Fn(kube::Config) -> Result<kube::Client, ClientError>> ReloadingConnection<F> {
    /// `None` if there is no certificate, or it is embedded in the kubeconfig.
    pub(crate) fn new(
        kubeconfig: &Path,
        config: &kube::Config,
        open: F,
    ) -> Result<Option<ReloadingConnection<F>>, ClientError> {
        let files = [&config.auth_info.client_certificate, &config.auth_info.client_key];
        let files: Vec<PathBuf> = files.into_iter().flatten().map(PathBuf::from).collect();
        if files.is_empty() {
            return Ok(None);
        }
        let changed = changed(&files);
        let state =
            State { client: open(config.clone())?, changed, next_check: Instant::now() + CHECK_INTERVAL };
        Ok(Some(ReloadingConnection {
            kubeconfig: kubeconfig.to_owned(),
            files,
            open,
            state: Mutex::new(state),
        }))
    }

    /// The client for the next request.
    pub(crate) async fn client(&self) -> kube::Client {
        let mut state = self.state.lock().await;
        let now = Instant::now();
        if now < state.next_check {
            return state.client.clone();
        }
        state.next_check = now + CHECK_INTERVAL;
        let changed = changed(&self.files);
        if changed != state.changed {
            match load(&self.kubeconfig).await.and_then(&self.open) {
                Ok(client) => {
                    tracing::info!("using the renewed client certificate");
                    (state.client, state.changed) = (client, changed);
                }
                // Certificate and key mismatch between their two writes.
                Err(error) => tracing::warn!(
                    kubeconfig = ?self.kubeconfig,
                    %error,
                    "failed to load the renewed client certificate; still using the old one"
                ),
            }
        }
        state.client.clone()
    }
}
