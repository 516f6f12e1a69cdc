//! Why a client cannot be made.

/// An error creating a client.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("kubeconfig {path}: {source}")]
    Kubeconfig { path: String, source: kube::config::KubeconfigError },
    #[error(transparent)]
    ReadKubeconfig(#[from] crate::kubeconfig::KubeconfigError),
    #[error("client for {url}: {source}")]
    Connect { url: String, source: kube::Error },
}
