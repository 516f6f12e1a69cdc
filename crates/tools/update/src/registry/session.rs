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
/// For how long a request to a registry is retried after a transient failure, such as a timeout or a rate limit. If a
/// registry asks for a longer pause, its other images stay unchecked.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// The shortest time for which a registry gets no requests, after it has answered every retry of a request with 429 Too
/// Many Requests.
const RATE_LIMIT_PAUSE_MIN: Duration = Duration::from_secs(60);

/// The registry hosts that are rate-limited or unreachable. The sessions of one round of requests share this, so that
/// each host's failure is waited for only once.
#[derive(Default)]
pub struct FailingHosts {
    rate_limits: RateLimits,
    /// The origins that did not answer their last request, nor any of its retries. They get only one attempt for each
    /// further request, so that a dead mirror does not delay every image.
    unreachable: Mutex<HashSet<Origin>>,
}

/// The pause of each host that has reported a rate limit, by host name.
#[derive(Default)]
struct RateLimits(Mutex<BTreeMap<String, Limit>>);

/// A pause in the requests to a host that has reported a rate limit.
#[derive(Clone, Copy)]
struct Limit {
    /// When the host may be asked again.
    until: Instant,
    /// False if the host has named no time, so that `until` is only a guess.
    has_named_a_time: bool,
}

impl RateLimits {
    /// Fails if the host's rate limit still forbids requests.
    fn check(&self, host: &str) -> Result<()> {
        let Some(limit) = self.0.lock().get(host).copied() else { return Ok(()) };
        let pause = limit.until.saturating_duration_since(Instant::now());
        if pause.is_zero() {
            return Ok(());
        }

        ensure!(limit.has_named_a_time, "its rate limit is reached, and it does not say for how long");
        bail!("its rate limit is reached; try again in {} min", pause.as_secs().div_ceil(60).max(1))
    }

    /// Starts a pause for the host, after its `refusal` with 429 Too Many Requests.
    fn record(&self, host: &str, refusal: &Response<Bytes>) {
        let requested = retry::requested_pause(refusal, Timestamp::now());
        let until = Instant::now() + requested.unwrap_or_default().max(RATE_LIMIT_PAUSE_MIN);
        self.0.lock().insert(host.to_owned(), Limit { until, has_named_a_time: requested.is_some() });
    }
}

/// The value of the header `Authorization` for each origin that has demanded a login. Each value is sent only to its
/// own origin.
type Authorizations = HashMap<Origin, String>;

/// The final response to a request, after all redirects, and the URL that gave it.
pub struct Reply {
    pub url: Url,
    pub response: Response<Bytes>,
}

/// Whether the error is a network failure or a timeout, after which a retry may succeed. False for a refused
/// certificate or a malformed response.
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

/// The error for the status 408 Request Timeout, by which a host asks for the request again.
#[derive(Debug)]
struct RequestTimeout;

impl std::fmt::Display for RequestTimeout {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "it answers {}", StatusCode::REQUEST_TIMEOUT)
    }
}

/// Returns the value of a response's header. It is empty if the header is missing or is not text.
pub fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// A series of requests about one tag's repository at one endpoint. It keeps the tokens that its logins have earned.
pub struct Session<'a> {
    endpoint: Endpoint,
    tag: &'a Tag,
    clients: Vec<Client>,
    hosts: &'a FailingHosts,
    authorizations: Authorizations,
}

