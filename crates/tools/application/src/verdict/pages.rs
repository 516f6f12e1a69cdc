//! Requests the front page of an application (the URL of its address) as a browser does, either directly from a pod or
//! at the published address.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use outbound::{Addresses, Body, Reuse, Trust};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};

use super::ports::{Detour, Reply};
use crate::browser::{ACCEPT, DeadEnd, Journey, Url};

/// How long the health check waits for each HTTP response of an application, once the port is known to speak HTTP.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(15);
const USER_AGENT: &str = "isopod-check";
const HEAD_BYTES_MAX: u64 = 256 << 10;

/// The status and headers of a response. Its body is never read.
#[derive(Debug)]
pub(super) struct Head {
    pub status: u16,
    pub headers: HeaderMap,
}

/// The outcome of requesting a page and following its redirects.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Page {
    pub reply: Reply,
    /// The last URL that was requested after redirects. `None` if the first URL has given the reply.
    pub redirected_to: Option<Url>,
}

impl From<Reply> for Page {
    fn from(reply: Reply) -> Page {
        Page { reply, redirected_to: None }
    }
}

/// A transport by which HTTP requests reach an application: port forwarding to a pod, or its published address.
pub(super) trait Transport: Sync {
    /// Whether `url` belongs to the application and can be requested over this transport, so that a redirect to it may
    /// be followed.
    fn leads_to(&self, url: &Url) -> bool;

    /// Sends one GET request, and returns the status and headers. If no HTTP response comes within `limit`, the error
    /// says what has happened instead.
    fn get(
        &self,
        url: &Url,
        cookie: &str,
        limit: Duration,
    ) -> impl Future<Output = Result<Head, Reply>> + Send;
}

/// Requests `front_page`, the URL of an application's address, and follows its redirects as long as they stay within
/// the application and `transport` can reach them. The first response must come within `first_timeout`, which is short
/// for a port that may speak another protocol.
pub(super) async fn browse(transport: &impl Transport, front_page: &Url, first_timeout: Duration) -> Page {
    let mut journey = Journey::default();
    let mut redirected_to: Option<Url> = None;

    let reply = loop {
        let url = redirected_to.as_ref().unwrap_or(front_page);
        let limit = if redirected_to.is_some() { PAGE_TIMEOUT } else { first_timeout };
        let Head { status, headers } = match transport.get(url, &journey.cookie(url), limit).await {
            Ok(head) => head,
            Err(reply) => break reply,
        };
        if !Journey::is_redirect(status, &headers) {
            break Reply::Status(status);
        }

        match journey.follow(url, &headers) {
            Ok(next) if transport.leads_to(&next) => redirected_to = Some(next),
            Ok(next) if next.is_loopback() && !front_page.is_loopback() => {
                break Reply::Misdirected(Detour::Localhost);
            }
            // A login elsewhere, or a link that opens an app.
            Ok(_) | Err(DeadEnd::NotHttp) => break Reply::Status(status),
            Err(DeadEnd::Endless(_)) => break Reply::Misdirected(Detour::Endless),
        }
    };
    Page { reply, redirected_to }
}

/// Sends a GET request in plain HTTP over a connection to a pod, and returns the response's status and headers. `None`
/// if the answer is not in HTTP.
pub(super) async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    url: &Url,
    cookie: &str,
) -> Option<Head> {
    // Without `X-Forwarded-Proto`, many programs redirect to HTTPS before they touch their database.
    let cookie = if cookie.is_empty() { String::new() } else { format!("Cookie: {cookie}\r\n") };
    let request = format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nX-Forwarded-Proto: {}\r\nUser-Agent: {USER_AGENT}\r\nAccept: {ACCEPT}\r\n{cookie}Connection: close\r\n\r\n",
        url.path_and_query(),
        url.uri.authority()?,
        url.uri.scheme()?
    );
    stream.write_all(request.as_bytes()).await.ok()?;

    let mut reader = BufReader::new(stream.take(HEAD_BYTES_MAX));
    loop {
        // Interim responses, such as 103 Early Hints, precede the real one.
        let head = read_head(&mut reader).await?;
        if head.status >= 200 {
            return Some(head);
        }
    }
}

