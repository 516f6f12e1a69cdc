//! Delegated authentication and authorization: callers are identified by a client certificate of the cluster CA or a
//! bearer token, and authorized by the API server. Its decisions are cached.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::Client;
use http::{HeaderMap, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::PostParams;
use parking_lot::Mutex;
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use x509::{Authorities, Purpose};

const CACHED_MAX: usize = 1000;
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct User {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

/// The certificates that a client has presented, its own first.
pub type Chain = Arc<[CertificateDer<'static>]>;

pub fn presented(connection: &rustls::ServerConnection) -> Chain {
    connection.peer_certificates().unwrap_or_default().into()
}

/// The user that a certificate names, if it has a common name.
fn named_by(certificate: &[u8]) -> Result<Option<User>, x509::Error> {
    let subject = x509::Subject::of_certificate(certificate)?;
    let fingerprint = hex::encode(Sha256::digest(certificate));
    let user = User {
        name: subject.common_name().to_owned(),
        uid: subject.uid()?.to_owned(),
        groups: subject.organizations().chain(["system:authenticated"]).map(str::to_owned).collect(),
        extra: [(CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={fingerprint}")])].into(),
    };
    Ok(Some(user).filter(|user| !user.name.is_empty()))
}

fn read_authorities(path: &Path) -> Option<Authorities> {
    Authorities::from_pem(&std::fs::read(path).ok()?).ok()
}

/// How callers are authenticated, and how long answers of the API server are cached.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Whether callers without credentials are accepted, as `system:anonymous`.
    pub anonymous: bool,
    /// Whether tokens are reviewed.
    pub tokens: bool,
    /// Whether `system:masters` may do anything without a review. Only the API server knows whose certificate is revoked.
    pub trusts_masters: bool,
    pub token_ttl: Duration,
    pub allowed_ttl: Duration,
    pub denied_ttl: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            anonymous: true,
            tokens: true,
            trusts_masters: false,
            token_ttl: Duration::from_secs(10),
            allowed_ttl: Duration::from_secs(10),
            denied_ttl: Duration::from_secs(10),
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
    client_ca: Option<PathBuf>,
    /// Those of `client_ca` when it could last be read.
    authorities: Mutex<Option<Authorities>>,
    tokens: Mutex<Tokens>,
    decisions: Mutex<Decisions>,
}

impl Delegated {
    pub fn new(client: Client, settings: Settings, client_ca: Option<PathBuf>) -> Delegated {
        let authorities = Mutex::new(client_ca.as_deref().and_then(read_authorities));
        Delegated {
            client,
            settings,
            client_ca,
            authorities,
            tokens: Mutex::default(),
            decisions: Mutex::default(),
        }
    }

    /// Verifies at each request, because a connection may outlive its certificate and that certificate's CA.
    fn certificate_user(&self, chain: &[CertificateDer<'static>]) -> Result<Option<User>, x509::Error> {
        let Some((leaf, intermediates)) = chain.split_first() else { return Ok(None) };
        if let Some(newest) = self.client_ca.as_deref().and_then(read_authorities) {
            *self.authorities.lock() = Some(newest);
        }
        let authorities = self.authorities.lock().clone().ok_or(x509::Error::UnknownAuthority)?;
        authorities.verify(leaf, intermediates, Purpose::Client, UnixTime::now().as_secs() as i64)?;
        named_by(leaf)
    }

    /// Authenticates a request by its client certificate, or else by its bearer token.
    pub async fn user(
        &self,
        headers: &HeaderMap,
        chain: &[CertificateDer<'static>],
    ) -> Result<User, Unknown> {
        let is_rejected = match self.certificate_user(chain) {
            Ok(Some(user)) => return Ok(user),
            outcome => outcome.is_err(),
        };
        let header = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let credentials = header.and_then(|value| value.trim().split_once(' '));
        let bearer = credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let Some(token) = bearer.map(|(_, token)| token.trim()) else {
            let (name, group) = ("system:anonymous".to_owned(), "system:unauthenticated".to_owned());
            return match self.settings.anonymous && !is_rejected {
                true => Ok(User { name, groups: vec![group], ..User::default() }),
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
        let user = status.user.filter(|_| status.authenticated == Some(true)).map(|u| User {
            name: u.username.unwrap_or_default(),
            uid: u.uid.unwrap_or_default(),
            groups: u.groups.unwrap_or_default(),
            extra: u.extra.unwrap_or_default(),
        });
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
            uid: Some(user.uid.clone()).filter(|uid| !uid.is_empty()),
            groups: Some(user.groups.clone()),
            extra: Some(user.extra.clone()).filter(|extra| !extra.is_empty()),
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

#[cfg(test)]
mod tests {
    use fixtures::{Answer, Certificate, Draft, Service};
    use serde_json::{Value, json};

    use super::*;

    /// The specs of the reviews that an API server has got.
    type Reviews = Arc<Mutex<Vec<Value>>>;

    /// A client of an API server that knows every token and allows nothing.
    fn api() -> (Client, Reviews) {
        let reviews = Reviews::default();
        let log = reviews.clone();
        let server = Service::http(move |request| {
            let mut review = request.json();
            log.lock().push(review["spec"].clone());
            let user = json!({"username": "ada", "uid": "7", "extra": {"scopes": [review["spec"]["token"]]}});
            review["status"] = json!({"allowed": false, "authenticated": true, "user": user});
            Answer::json(&review)
        });
        (Client::from_config(kube::Config::new(server.url.parse().unwrap()), "test").unwrap(), reviews)
    }

    /// A new CA in PEM, and a certificate from it.
    fn issued() -> (String, [CertificateDer<'static>; 1]) {
        let ca = Certificate::ca("ca");
        let leaf = Draft::default().common_name("ada").signed_by(&ca);
        (ca.pem, [leaf.der])
    }

    #[tokio::test]
    async fn reviews_name_the_whole_user_and_are_not_shared_between_tokens() {
        let (client, reviews) = api();
        let callers = Delegated::new(client, Settings::default(), None);
        for (scheme, token) in [("Bearer", "wide"), ("bearer", "narrow")] {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, format!("{scheme} {token}").parse().unwrap());
            let user = callers.user(&headers, &[]).await.ok().unwrap();
            assert!(!callers.allows(&user, "get".into(), SubjectAccessReviewSpec::default()).await.unwrap());
            let asked = reviews.lock().pop().unwrap();
            assert_eq!((&asked["uid"], &asked["extra"]), (&json!("7"), &json!({"scopes": [token]})));
        }
    }

    #[tokio::test]
    async fn the_api_server_can_refuse_an_administrator() {
        let admin = User { name: "admin".into(), groups: vec!["system:masters".into()], ..User::default() };
        let trusting = Settings { trusts_masters: true, ..Settings::default() };
        for (settings, want) in [(Settings::default(), false), (trusting, true)] {
            let callers = Delegated::new(api().0, settings, None);
            let allowed = callers.allows(&admin, "get".into(), SubjectAccessReviewSpec::default()).await;
            assert_eq!(allowed.unwrap(), want);
        }
    }

    #[tokio::test]
    async fn a_certificate_ends_with_its_ca_on_a_connection_that_is_open() {
        let directory = tempfile::tempdir().unwrap();
        let (file, (ca, chain), headers) = (directory.path().join("ca.crt"), issued(), HeaderMap::new());
        std::fs::write(&file, ca).unwrap();
        let callers = Delegated::new(api().0, Settings::default(), Some(file.clone()));
        let user = callers.user(&headers, &chain).await.ok().unwrap();
        assert!(user.name == "ada" && user.extra[CREDENTIAL_ID][0].starts_with("X509SHA256="));
        std::fs::write(&file, "").unwrap();
        assert!(callers.user(&headers, &chain).await.is_ok(), "a file that is being written changes nothing");
        std::fs::write(&file, issued().0).unwrap();
        assert!(matches!(callers.user(&headers, &chain).await, Err(Unknown::Unauthorized)));
    }
}
