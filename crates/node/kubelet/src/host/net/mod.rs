//! HTTP and TCP clients for probes and hooks: one request with time and size limits, and no certificate verification.

mod http1;
mod tls;

use std::time::Duration;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::net::TcpStream;

/// How long the status line and headers of a response may be, as for Go's client.
const HEAD_BYTES_MAX: u32 = 10 << 20;
/// How much of a response body a probe reads.
const BODY_BYTES_MAX: usize = 10 << 10;
const REDIRECTS_MAX: usize = 10;
/// What a request line cannot carry.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Why a request or connection failed, in the words of Go's client, which users know from events.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("dial tcp {address}: connect: {}", plain(error))]
    Connect { address: String, error: std::io::Error },
    #[error("dial tcp {0}: i/o timeout")]
    ConnectTimeout(String),
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    #[error("stopped after {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error("tls: {0}")]
    Tls(Box<dyn std::error::Error + Send + Sync>),
    #[error("malformed HTTP {part} {text:?}")]
    Malformed { part: &'static str, text: String },
    #[error("net/http: server response headers exceeded {HEAD_BYTES_MAX} bytes; aborted")]
    LargeHead,
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http2(#[from] hyper::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

#[derive(Clone)]
pub struct Target {
    pub https: bool,
    pub host: String,
    pub port: u16,
    pub path: String,
    pub headers: Vec<(String, String)>,
    pub user_agent: String,
}

pub struct Answer {
    pub status: u16,
    pub body: String,
    /// The last redirection led to another host and was not followed.
    pub redirected_away: bool,
}

/// The answer to one request.
struct Response {
    status: u16,
    location: Option<String>,
    /// No more than [`BODY_BYTES_MAX`].
    body: Vec<u8>,
}

/// GETs `target`, following redirections within the same host.
pub async fn get(target: &Target, timeout: Duration) -> Result<Answer, Error> {
    let work = async {
        let mut target = Target { path: first_path(&target.path), ..target.clone() };
        for _ in 0..=REDIRECTS_MAX {
            let Response { status, location, body } = once(&target).await?;
            let body = String::from_utf8_lossy(&body).into_owned();
            let is_redirect = matches!(status, 301..=303 | 307 | 308);
            let Some(location) = location.filter(|location| is_redirect && !location.is_empty()) else {
                return Ok(Answer { status, body, redirected_away: false });
            };
            match redirected(&target, &location) {
                Some(next) => target = next,
                None => return Ok(Answer { status, body, redirected_away: true }),
            }
        }
        Err(Error::TooManyRedirects)
    };
    match tokio::time::timeout(timeout, work).await {
        Ok(result) => result,
        Err(_) => Err(Error::Timeout),
    }
}

/// The scheme with its colon, the authority and the rest of a URL; `None` if it has no authority.
fn split_url(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("//")?;
    let is_scheme =
        scheme.strip_suffix(':').is_some_and(|name| name.bytes().all(|b| b.is_ascii_alphabetic()));
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    (is_scheme || scheme.is_empty()).then_some((scheme, authority, rest))
}

/// Of a whole URL in a probe's `path`, only the path and query count.
fn first_path(given: &str) -> String {
    let path = split_url(given).map_or(given, |(.., rest)| rest);
    format!("/{}", path.strip_prefix('/').unwrap_or(path))
}

/// The path and query that `reference` means on the page `base`.
fn resolve(base: &str, reference: &str) -> String {
    let (path, query) = reference.split_at(reference.find(['?', '#']).unwrap_or(reference.len()));
    let base = base.split_once('?').map_or(base, |(path, _)| path);
    let whole = match path {
        "" => base.to_owned(),
        _ if path.starts_with('/') => path.to_owned(),
        _ => format!("{}/{path}", base.rsplit_once('/').map_or("", |(directory, _)| directory)),
    };
    let mut parts = Vec::new();
    for part in whole.split('/').skip(1) {
        if part == ".." {
            parts.pop();
        } else if part != "." {
            parts.push(part);
        }
    }
    if whole.ends_with("/.") || whole.ends_with("/..") {
        parts.push("");
    }
    format!("/{}{query}", parts.join("/"))
}

/// Where a redirection leads; `None` if that is another host. A `Host` header does not make its name the same host.
fn redirected(from: &Target, location: &str) -> Option<Target> {
    let Some((scheme, authority, rest)) = split_url(location) else {
        return Some(Target { path: resolve(&from.path, location), ..from.clone() });
    };
    let https = match scheme.to_ascii_lowercase().as_str() {
        "" => from.https,
        "http:" => false,
        "https:" => true,
        _ => return None,
    };
    let authority: http::uri::Authority = authority.parse().ok()?;
    let port = authority.port_u16().unwrap_or(if https { 443 } else { 80 });
    let mut to = Target { https, port, path: resolve("/", rest), ..from.clone() };
    to.headers.retain(|(name, _)| scheme.is_empty() || !name.eq_ignore_ascii_case("host"));
    (authority.host().trim_matches(['[', ']']) == from.host).then_some(to)
}

pub fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Sends one request, on a connection of its own: a probe also checks that the container accepts new ones.
async fn once(target: &Target) -> Result<Response, Error> {
    let request = request(target)?;
    let stream = dial(&target.host, target.port).await?;
    match target.https {
        // The state of a handshake is large, and would otherwise be part of every probe's future.
        true => Box::pin(tls::exchange(stream, &target.host, request)).await,
        false => http1::exchange(stream, &request).await,
    }
}

fn request(target: &Target) -> Result<http::Request<()>, http::Error> {
    let address = host_port(&target.host, target.port);
    let scheme = if target.https { "https" } else { "http" };
    let path = utf8_percent_encode(&target.path, ESCAPED).to_string();
    let url = http::Uri::builder().scheme(scheme).authority(address.as_str()).path_and_query(path).build()?;

    let mut request = http::Request::get(url)
        .header(http::header::HOST, &address)
        .header(http::header::CONNECTION, "close");
    for (name, value) in &target.headers {
        if name.eq_ignore_ascii_case("host") {
            if let Some(headers) = request.headers_mut()
                && let Ok(value) = value.as_bytes().try_into()
            {
                headers.insert(http::header::HOST, value);
            }
        } else {
            request = request.header(name, value.as_bytes());
        }
    }
    if let Some(headers) = request.headers_mut() {
        if !headers.contains_key(http::header::USER_AGENT)
            && let Ok(agent) = target.user_agent.parse()
        {
            headers.insert(http::header::USER_AGENT, agent);
        }
        if !headers.contains_key(http::header::ACCEPT) {
            headers.insert(http::header::ACCEPT, http::HeaderValue::from_static("*/*"));
        }
        // An empty value is how a probe asks to leave these out.
        for name in ["accept", "user-agent"] {
            if headers.get(name).is_some_and(http::HeaderValue::is_empty) {
                headers.remove(name);
            }
        }
    }

    request.body(())
}

/// Checks that a TCP connection can be established.
pub async fn connect(host: &str, port: u16, timeout: Duration) -> Result<(), Error> {
    match tokio::time::timeout(timeout, dial(host, port)).await {
        Ok(stream) => stream.map(drop),
        Err(_) => Err(Error::ConnectTimeout(host_port(host, port))),
    }
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, Error> {
    let stream = TcpStream::connect((host, port)).await;
    let stream = stream.map_err(|error| Error::Connect { address: host_port(host, port), error })?;
    // The socket still works without this option.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

fn plain(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    fn target(host: &str, port: u16, path: &str, header: (&str, &str)) -> Target {
        let headers = vec![(header.0.into(), header.1.into())];
        Target {
            https: false,
            host: host.into(),
            port,
            path: path.into(),
            headers,
            user_agent: "test".into(),
        }
    }

    #[test]
    fn redirects_are_followed_only_within_the_probed_host() {
        for (host, location, want) in [
            ("pod.test", "/next", Some((false, 81, "/next"))),
            ("pod.test", "next", Some((false, 81, "/a/next"))),
            ("pod.test", "../c/./d?to=http://e/..", Some((false, 81, "/c/d?to=http://e/.."))),
            ("pod.test", "?next", Some((false, 81, "/a/b?next"))),
            ("pod.test", "http://pod.test/next", Some((false, 80, "/next"))),
            ("pod.test", "https://pod.test", Some((true, 443, "/"))),
            ("pod.test", "//pod.test:82/next", Some((false, 82, "/next"))),
            ("2001:db8::1", "http://[2001:db8::1]:81/next", Some((false, 81, "/next"))),
            ("pod.test", "http://other.test/next", None),
            ("pod.test", "//other.test/next", None),
            ("pod.test", "http://pod.test@other.test/", None),
            ("pod.test", "http://site.test/", None),
            ("pod.test", "ftp://pod.test/", None),
        ] {
            let to = redirected(&target(host, 81, "/a/b?c/d", ("Host", "site.test")), location);
            assert_eq!(to.as_ref().map(|to| (to.https, to.port, to.path.as_str())), want, "{location}");
        }
    }

    #[test]
    fn a_probes_header_may_go_beyond_ascii() {
        let request = request(&target("pod.test", 80, "/", ("X-Greeting", "grüße"))).unwrap();

        assert_eq!(request.headers()["x-greeting"], "grüße");
    }

    /// Answers one request, and returns its head.
    async fn answer(listener: &TcpListener, head: &str) -> Result<String, Error> {
        let (mut stream, mut request) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while !request.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut request).await.unwrap(), 0);
        }
        stream.write_all(format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await.unwrap();
        Ok(request)
    }

    #[tokio::test]
    async fn a_probe_sends_a_valid_path_and_gets_the_answer_of_the_port_it_is_sent_to() {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = first.local_addr().unwrap().port();
        let probe = target("127.0.0.1", port, "http://pod.test/is up?a=b", ("Accept", ""));
        let moved = format!("302 Found\r\nlocation: http://{}/", second.local_addr().unwrap());
        let asked = async {
            let last = get(&probe, Duration::from_secs(60)).await?;
            assert_eq!(last.status, 503);
            Ok::<_, Error>(())
        };
        let ((), request, _) =
            tokio::try_join!(asked, answer(&first, &moved), answer(&second, "503 No")).unwrap();
        assert!(request.starts_with("GET /is%20up?a=b ") && !request.contains("Accept"), "{request}");
        assert!(request.contains("\r\nUser-Agent: test\r\n"), "{request}");
    }

    #[tokio::test]
    async fn a_probe_offers_the_signatures_of_all_usual_server_keys() {
        use rustls::SignatureScheme::*;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let probe = Target { https: true, ..target("127.0.0.1", port, "/", ("Accept", "")) };
        let server = async {
            let stream = listener.accept().await.unwrap().0;
            let start = tokio_rustls::LazyConfigAcceptor::new(Default::default(), stream).await.unwrap();
            start.client_hello().signature_schemes().to_vec()
        };
        let (_, offered) = tokio::join!(get(&probe, Duration::from_secs(60)), server);
        for scheme in
            [RSA_PSS_SHA256, ECDSA_NISTP256_SHA256, ECDSA_NISTP384_SHA384, ECDSA_NISTP521_SHA512, ED25519]
        {
            assert!(offered.contains(&scheme), "{scheme:?}");
        }
    }
}
