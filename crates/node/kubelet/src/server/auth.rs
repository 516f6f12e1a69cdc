//! Authentication and authorization of the kubelet API.

use component::delegated::{Chain, Delegated, Settings, Unknown};
use component::tls;
use http::{Request, Response, StatusCode};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReviewSpec};

use super::route::Call;
use super::{Body, Dependencies, text};
use crate::config::{Authorization, Config};
use crate::model::api_error::api_message;

/// The server's TLS settings.
pub fn tls(deps: &Dependencies) -> tls::Settings {
    let config = &deps.config;
    let mut names = vec![config.node_name.clone(), "localhost".to_owned()];
    names.extend(deps.node.own_ips.iter().cloned());
    tls::Settings {
        pair: config.tls.clone(),
        pair_is_requested: config.server_tls_bootstrap,
        names,
        client_ca: config.client_ca_file.clone(),
        min_version: config.tls_min_version,
        cipher_suites: config.tls_cipher_suites.clone(),
    }
}

pub struct Auth {
    callers: Delegated,
    node: String,
    /// Whether every authenticated request is allowed.
    allows_all: bool,
}

impl Auth {
    pub fn new(deps: &Dependencies) -> Auth {
        let Config { anonymous_auth, authenticate_tokens, authentication_ttl, authorization, .. } =
            *deps.config;
        let mut settings = Settings {
            anonymous: anonymous_auth,
            tokens: authenticate_tokens,
            token_ttl: authentication_ttl,
            trusts_masters: false,
            ..Settings::default()
        };
        if let Authorization::Webhook { allowed_ttl, denied_ttl } = authorization {
            (settings.allowed_ttl, settings.denied_ttl) = (allowed_ttl, denied_ttl);
        }
        Auth {
            callers: Delegated::new(deps.client.clone(), settings, deps.config.client_ca_file.clone()),
            node: deps.config.node_name.clone(),
            allows_all: authorization == Authorization::AlwaysAllow,
        }
    }

    pub async fn check<B>(
        &self,
        request: &Request<B>,
        call: &Call,
        chain: Chain,
    ) -> Result<(), Response<Body>> {
        let user = self.callers.user(request.headers(), &chain).await.map_err(|unknown| {
            let why = match unknown {
                Unknown::Unauthorized => "Unauthorized".to_owned(),
                Unknown::Failed(error) => api_message(&error),
            };
            text(StatusCode::UNAUTHORIZED, why)
        })?;
        if self.allows_all {
            return Ok(());
        }
        let Call { verb, subresources, .. } = *call;
        for subresource in subresources {
            let attributes = ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".into()),
                resource: Some("nodes".into()),
                subresource: Some((*subresource).to_owned()),
                name: Some(self.node.clone()),
                ..ResourceAttributes::default()
            };
            let review = SubjectAccessReviewSpec {
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            };
            let allowed = self.callers.allows(&user, format!("{verb} {subresource}"), review).await;
            let allowed = allowed.map_err(|error| {
                let why = format!("Authorization error: {}", api_message(&error));
                text(StatusCode::INTERNAL_SERVER_ERROR, why)
            })?;
            if allowed {
                return Ok(());
            }
        }
        let message = format!(
            "Forbidden (user={}, verb={verb}, resource=nodes, subresource(s)=[{}])\n",
            user.name,
            subresources.join(" ")
        );
        Err(text(StatusCode::FORBIDDEN, message))
    }
}
