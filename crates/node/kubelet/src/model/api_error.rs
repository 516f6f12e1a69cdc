//! Failures of requests to the API server.

/// The API server's error message, without the client's wrapping.
pub fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// A failed request, shown as [`api_message`] shows it.
#[derive(Debug, thiserror::Error)]
#[error("{}", api_message(.0))]
pub struct ApiError(Box<kube::Error>);

impl From<kube::Error> for ApiError {
    fn from(error: kube::Error) -> ApiError {
        ApiError(Box::new(error))
    }
}

/// The failure of a request that the kubelet repeats until it succeeds.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// Logged in one place for all requests, so callers need not.
    #[error("the API server cannot be reached")]
    Unreachable,
    #[error(transparent)]
    Refused(#[from] ApiError),
    #[error("the node was gone and has been registered again")]
    NodeRegisteredAgain,
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}
