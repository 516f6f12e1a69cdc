//! Clients that act as service accounts, with tokens that are requested for them and renewed.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderValue, Request, header};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::client::Body;
use kube::config::AuthInfo;
use tokio::sync::Mutex;
use tower::{BoxError, Service as _, ServiceExt as _};

use crate::{Api, Client, ClientError};

const LIFETIME: Duration = Duration::from_secs(3600);
/// A token is renewed when this much of its time is left.
const RENEWED_BEFORE: Duration = Duration::from_secs(600);

/// Creates clients for the service accounts of one namespace.
pub struct ServiceAccounts {
    /// How the API server is reached, without credentials.
    config: kube::Config,
    /// May request tokens.
    own: Client,
    namespace: String,
}

/// The token of one account.
struct Token {
    accounts: Api<ServiceAccount>,
    name: String,
    current: Mutex<Option<(HeaderValue, Instant)>>,
}

impl ServiceAccounts {
    /// For the service accounts of `namespace` on a kubeconfig's API server. `own` is a client of that server.
    pub async fn new(
        kubeconfig: impl AsRef<Path>,
        own: Client,
        namespace: &str,
    ) -> Result<ServiceAccounts, ClientError> {
        let config = crate::cert_reload::load(kubeconfig.as_ref()).await?;
        Ok(ServiceAccounts::from_config(config, own, namespace))
    }

    /// As [`ServiceAccounts::new`], without a file.
    pub fn from_config(mut config: kube::Config, own: Client, namespace: &str) -> ServiceAccounts {
        config.auth_info = AuthInfo::default();
        ServiceAccounts { config, own, namespace: namespace.to_owned() }
    }

    /// Uses `server`, if there is one, instead of the configured address.
    pub fn at(mut self, server: Option<http::Uri>) -> ServiceAccounts {
        self.config.cluster_url = server.unwrap_or(self.config.cluster_url);
        self
    }

    /// A client that acts as the service account, which is created if missing. It uses the shared informers.
    pub fn client(&self, account: &str) -> Result<Client, ClientError> {
        let url = self.config.cluster_url.to_string();
        let service = crate::connection::service(self.config.clone());
        let service = service.map_err(|source| ClientError::Connect { url, source })?;
        let token = Arc::new(Token {
            accounts: self.own.namespaced(&self.namespace),
            name: account.to_owned(),
            current: Mutex::default(),
        });
        let service = tower::service_fn(move |mut request: Request<Body>| {
            let (token, mut service) = (token.clone(), service.clone());
            async move {
                request.headers_mut().insert(header::AUTHORIZATION, token.header().await?);
                service.ready().await?.call(request).await
            }
        });
        let kube = kube::Client::new(service, self.config.default_namespace.clone());
        Ok(self.own.acting_as(kube, account))
    }
}

impl Token {
    async fn header(&self) -> Result<HeaderValue, BoxError> {
        let mut current = self.current.lock().await;
        if let Some((header, until)) = &*current
            && Instant::now() < *until
        {
            return Ok(header.clone());
        }
        let spec = TokenRequestSpec {
            expiration_seconds: Some(LIFETIME.as_secs() as i64),
            ..TokenRequestSpec::default()
        };
        let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
        let parameters = PostParams::default();
        let mut answer = self.accounts.create_token_request(&self.name, &parameters, &request).await;
        if matches!(&answer, Err(kube::Error::Api(status)) if status.code == 404) {
            let metadata = ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() };
            let account = ServiceAccount { metadata, ..ServiceAccount::default() };
            match self.accounts.create(&parameters, &account).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                created => drop(created?),
            }
            answer = self.accounts.create_token_request(&self.name, &parameters, &request).await;
        }
        let token = answer?.status.and_then(|status| status.token).unwrap_or_default();
        let mut header = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes())?;
        header.set_sensitive(true);
        *current = Some((header.clone(), Instant::now() + (LIFETIME - RENEWED_BEFORE)));
        Ok(header)
    }
}
