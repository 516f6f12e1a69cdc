//! Keeps a client with its endpoint, by a cookie.

use std::net::SocketAddr;
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use k8s_openapi::jiff::Timestamp;

use crate::config::backend::{Backend, Choice, fingerprint, key_of};
use crate::config::headers::cookie;

/// How many keys are tried for one that leads to a given endpoint.
const KEYS_MAX: usize = 256;

#[derive(Clone, Debug)]
pub struct Affinity {
    pub cookie: String,
    /// New endpoints take no sessions from the others.
    pub persistent: bool,
    /// A session moves for good when its endpoint fails.
    pub change_on_failure: bool,
    /// That of the rule by default.
    pub path: Option<String>,
    pub expires: Option<Duration>,
    /// `Secure` is set for plain requests too.
    pub secure: bool,
    /// Further attributes, each after `; `.
    pub attributes: String,
}

impl Affinity {
    /// The session that a request has with `backend`.
    pub fn session(&self, request: &HeaderMap, backend: &Backend) -> Option<Choice> {
        let (key, of) = cookie(request, &self.cookie)?.split_once('|')?;
        let [key, of] = [key, of].map(|number| u64::from_str_radix(number, 16).ok());
        key.filter(|_| of == Some(key_of(&backend.name))).map(|key| self.choice(key))
    }

    fn choice(&self, key: u64) -> Choice {
        if self.persistent { Choice::Endpoint(key) } else { Choice::Key(key) }
    }

    pub fn new_session(&self) -> Choice {
        self.choice(rand::random())
    }

    /// The key for a new cookie, if the client needs one now that `used` has answered.
    pub fn new_key(
        &self,
        choice: Choice,
        is_new: bool,
        addresses: &[SocketAddr],
        used: SocketAddr,
    ) -> Option<u64> {
        let leads_to = |choice: Choice| choice.among(addresses).map(|at| addresses[at]);
        match (choice, leads_to(choice)) {
            (_, Some(own)) if !is_new && (own == used || !self.change_on_failure) => None,
            (Choice::Key(key), own) => {
                let keys =
                    std::iter::repeat_with(rand::random).take(if own == Some(used) { 0 } else { KEYS_MAX });
                Some(keys.into_iter().find(|key| leads_to(Choice::Key(*key)) == Some(used)).unwrap_or(key))
            }
            _ => Some(fingerprint(used)),
        }
    }

    /// The value of `Set-Cookie`.
    pub fn set_cookie(
        &self,
        key: u64,
        backend: &Backend,
        rule_path: &str,
        secure: bool,
    ) -> Option<HeaderValue> {
        let path = self.path.as_deref().unwrap_or(rule_path);
        let mut out = format!("{}={key:x}|{:x}", self.cookie, key_of(&backend.name));
        if let Some(at) = self.expires.and_then(|after| Timestamp::now().checked_add(after).ok()) {
            out += &at.strftime("; Expires=%a, %d %b %Y %H:%M:%S GMT").to_string();
        }
        let secure = if secure || self.secure { "; Secure" } else { "" };
        HeaderValue::from_bytes(format!("{out}{}; Path={path}{secure}; HttpOnly", self.attributes).as_bytes())
            .ok()
    }
}