impl<'a> Session<'a> {
    pub fn new(endpoint: Endpoint, tag: &'a Tag, hosts: &'a FailingHosts) -> Result<Session<'a>> {
        // Making the clients takes a while, which would be wasted on a rate-limited host.
        hosts.rate_limits.check(&endpoint.host)?;
        Ok(Session {
            clients: endpoint.clients()?,
            endpoint,
            tag,
            hosts,
            authorizations: Authorizations::new(),
        })
    }

    /// Logs in if the endpoint demands that, and returns its response to a HEAD request for the tag's manifest. Fails
    /// unless the tag exists.
    pub async fn open(&mut self, logins: &[Login]) -> Result<Response<Bytes>> {
        let url = self.url(&format!("manifests/{}", self.tag.tag))?;
        let Reply { response, .. } = self.authenticate(Method::HEAD, url, logins).await?;
        match response.status().as_u16() {
            200 => Ok(response),
            404 => bail!("it has no such tag"),
            _ => bail!("it answers {}", response.status()),
        }
    }

    /// Makes the session's first request, and answers the login challenge of each host on the way. Fails if access is
    /// refused.
    ///
    /// The endpoint is tried with each of the `logins`, and then anonymously. A host to which the endpoint redirects is
    /// only tried anonymously, because the logins are not meant for it.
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
                let Some(authorization) = self.answer_challenge(&challenge, login).await? else { continue };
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

    /// Requests a manifest of the repository with HEAD or GET. `reference` is a tag or a digest.
    pub async fn manifest(&self, method: Method, reference: &str) -> Result<Response<Bytes>> {
        let url = self.url(&format!("manifests/{reference}"))?;
        Ok(self.send(method, url, &self.authorizations, "").await?.response)
    }

    /// Sends a GET request with the session's authorizations, and follows redirects.
    pub async fn get(&self, url: Url) -> Result<Reply> {
        self.send(Method::GET, url, &self.authorizations, "").await
    }

    /// Returns the same session, which from now on records and looks up failing hosts in `hosts`.
    pub fn noting_failures_in(self, hosts: &'a FailingHosts) -> Session<'a> {
        Session { hosts, ..self }
    }

    /// The URL of a path within the repository, such as `tags/list`.
    pub fn url(&self, path: &str) -> Result<Url> {
        Ok(self.for_registry(Url::parse(&format!("{}/{}/{path}", self.endpoint.api, self.tag.repository))?))
    }

    /// Adds the query parameter `ns` to `url` if the endpoint is a mirror. From it, a mirror of several registries
    /// learns which registry is meant.
    pub fn for_registry(&self, mut url: Url) -> Url {
        let registry = &self.tag.registry;
        let is_mirror = self.endpoint.host.trim_start_matches("registry-1.") != registry;
        if is_mirror && url.query_pairs().all(|(name, _)| name != "ns") {
            url.query_pairs_mut().append_pair("ns", registry);
        }
        url
    }

    /// Returns the value of the header `Authorization` that answers a `WWW-Authenticate` challenge with `login`, or
    /// anonymously for `None`. For a bearer challenge, it fetches a token. Returns `None` if the token service refuses,
    /// or if a basic challenge has no login with a user name.
    async fn answer_challenge(&self, challenge: &str, login: Option<&Login>) -> Result<Option<String>> {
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

    /// Sends a request and follows its redirects, using GET where HEAD is not allowed. `form` is the URL-encoded body,
    /// or empty. A request with a body is not redirected.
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

    /// Sends one request, and retries it after transient failures. An origin that was unreachable before gets no
    /// retries after a network failure. `authorization` is the value of that header, and `form` is the URL-encoded
    /// body, or empty.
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
        let outcome =
            retry::send(RETRY_PERIOD, |error| !was_unreachable && is_transient(error), attempt).await;

        let mut unreachable = self.hosts.unreachable.lock();
        if outcome.as_ref().is_err_and(is_transient) {
            unreachable.insert(url.origin());
        } else {
            unreachable.remove(&url.origin());
        }
        outcome
    }

    /// Sends one request, and reads the whole response. Tries each of the endpoint's clients until one trusts the
    /// server's certificate. `authorization` is the value of that header, and `form` is the URL-encoded body, or empty.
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

/// Splits a `WWW-Authenticate` header into its scheme and its parameters by name. The scheme and the names are in lower
/// case. A quoted value may have commas.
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

    /// Asks a port that accepts connections and never answers, or else refuses them. Returns the seconds of two
    /// requests.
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