/// Reads a status line and headers. Like a browser, it skips the lines that it does not understand.
async fn read_head(reader: &mut BufReader<impl AsyncRead + Unpin>) -> Option<Head> {
    // Another protocol may never send the end of a line.
    let mut protocol = [0; 5];
    reader.read_exact(&mut protocol).await.ok().filter(|_| protocol == *b"HTTP/")?;

    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line).await.ok()?;
    let status = String::from_utf8_lossy(&line).split_whitespace().nth(1)?.parse().ok()?;

    let mut headers = HeaderMap::new();
    loop {
        line.clear();
        if reader.read_until(b'\n', &mut line).await.is_err() || line.trim_ascii().is_empty() {
            return Some(Head { status, headers });
        }

        let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
        if let Some((name, value)) = parts.next().zip(parts.next())
            && let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
            && headers.try_append(name, value).is_err()
        {
            return Some(Head { status, headers });
        }
    }
}

/// Sends a GET request for `url` to the socket address `entrance`, whatever the URL's host resolves to. The request has
/// no credentials, so any certificate is accepted. Returns the response's status and headers, or as the error what has
/// happened instead, such as a refused connection.
pub(super) async fn fetch(entrance: SocketAddr, url: &Url, cookie: &str) -> Result<Head, Reply> {
    let mut request = http::Request::get(url.uri.clone())
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::ACCEPT, ACCEPT)
        .extension(Addresses::Known(vec![entrance]));
    if !cookie.is_empty() {
        request = request.header(header::COOKIE, cookie.as_bytes());
    }
    let (Ok(request), Ok(tls)) = (request.body(Body::empty()), Trust::Anybody.tls_config()) else {
        return Err(Reply::Unknown);
    };

    let tls = Some(Arc::new(tls));
    let client = outbound::Client::new(outbound::Config { tls, reuse: Reuse::Never, ..Default::default() });
    match client.send(request).await {
        Ok(response) => {
            Ok(Head { status: response.status().as_u16(), headers: response.into_parts().0.headers })
        }
        Err(outbound::Error::Dial { error, .. }) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(Reply::Closed)
        }
        Err(outbound::Error::Dial { .. } | outbound::Error::HandshakeTimeout) => Err(Reply::Silent),
        Err(_) => Err(Reply::Open),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// A pod of `http://blog.test/` that gives this raw answer to each raw request.
    struct Pod(fn(&str) -> &'static str);

    impl Transport for Pod {
        fn leads_to(&self, url: &Url) -> bool {
            url.host == "blog.test"
        }

        async fn get(&self, url: &Url, cookie: &str, _: Duration) -> Result<Head, Reply> {
            assert_eq!(url.host, "blog.test", "a redirect was followed elsewhere");
            let (client, mut server) = duplex(4096);
            let answering = async move {
                let mut request = [0; 4096];
                let length = server.read(&mut request).await.unwrap();
                let answer = self.0(str::from_utf8(&request[..length]).unwrap());
                server.write_all(answer.as_bytes()).await.unwrap();
            };
            tokio::join!(exchange(client, url, cookie), answering).0.ok_or(Reply::Open)
        }
    }

    #[tokio::test]
    async fn a_page_ends_where_a_browser_would_end() {
        let error_behind_redirect = Pod(|request| match request.starts_with("GET / ") {
            true => "HTTP/1.0 302 Found\nlocation : login?next=/\n\n",
            false => "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 500 Oops\r\n\r\n",
        });
        let needs_cookie = Pod(|request| match request.contains("Cookie: session=1\r\n") {
            true => "HTTP/1.1 200 OK\r\n\r\n",
            false => "HTTP/1.1 302 Found\r\nSet-Cookie: session=1; Path=/\r\nLocation: /\r\n\r\n",
        });
        let login_elsewhere = Pod(|_| "HTTP/1.1 303 See Other\r\nLocation: https://login.test/\r\n\r\n");
        let endless = Pod(|_| "HTTP/1.1 301 Moved\r\nLocation: /\r\n\r\n");
        let to_localhost = Pod(|_| "HTTP/1.1 302 Found\r\nLocation: http://localhost:8000/\r\n\r\n");

        for (pod, reply, last) in [
            (error_behind_redirect, Reply::Status(500), Some("http://blog.test/login")),
            (needs_cookie, Reply::Status(200), Some("http://blog.test/")),
            (login_elsewhere, Reply::Status(303), None),
            (endless, Reply::Misdirected(Detour::Endless), None),
            (to_localhost, Reply::Misdirected(Detour::Localhost), None),
            (Pod(|_| "HTTP/1.1 304 Not Modified\r\n\r\n"), Reply::Status(304), None),
            (Pod(|_| "SSH-2.0-OpenSSH"), Reply::Open, None),
        ] {
            let page = browse(&pod, &Url::parse("http://blog.test/").unwrap(), PAGE_TIMEOUT).await;

            let found = page.redirected_to.map(|url| url.to_string());
            assert_eq!((page.reply, found.as_deref()), (reply, last));
        }
    }
}
