//! Authentication: front-proxy headers, client certificates, then bearer tokens; without credentials, anonymous.

pub mod bootstrap_token;
pub mod configuration;
pub mod impersonation;
pub mod jwt;
pub mod legacy_token;
pub mod node_holder;
pub mod rejections;
pub mod request_header;
pub mod returning_node;
pub mod service_account;
pub mod token_cache;
pub mod token_error;
pub mod token_file;
pub mod trust;
pub mod webhook;
pub mod x509;

use std::sync::Arc;

use apimachinery::clock::Clock;
use apimachinery::status::Status;
use apimachinery::user::{ALL_AUTHENTICATED, ALL_UNAUTHENTICATED, UserInfo};
use arc_swap::ArcSwap;
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::FutureExt;
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};

use crate::http::{request_info, websocket};
use crate::interfaces::{Authenticator, Credentials, Notes, Objects, Recognized};
use token_cache::{Outcome, TokenCache};
use token_error::{TokenError, Unauthenticated};

const WEBSOCKET_TOKEN_PREFIX: &[u8] = b"base64url.bearer.authorization.k8s.io.";

/// Tries each authenticator in turn; the first that recognizes the credentials decides.
pub struct Chain {
    pub trust: Arc<ArcSwap<trust::Trust>>,
    pub objects: Arc<dyn Objects>,
    pub rejections: rejections::Rejections,
    pub legacy_tokens: Option<legacy_token::LegacyTokens>,
    pub service_accounts: Option<Arc<service_account::ServiceAccounts>>,
    pub bootstrap_tokens: Option<bootstrap_token::BootstrapTokens>,
    pub jwt: Option<(Arc<jwt::Reloading>, TokenCache)>,
    pub webhook: Option<webhook::TokenWebhook>,
    pub anonymous: configuration::Anonymous,
    /// This API server's audiences.
    pub audiences: Vec<String>,
}

impl Chain {
    fn unless_replaced(
        &self,
        certificates: &x509::ClientCertificates,
        user: UserInfo,
        chain: &[Vec<u8>],
    ) -> Result<UserInfo, Status> {
        let Some(refusal) = node_holder::refusal(&*self.objects, certificates, &user, chain) else {
            return Ok(authenticated(user));
        };
        self.rejections.log("client certificate", &refusal.message);
        Err(refusal)
    }

    /// The outcome for a node that asks for the successor of its expired certificate; `None` for any other request.
    fn returning_node(
        &self,
        trust: &trust::Trust,
        credentials: &Credentials<'_>,
    ) -> Option<Result<UserInfo, Status>> {
        if credentials.path != returning_node::PATH {
            return None;
        }
        let outcome = returning_node::authenticate(trust, &*self.objects, credentials.peer_certificates)?;
        if let Err(refusal) = &outcome {
            self.rejections.log("client certificate", &refusal.message);
        }
        Some(outcome.map(authenticated))
    }

    /// Returns a bearer token's user and the subset of `audiences` it is valid for, or why it was rejected.
    pub async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
        notes: &mut Notes,
    ) -> Result<(UserInfo, Vec<String>), Unauthenticated> {
        // Tokens without audiences are valid only for this server.
        let own: Vec<String> = audiences.iter().filter(|a| self.audiences.contains(a)).cloned().collect();
        let known = self.trust.load().token_user(token);
        if let Some(user) = known
            && !own.is_empty()
        {
            return Ok((user, own));
        }
        let mut errors: Vec<TokenError> = Vec::new();
        let mut take = |outcome: Outcome| match outcome {
            Ok(found) => found,
            Err(why) => {
                if !errors.contains(&why) {
                    errors.push(why);
                }
                None
            }
        };
        if let Some(found) =
            self.legacy_tokens.as_ref().and_then(|l| take(l.authenticate(token, audiences, notes)))
        {
            return Ok(found);
        }
        if let Some(found) =
            self.service_accounts.as_ref().and_then(|s| take(s.authenticate(token, audiences, notes)))
        {
            return Ok(found);
        }
        if let Some(user) = self.bootstrap_tokens.as_ref().and_then(|b| b.user(token))
            && !own.is_empty()
        {
            return Ok((user, own));
        }
        // Authenticators that may call external services come last.
        if let Some((issuers, cache)) = &self.jwt
            && !own.is_empty()
        {
            let look_up = || {
                let (issuers, token, own) = (issuers.clone(), token.to_owned(), own.clone());
                async move { Ok(issuers.authenticate(&token).await?.map(|user| (user, own))) }.boxed()
            };
            if let Some(found) = take(cache.get(token, &own, look_up).await) {
                return Ok(found);
            }
        }
        if let Some(webhook) = &self.webhook
            && let Some(found) = take(webhook.authenticate(token, audiences).await)
        {
            return Ok(found);
        }
        Err(if errors.is_empty() { Unauthenticated::Unrecognized } else { Unauthenticated::Failed(errors) })
    }
}

