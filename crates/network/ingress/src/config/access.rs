//! Decides whether a client may use an Ingress rule.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use ipnet::IpNet;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use crate::config::external_auth::ExternalAuth;
use crate::config::passwords::Users;
use crate::config::settings::within;

/// Passwords that are checked at once, so that guessing leaves CPU for other requests.
static CHECKING: Semaphore = Semaphore::const_new(2);
/// The time of a check grows with the password's length.
const AUTHORIZATION_BYTES_MAX: usize = 1024;
const REMEMBERED_MAX: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sources {
    /// A client has to be in a range of each list.
    pub allowed: Vec<Vec<IpNet>>,
    pub denied: Vec<IpNet>,
}

#[derive(Debug)]
pub struct Login {
    users: Users,
    /// The value of `WWW-Authenticate`.
    challenge: HeaderValue,
    /// Digests of credentials that were right: browsers send them with every request.
    remembered: Mutex<HashSet<[u8; 32]>>,
    /// One check at a time, so that guesses at one Ingress do not queue up before the logins of others.
    turn: tokio::sync::Mutex<()>,
}

impl Login {
    pub fn new(users: Users, realm: &str) -> Login {
        let realm: String = realm.chars().filter(|c| !c.is_control() && !matches!(c, '"' | '\\')).collect();
        let challenge = HeaderValue::from_bytes(format!("Basic realm=\"{realm}\"").as_bytes());
        let challenge = challenge.unwrap_or(HeaderValue::from_static("Basic"));
        Login { users, challenge, remembered: Mutex::default(), turn: Default::default() }
    }

    async fn admits(self: &Arc<Login>, authorization: Option<&HeaderValue>) -> bool {
        let Some(credentials) = authorization.and_then(credentials) else { return false };
        let digest: [u8; 32] = Sha256::digest(&credentials).into();
        let is_remembered = || self.remembered.lock().contains(&digest);
        if is_remembered() {
            return true;
        }
        let _turn = self.turn.lock().await;
        if is_remembered() {
            return true;
        }
        let (login, permit) = (self.clone(), CHECKING.acquire().await);
        let checking = erased::spawn_blocking(move || {
            let _permit = permit;
            login.users.admit(&credentials)
        });
        let is_right = checking.await.unwrap_or(false);
        let mut remembered = self.remembered.lock();
        if is_right && remembered.len() < REMEMBERED_MAX {
            remembered.insert(digest);
        }
        is_right
    }
}

fn credentials(authorization: &HeaderValue) -> Option<Vec<u8>> {
    let (scheme, encoded) = authorization.to_str().ok()?.split_once(' ')?;
    let is_basic = scheme.eq_ignore_ascii_case("basic") && encoded.len() <= AUTHORIZATION_BYTES_MAX;
    is_basic.then(|| STANDARD.decode(encoded.trim()).ok())?
}

#[derive(Debug)]
pub enum Access {
    /// The Ingress asks for a restriction that cannot be enforced.
    Closed,
    Restricted {
        sources: Sources,
        login: Option<Arc<Login>>,
        external: Option<Box<ExternalAuth>>,
        /// An allowed address or one of the logins is enough.
        either: bool,
    },
}

#[derive(Debug)]
pub enum Refusal {
    Closed,
    Forbidden,
    /// With the value of `WWW-Authenticate`.
    Unauthorized(HeaderValue),
}

/// The kinds of restriction, from the weakest to the strictest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strictness {
    DenyList,
    AllowList,
    Login,
    Closed,
}

impl Access {
    /// The strictest kind of restriction that every request has to pass.
    pub fn strictness(&self) -> Strictness {
        let Access::Restricted { sources, either, .. } = self else { return Strictness::Closed };

        let has_allow_list = !sources.allowed.is_empty();
        let address_suffices = self.is_by_address() || *either && has_allow_list;
        match (address_suffices, has_allow_list) {
            (false, _) => Strictness::Login,
            (true, true) => Strictness::AllowList,
            (true, false) => Strictness::DenyList,
        }
    }

    pub fn external(&self) -> Option<&ExternalAuth> {
        let Access::Restricted { external, .. } = self else { return None };
        external.as_deref()
    }

    pub fn has_login(&self) -> bool {
        matches!(self, Access::Restricted { login: Some(_), .. })
    }

    /// Whether the client's address is all that counts.
    pub fn is_by_address(&self) -> bool {
        matches!(self, Access::Restricted { login: None, external: None, .. })
    }

    /// What remains without the logins; `None` if there are none to leave out.
    pub fn without_logins(&self) -> Option<Access> {
        match self {
            Access::Restricted { sources, .. } if !self.is_by_address() => Some(Access::Restricted {
                sources: sources.clone(),
                login: None,
                external: None,
                either: false,
            }),
            _ => None,
        }
    }

    pub fn admits_address(&self, client: IpAddr) -> bool {
        let Access::Restricted { sources, .. } = self else { return false };
        !within(&sources.denied, client) && sources.allowed.iter().all(|ranges| within(ranges, client))
    }

    /// Returns the service that has yet to agree, if any, with the challenge of a login that would do in its place.
    pub async fn check(
        &self,
        client: IpAddr,
        authorization: Option<&HeaderValue>,
    ) -> Result<Option<(&ExternalAuth, Option<HeaderValue>)>, Refusal> {
        let Access::Restricted { sources, login, either, .. } = self else { return Err(Refusal::Closed) };
        let is_allowed = self.admits_address(client);
        if within(&sources.denied, client) || !(is_allowed || *either && !self.is_by_address()) {
            return Err(Refusal::Forbidden);
        }
        if *either && is_allowed && !sources.allowed.is_empty() {
            return Ok(None);
        }
        let pending = |challenge| self.external().map(|auth| (auth, challenge));
        let Some(login) = login else { return Ok(pending(None)) };
        if login.admits(authorization).await {
            return Ok(pending(None).filter(|_| !*either));
        }
        let instead = pending(Some(login.challenge.clone())).filter(|_| *either);
        instead.map(Some).ok_or_else(|| Refusal::Unauthorized(login.challenge.clone()))
    }
}
