//! Requests for the manifests, blobs and tags of one repository at one endpoint: logins, redirects and rate limits.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::*;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION, USER_AGENT, WWW_AUTHENTICATE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use jiff::Timestamp;
use outbound::{Body, Client};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use url::{Origin, Url};

use super::Login;
use super::endpoints::Endpoint;
use crate::reference::Tag;

const ACCEPTED_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, */*";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const BODY_BYTES_MAX: usize = 4 << 20;
const REDIRECTS_MAX: usize = 5;
/// For how long a request is repeated. If a registry asks for a longer pause, its other images stay unchecked.
const PATIENCE: Duration = Duration::from_secs(30);
/// The least time for which a registry is left alone after it has limited every repetition of a request.
const LIMITED_FOR: Duration = Duration::from_secs(60);

/// What the sessions of one command have learned about the hosts that fail.
#[derive(Default)]
pub struct FailingHosts {
    rate_limits: RateLimits,
    /// The origins that have answered no repetition of their last request. They get one attempt for each further request,
    /// so that a dead mirror does not delay every image.
    unreachable: Mutex<HashSet<Origin>>,
}

/// The hosts whose rate limit is reached.
#[derive(Default)]
struct RateLimits(Mutex<BTreeMap<String, Limit>>);

#[derive(Clone, Copy)]
struct Limit {
    /// When the host may be asked again.
    until: Instant,
    /// False if the host has named no time, so that `until` is only a guess.
    has_named_a_time: bool,
}

impl RateLimits {
    fn check(&self, host: &str) -> Result<()> {
        let Some(limit) = self.0.lock().get(host).copied() else { return Ok(()) };
        let pause = limit.until.saturating_duration_since(Instant::now());
        if pause.is_zero() {
            return Ok(());
        }

        ensure!(limit.has_named_a_time, "its rate limit is reached, and it does not say for how long");
        bail!("its rate limit is reached; try again in {} min", pause.as_secs().div_ceil(60).max(1))
    }

    fn record(&self, host: &str, refusal: &Response<Bytes>) {
        let requested = retry::requested_pause(refusal, Timestamp::now());
        let until = Instant::now() + requested.unwrap_or_default().max(LIMITED_FOR);
        self.0.lock().insert(host.to_owned(), Limit { until, has_named_a_time: requested.is_some() });
    }
}

/// The header `Authorization` for each origin that has asked for one. No other origin gets it.
type Authorizations = HashMap<Origin, String>;

/// The response at the end of a request's redirects.
pub struct Reply {
    pub url: Url,
    pub response: Response<Bytes>,
}

/// Whether a request has failed on its way, and may succeed a moment later.
fn is_transient(error: &anyhow::Error) -> bool {
    use outbound::Error::{
        Dial, HandshakeTimeout, Http, Http2, Invalid, Lookup, NoAddress, NotTls, Proxy, Tls,
    };

    match error.downcast_ref() {
        Some(Lookup { .. } | Dial { .. } | Proxy(_) | HandshakeTimeout | Http2(_)) => true,
        Some(Http(error)) => !error.is_parse(),
        // The TLS library reports all of its refusals as invalid data.
        Some(Tls(error)) => error.kind() != ErrorKind::InvalidData,
        Some(Invalid(_) | NoAddress | NotTls) => false,
        None => error.is::<Elapsed>() || error.is::<RequestTimeout>(),
    }
}

/// The status 408, by which a host asks for the request again.
#[derive(Debug)]
struct RequestTimeout;

impl std::fmt::Display for RequestTimeout {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "it answers {}", StatusCode::REQUEST_TIMEOUT)
    }
}

pub fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

pub struct Session<'a> {
    endpoint: Endpoint,
    tag: &'a Tag,
    clients: Vec<Client>,
    hosts: &'a FailingHosts,
    authorizations: Authorizations,
}

impl<'a> Session<'a> {
    pub fn new(endpoint: Endpoint, tag: &'a Tag, hosts: &'a FailingHosts) -> Result<Session<'a>> {
        // Making the clients takes a while, and would be in vain.
        hosts.rate_limits.check(&endpoint.host)?;
        Ok(Session {
            clients: endpoint.clients()?,
            endpoint,
            tag,
            hosts,
            authorizations: Authorizations::new(),
        })
    }

    /// Asks for the head of the tag's manifest, with the logins that this needs.
    pub async fn open(&mut self, logins: &[Login]) -> Result<Response<Bytes>> {
        let url = self.url(&format!("manifests/{}", self.tag.tag))?;
        let Reply { response, .. } = self.authenticate(Method::HEAD, url, logins).await?;
        match response.status().as_u16() {
            200 => Ok(response),
            404 => bail!("it has no such tag"),
            _ => bail!("it answers {}", response.status()),
        }
    }

    /// Makes the session's first request, and answers the challenge of each host on the way. Fails if access is refused.
    ///
    /// The endpoint gets each login, and then none. The logins are not meant for a host to which it redirects.
    pub async fn authenticate(&mut self, method: Method, url: Url, logins: &[Login]) -> Result<Reply> {
        let own = url.origin();
        let mut reply = self.send(method.clone(), url.clone(), &self.authorizations, "").await?;

        let mut challengers = HashSet::new();
        while reply.response.status() == StatusCode::UNAUTHORIZED
            && challengers.len() <= REDIRECTS_MAX
            && challengers.insert(reply.url.origin())
        {
            let challenger = reply.url.origin();
            let challenge = header(&reply.response, WWW_AUTHENTICATE.as_str()).to_owned();
            let offered = if challenger == own { logins } else { &[] };

            for login in offered.iter().map(Some).chain([None]) {
                let Some(authorization) = self.answer(&challenge, login).await? else { continue };
                self.authorizations.insert(challenger.clone(), authorization);
                reply = self.send(method.clone(), url.clone(), &self.authorizations, "").await?;
                if reply.response.status().is_success() || reply.url.origin() != challenger {
                    break;
                }
            }
        }

        let origin = reply.url.origin();
        match reply.response.status().as_u16() {
            401 | 403 if origin != own => bail!(
                "it redirects to {}, which demands a login, or has no such repository",
                origin.ascii_serialization()
            ),
            401 | 403 if logins.is_empty() => bail!("it demands a login, or has no such repository"),
            401 | 403 => bail!("it refuses the login, or has no such repository"),
            _ => Ok(reply),
        }
    }

    /// `reference` is a tag or a digest.
    pub async fn manifest(&self, method: Method, reference: &str) -> Result<Response<Bytes>> {
        let url = self.url(&format!("manifests/{reference}"))?;
        Ok(self.send(method, url, &self.authorizations, "").await?.response)
    }

    pub async fn get(&self, url: Url) -> Result<Reply> {
        self.send(Method::GET, url, &self.authorizations, "").await
    }

    /// The same session, whose failures are noted in `hosts` from now on.
    pub fn noting_failures_in(self, hosts: &'a FailingHosts) -> Session<'a> {
        Session { hosts, ..self }
    }

    /// The URL of a path within the repository, such as `tags/list`.
    pub fn url(&self, path: &str) -> Result<Url> {
        Ok(self.for_registry(Url::parse(&format!("{}/{}/{path}", self.endpoint.api, self.tag.repository))?))
    }

    /// Adds the parameter from which a mirror of several registries learns which one is meant.
    pub fn for_registry(&self, mut url: Url) -> Url {
        let registry = &self.tag.registry;
        let is_mirror = self.endpoint.host.trim_start_matches("registry-1.") != registry;
        if is_mirror && url.query_pairs().all(|(name, _)| name != "ns") {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        url
    }

    /// The header `Authorization` for a challenge. `None` if this login does not get one.
    async fn answer(&self, challenge: &str, login: Option<&Login>) -> Result<Option<String>> {
        let basic = login.filter(|login| !login.username.is_empty()).map(|login| {
            format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", login.username, login.password)))
        });
        let (scheme, parameters) = parse_challenge(challenge);
        if scheme != "bearer" {
            return Ok(basic);
        }

        let mut realm = Url::parse(parameters.get("realm").context("its challenge names no token service")?)?;
        ensure!(
            realm.scheme() == "https" || self.endpoint.api.starts_with("http://"),
            "its token service does not use HTTPS"
        );
        let scope = format!("repository:{}:pull", self.tag.repository);
        let mut fields = vec![("scope", parameters.get("scope").unwrap_or(&scope).as_str())];
        fields.extend(parameters.get("service").map(|service| ("service", service.as_str())));

        let Reply { response, .. } =
            if let Some(login) = login.filter(|login| !login.identity_token.is_empty()) {
                fields.extend([("grant_type", "refresh_token"), ("client_id", "isopod")]);
                fields.push(("refresh_token", login.identity_token.as_str()));
                let form = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
                self.send(Method::POST, realm, &Authorizations::new(), &form).await?
            } else {
                realm.query_pairs_mut().extend_pairs(fields);
                let login = basic.map(|basic| (realm.origin(), basic)).into_iter().collect();
                self.send(Method::GET, realm, &login, "").await?
            };
        if response.status().is_client_error() {
            return Ok(None);
        }

        #[derive(Deserialize)]
        struct Grant {
            token: Option<String>,
            access_token: Option<String>,
        }
        let grant = serde_json::from_slice::<Grant>(response.body()).ok();
        let token = grant.and_then(|grant| grant.token.or(grant.access_token));
        let token = token
            .with_context(|| format!("its token service answers {} without a token", response.status()))?;
        Ok(Some(format!("Bearer {token}")))
    }

    /// Follows redirects, and asks with GET where HEAD is not allowed.
    async fn send(
        &self,
        method: Method,
        mut url: Url,
        authorizations: &Authorizations,
        form: &str,
    ) -> Result<Reply> {
        let host = &self.endpoint.host;
        for _ in 0..=REDIRECTS_MAX {
            let origin = url.origin();
            let authorization = authorizations.get(&origin).map(String::as_str);
            let mut response = self.exchange_with_retries(&method, &url, authorization, form).await?;
            if method == Method::HEAD && response.status() == StatusCode::METHOD_NOT_ALLOWED {
                response = self.exchange_with_retries(&Method::GET, &url, authorization, form).await?;
            }
            tracing::debug!(%method, host = url.host_str(), path = url.path(), status = %response.status(), "asked a registry");

            if response.status() == StatusCode::TOO_MANY_REQUESTS {
                self.hosts.rate_limits.record(host, &response);
                self.hosts.rate_limits.check(host)?;
            }
            if !response.status().is_redirection() || !form.is_empty() {
                return Ok(Reply { url, response });
            }
            url = url.join(header(&response, LOCATION.as_str()))?;
        }
        bail!("it keeps redirecting the request")
    }

    /// Repeats a request whose failure may pass.
    async fn exchange_with_retries(
        &self,
        method: &Method,
        url: &Url,
        authorization: Option<&str>,
        form: &str,
    ) -> Result<Response<Bytes>> {
        let attempt = || async {
            self.hosts.rate_limits.check(&self.endpoint.host)?;
            let exchange = self.exchange(method, url, authorization, form);
            let response =
                tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.context("it does not answer")??;
            ensure!(response.status() != StatusCode::REQUEST_TIMEOUT, RequestTimeout);
            Ok(response)
        };
        let was_unreachable = self.hosts.unreachable.lock().contains(&url.origin());
        let outcome = retry::send(PATIENCE, |error| !was_unreachable && is_transient(error), attempt).await;

        let mut unreachable = self.hosts.unreachable.lock();
        if outcome.as_ref().is_err_and(is_transient) {
            unreachable.insert(url.origin());
        } else {
            unreachable.remove(&url.origin());
        }
        outcome
    }

    async fn exchange(
        &self,
        method: &Method,
        url: &Url,
        authorization: Option<&str>,
        form: &str,
    ) -> Result<Response<Bytes>> {
        let mut outcome = Err(outbound::Error::NoAddress);
        for client in &self.clients {
            let mut request = Request::builder().method(method).uri(url.as_str());
            request = request.header(USER_AGENT, "isopod-update").header(ACCEPT, ACCEPTED_TYPES);
            if let Some(authorization) = authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            if !form.is_empty() {
                request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            }

            outcome = client.send(request.body(Body::Whole(form.to_owned().into()))?).await;
            if !outcome.as_ref().is_err_and(outbound::Error::is_untrusted) {
                break;
            }
        }

        let (head, body) = outcome?.into_parts();
        let body =
            Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|error| match error.downcast() {
                Ok(broken) => outbound::Error::Http(*broken).into(),
                Err(error) => anyhow::Error::from_boxed(error),
            })?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

/// The scheme in lower case, and the parameters. A quoted value may have commas.
fn parse_challenge(text: &str) -> (String, BTreeMap<String, String>) {
    let (scheme, mut rest) = text.trim().split_once(' ').unwrap_or((text, ""));
    let mut parameters = BTreeMap::new();

    while let Some((name, after)) = rest.split_once('=') {
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => after.split_once(',').unwrap_or((after, "")),
        };
        parameters.insert(name.trim_matches([',', ' ']).to_lowercase(), value.to_owned());
        rest = after;
    }
    (scheme.to_lowercase(), parameters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_is_advised_for_a_registry_that_names_none() {
        let limits = RateLimits::default();

        limits.record("a.test", &Response::new(Bytes::new()));

        let error = limits.check("a.test").unwrap_err().to_string();
        assert_eq!(error, "its rate limit is reached, and it does not say for how long");
    }

    #[test]
    fn a_failed_lookup_is_repeated_and_a_refused_certificate_is_not() {
        let lookup = outbound::Error::Lookup { host: "a.test".into(), error: ErrorKind::Other.into() };
        assert!(is_transient(&lookup.into()));
        assert!(is_transient(&outbound::Error::Tls(ErrorKind::ConnectionReset.into()).into()));
        assert!(!is_transient(&outbound::Error::Tls(ErrorKind::InvalidData.into()).into()));
    }

    /// Asks a port that accepts connections and never answers, or else refuses them. Returns the seconds of two requests.
    async fn durations_of_failures(is_listening: bool) -> Vec<u64> {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let registry = socket.local_addr().unwrap().to_string();
        let _port = if is_listening { Ok(socket.listen(16).unwrap()) } else { Err(socket) };
        let tag = Tag { registry, repository: "app".into(), tag: "1".into() };
        let hosts = FailingHosts::default();

        let mut seconds = Vec::new();
        for _ in 0..2 {
            let endpoint = super::super::endpoints::of_registry(None, &tag.registry).unwrap().remove(0);
            let mut session = Session::new(endpoint, &tag, &hosts).unwrap();
            let began = Instant::now();
            session.open(&[]).await.unwrap_err();
            seconds.push(began.elapsed().as_secs());
        }
        seconds
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_is_repeated_until_the_host_counts_as_unreachable() {
        assert_eq!(durations_of_failures(true).await, [41, 20]);
    }

    #[tokio::test]
    async fn a_refused_connection_is_repeated_until_the_host_counts_as_unreachable() {
        let seconds = durations_of_failures(false).await;
        assert!(seconds[0] >= 4 && seconds[1] < seconds[0], "{seconds:?}");
    }

    #[test]
    fn a_quoted_parameter_of_a_challenge_may_have_commas() {
        let (scheme, parameters) = parse_challenge(
            r#"Bearer realm="https://a.test/t?x=1", service=hub,scope="repository:a:pull,push""#,
        );

        assert_eq!(scheme, "bearer");
        assert!(parameters.values().eq(["https://a.test/t?x=1", "repository:a:pull,push", "hub"]));
    }
}