/// The request's token; an error if it has one that cannot be read.
fn bearer_token(headers: &http::HeaderMap) -> Result<Option<String>, Status> {
    if let Some(value) = headers.get(AUTHORIZATION)
        && let Some((scheme, token)) = String::from_utf8_lossy(value.as_bytes()).trim().split_once(' ')
        && scheme.eq_ignore_ascii_case("bearer")
    {
        return Ok(Some(token.trim().to_owned()));
    }
    if !websocket::asked_for(headers) {
        return Ok(None);
    }
    // Browsers cannot set headers on WebSockets; they put the token among the subprotocols.
    let (tokens, others) = subprotocols(headers);
    match tokens[..] {
        [] => Ok(None),
        // A handshake names one of the client's subprotocols, which must not be the token.
        [token] if !others.is_empty() => {
            let bytes = URL_SAFE_NO_PAD.decode(&token[WEBSOCKET_TOKEN_PREFIX.len()..]).ok();
            bytes.and_then(|bytes| String::from_utf8(bytes).ok()).map(Some).ok_or_else(Status::unauthorized)
        }
        _ => Err(Status::unauthorized()),
    }
}

/// The WebSocket subprotocols that carry a token, and the others.
fn subprotocols(headers: &http::HeaderMap) -> (Vec<&[u8]>, Vec<&[u8]>) {
    request_info::items(headers, SEC_WEBSOCKET_PROTOCOL)
        .partition(|item| item.starts_with(WEBSOCKET_TOKEN_PREFIX))
}

/// Adds the group every authenticated user is in.
pub fn authenticated(mut user: UserInfo) -> UserInfo {
    let decided = user.in_group(ALL_AUTHENTICATED) || user.in_group(ALL_UNAUTHENTICATED);
    if !decided && user.name != apimachinery::user::ANONYMOUS {
        user.groups.push(ALL_AUTHENTICATED.to_owned());
    }
    user
}

#[async_trait]
impl Authenticator for Chain {
    async fn authenticate(
        &self,
        credentials: Credentials<'_>,
        notes: &mut Notes,
    ) -> Result<UserInfo, Status> {
        let mut rejected = false;
        {
            let trust = self.trust.load();
            if let Some(request_header) = &trust.request_header {
                match request_header.user(&credentials) {
                    Ok(Some(_)) if trust.is_revoked_chain(credentials.peer_certificates) => rejected = true,
                    Ok(Some(user)) => return Ok(authenticated(user)),
                    Ok(None) => {}
                    Err(request_header::NotAllowed) => rejected = true,
                }
            }
            if let Some(x509) = &trust.x509
                && !credentials.peer_certificates.is_empty()
            {
                let why = match x509.user(credentials.peer_certificates) {
                    Ok(user) if trust.is_revoked(&user) => {
                        format!("this certificate of {} is revoked", user.name)
                    }
                    Ok(user) => return self.unless_replaced(x509, user, credentials.peer_certificates),
                    Err(why) => match self.returning_node(&trust, &credentials) {
                        Some(outcome) => return outcome,
                        None => why.to_string(),
                    },
                };
                self.rejections.log("client certificate", &why);
                rejected = true;
            }
        }
        if let Some(token) = bearer_token(credentials.headers)? {
            return match self.authenticate_token(&token, &self.audiences, notes).await {
                Ok((user, _)) => Ok(authenticated(user)),
                Err(why) => {
                    tracing::debug!(%why, "Unable to authenticate the request");
                    Err(Status::unauthorized())
                }
            };
        }
        if rejected || !self.anonymous.admits(credentials.path) {
            return Err(Status::unauthorized());
        }
        Ok(UserInfo::anonymous())
    }

