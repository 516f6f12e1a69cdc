//! Delegated authentication and authorization: callers are identified by a client certificate of the cluster CA or a
//! bearer token, and authorized by the API server. Its decisions are cached.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use client::Client;
use http::{HeaderMap, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::PostParams;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

const CACHED_MAX: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct User {
    pub name: String,
    pub groups: Vec<String>,
}

/// The user in a verified client certificate.
pub fn certificate_user(connection: &rustls::ServerConnection) -> Option<User> {
    let subject = x509::Subject::of_certificate(connection.peer_certificates()?.first()?).ok()?;
    subject.uid().ok()?;
    let name = Some(subject.common_name()).filter(|name| !name.is_empty())?.to_owned();
    let groups = subject.organizations().chain(["system:authenticated"]).map(str::to_owned).collect();
    Some(User { name, groups })
}

/// How callers are authenticated, and how long answers of the API server are cached.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Whether callers without credentials are accepted, as `system:anonymous`.
    pub anonymous: bool,
    /// Whether tokens are reviewed.
    pub tokens: bool,
    pub token_ttl: Duration,
    pub allowed_ttl: Duration,
    pub denied_ttl: Duration,
    /// Whether members of `system:masters` are allowed without asking the API server, which knows what is revoked.
    pub trusts_masters: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            anonymous: true,
            tokens: true,
            token_ttl: Duration::from_secs(10),
            allowed_ttl: Duration::from_secs(10),
            denied_ttl: Duration::from_secs(10),
            trusts_masters: true,
        }
    }
}

/// Why authentication failed.
pub enum Unknown {
    Unauthorized,
    Failed(kube::Error),
}

type Tokens = HashMap<[u8; 32], (Option<User>, Instant)>;
type Decisions = HashMap<(User, String), (bool, Instant)>;

pub struct Delegated {
    client: Client,
    settings: Settings,
    tokens: Mutex<Tokens>,
    decisions: Mutex<Decisions>,
}

impl Delegated {
    pub fn new(client: Client, settings: Settings) -> Delegated {
        Delegated { client, settings, tokens: Mutex::default(), decisions: Mutex::default() }
    }

    /// Authenticates a request by its client certificate, or else by its bearer token.
    pub async fn user(&self, headers: &HeaderMap, certificate: Option<User>) -> Result<User, Unknown> {
        if let Some(user) = certificate {
            return Ok(user);
        }
        let header = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some(token) = header.and_then(|value| value.strip_prefix("Bearer ")).map(str::trim) else {
            let (name, group) = ("system:anonymous".to_owned(), "system:unauthenticated".to_owned());
            return match self.settings.anonymous {
                true => Ok(User { name, groups: vec![group] }),
                false => Err(Unknown::Unauthorized),
            };
        };
        if !self.settings.tokens {
            return Err(Unknown::Unauthorized);
        }
        let hash: [u8; 32] = Sha256::digest(token).into();
        let known = self.tokens.lock().get(&hash).filter(|(_, until)| *until > Instant::now()).cloned();
        if let Some((user, _)) = known {
            return user.ok_or(Unknown::Unauthorized);
        }
        let spec = TokenReviewSpec { token: token.to_owned(), audiences: None };
        let review = TokenReview { spec, ..TokenReview::default() };
        let answer = self.client.all::<TokenReview>().create(&PostParams::default(), &review).await;
        let status = answer.map_err(Unknown::Failed)?.status.unwrap_or_default();
        let user = status
            .user
            .filter(|_| status.authenticated == Some(true))
            .map(|u| User { name: u.username.unwrap_or_default(), groups: u.groups.unwrap_or_default() });
        let mut tokens = self.tokens.lock();
        if tokens.len() >= CACHED_MAX {
            tokens.clear();
        }
        tokens.insert(hash, (user.clone(), Instant::now() + self.settings.token_ttl));
        user.ok_or(Unknown::Unauthorized)
    }

    /// Whether the API server authorizes the user for `request`, which `name` identifies.
    pub async fn allows(
        &self,
        user: &User,
        name: String,
        request: SubjectAccessReviewSpec,
    ) -> Result<bool, kube::Error> {
        if self.settings.trusts_masters
            && user.groups.iter().any(|group| group == apimachinery::user::SYSTEM_MASTERS)
        {
            return Ok(true);
        }
        let key = (user.clone(), name);
        let known = self.decisions.lock().get(&key).filter(|(_, until)| *until > Instant::now()).map(|d| d.0);
        if let Some(known) = known {
            return Ok(known);
        }
        let spec = SubjectAccessReviewSpec {
            user: Some(user.name.clone()),
            groups: Some(user.groups.clone()),
            ..request
        };
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
        let answer = self.client.all::<SubjectAccessReview>().create(&PostParams::default(), &review).await?;
        let allowed = answer.status.is_some_and(|status| status.allowed);
        let mut decisions = self.decisions.lock();
        if decisions.len() >= CACHED_MAX {
            decisions.clear();
        }
        let ttl = if allowed { self.settings.allowed_ttl } else { self.settings.denied_ttl };
        decisions.insert(key, (allowed, Instant::now() + ttl));
        Ok(allowed)
    }
}