    fn recognizes(
        &self,
        headers: &http::HeaderMap,
        certificates: &[Vec<u8>],
        began: jiff::Timestamp,
    ) -> Recognized {
        let began = Clock::from_fn(move || began);
        let trust = self.trust.load();

        let token = bearer_token(headers).ok().flatten().is_some_and(|token| {
            trust.token_user(&token).is_some()
                || self.service_accounts.as_ref().is_some_and(|accounts| accounts.recognizes(&token))
                || self.legacy_tokens.as_ref().is_some_and(|tokens| tokens.recognizes(&token))
                || self.jwt.as_ref().is_some_and(|(issuers, _)| issuers.admits_claims(&token))
                || self
                    .bootstrap_tokens
                    .as_ref()
                    .is_some_and(|tokens| tokens.user_at(&token, &began).is_some())
        });
        Recognized { certificate: trust.accepts_at(certificates, &began, &*self.objects), token }
    }

    fn has_own_token(&self, headers: &http::HeaderMap, user: &str) -> bool {
        let Ok(Some(token)) = bearer_token(headers) else { return false };
        self.trust.load().own_tokens.get(&token).is_some_and(|own| own.name == user)
    }

    fn remove_credentials(&self, headers: &mut http::HeaderMap) {
        let trust = self.trust.load();
        let claims_identity = |name: &str| {
            name == AUTHORIZATION
                || name.starts_with("impersonate-")
                || name.starts_with("x-remote-")
                || trust.request_header.as_ref().is_some_and(|proxy| proxy.reads(name))
        };
        let names: Vec<_> = headers.keys().filter(|name| claims_identity(name.as_str())).cloned().collect();
        for name in names {
            headers.remove(name);
        }
        let (tokens, others) = subprotocols(headers);
        if !tokens.is_empty() {
            match http::HeaderValue::from_bytes(&others.join(&b", "[..])) {
                Ok(others) if !others.is_empty() => headers.insert(SEC_WEBSOCKET_PROTOCOL, others),
                _ => headers.remove(SEC_WEBSOCKET_PROTOCOL),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_bearer_tokens() {
        for (name, value, want) in [
            ("authorization", "Bearer abc", Some("abc")),
            ("authorization", "bearer  abc ", Some("abc")),
            ("authorization", "Basic abc", None),
            ("authorization", "Bearer ", None),
        ] {
            let mut headers = http::HeaderMap::new();
            headers.insert(http::HeaderName::from_static(name), value.parse().unwrap());
            assert_eq!(bearer_token(&headers).unwrap().as_deref(), want, "{value}");
        }
    }

    #[test]
    fn a_subprotocol_carries_one_token_and_only_for_a_websocket() {
        for (upgrade, protocols, want) in [
            ("websocket", "chat, T.YWJj", Ok(Some("abc"))),
            ("websocket", "chat", Ok(None)),
            ("SPDY/3.1", "chat, T.YWJj", Ok(None)),
            ("websocket", "T.YWJj", Err(401)),
            ("websocket", "chat, T.YWJj, T.YWJk", Err(401)),
            ("websocket", "chat, T.!", Err(401)),
        ] {
            let mut headers = http::HeaderMap::new();
            headers.insert("connection", "Upgrade".parse().unwrap());
            headers.insert("upgrade", upgrade.parse().unwrap());
            let offered = protocols.replace("T.", "base64url.bearer.authorization.k8s.io.");
            headers.insert(SEC_WEBSOCKET_PROTOCOL, offered.parse().unwrap());
            let got = bearer_token(&headers).map_err(|status| status.code);
            assert_eq!(got, want.map(|token| token.map(str::to_owned)), "{upgrade} {protocols}");
        }
    }

    #[test]
    fn a_user_who_is_marked_unauthenticated_stays_so() {
        let user =
            UserInfo { name: "a".into(), groups: vec![ALL_UNAUTHENTICATED.into()], ..UserInfo::default() };
        assert!(!authenticated(user).in_group(ALL_AUTHENTICATED));
    }
}
