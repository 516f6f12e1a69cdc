//! Sends the requests and responses of [`cases`] through this proxy and the distribution's nginx, and compares what arrives.

mod cases;
mod snippets;

use std::process::Stdio;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::net::UnixStream;

use super::*;

/// As ingress-nginx sets it up, but without a limit on bodies.
const CONFIGURATION: &str = r#"
daemon off; master_process off; pid DIR/pid; error_log stderr emerg; events {}
http {
    access_log off; client_max_body_size 0; large_client_header_buffers 4 8k;
    client_body_temp_path DIR/1; proxy_temp_path DIR/2; fastcgi_temp_path DIR/3; uwsgi_temp_path DIR/4; scgi_temp_path DIR/5;
    map $http_upgrade $connection_upgrade { default upgrade; '' ''; }
    SERVERS
}"#;
const SERVER: &str = r#"
    server {
        listen unix:DIR/one; listen unix:DIR/two http2;
        location / {
            proxy_pass http://BACKEND; proxy_http_version 1.1; proxy_buffering off; proxy_redirect off;
            proxy_set_header Host $http_host; proxy_set_header Proxy "";
            proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_upgrade;
            proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
        }
    }"#;
/// Follows each request, so that a proxy's idea of where that ends shows, and ends the connection.
const LAST: &str = "GET /last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
/// Headers that each hop writes anew.
const OF_THE_HOP: [&str; 10] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "date",
    "server",
    "x-real-ip",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
];

pub enum Sent {
    Request(String),
    /// The header block and the body of a request over HTTP/2, as fields `name value` between `|`.
    Http2(String, &'static str),
    /// What the backend answers a request of this method with.
    Response(&'static str, String),
}

pub struct Case {
    sent: Sent,
    /// The start of what comes of it here.
    want: &'static str,
    /// Why something else comes of it with nginx.
    difference: Option<&'static str>,
}

/// Characters stand for bytes, so that a case can have any.
fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|c| c as u8).collect()
}

async fn line(stream: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = vec![];
    stream.read_until(b'\n', &mut line).await.ok()?;
    Some(line.strip_suffix(b"\r\n")?.iter().map(|b| char::from(*b)).collect())
}

struct Message {
    first: String,
    headers: Vec<(String, String)>,
    /// `None` if it is cut short.
    body: Option<Vec<u8>>,
}

impl Message {
    async fn read(stream: &mut (impl AsyncBufRead + Unpin), is_head: bool) -> Option<Message> {
        let mut message = Message { first: line(stream).await?, headers: vec![], body: Some(vec![]) };
        while let Some((name, value)) = line(stream).await?.split_once(':') {
            message.headers.push((name.to_ascii_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
        }
        let status = message.first.strip_prefix("HTTP/1.").map(|rest| &rest[2..5]);
        if !is_head && !status.is_some_and(|code| code.starts_with('1') || code == "204" || code == "304") {
            message.body = message.read_body(stream, status.is_some()).await;
        }
        Some(message)
    }

    async fn read_body(
        &self,
        stream: &mut (impl AsyncBufRead + Unpin),
        is_response: bool,
    ) -> Option<Vec<u8>> {
        let (value, mut body) =
            (|name: &str| self.headers.iter().find(|h| h.0 == name).map(|h| &h.1), vec![]);
        if value("transfer-encoding").is_some() {
            while let length @ 1.. = usize::from_str_radix(&line(stream).await?, 16).ok()? {
                let mut chunk = vec![0; length + 2];
                stream.read_exact(&mut chunk).await.ok()?;
                body.extend(&chunk[..length]);
            }
            while !line(stream).await?.is_empty() {}
        } else if let Some(length) = value("content-length") {
            body.resize(length.parse().ok()?, 0);
            stream.read_exact(&mut body).await.ok()?;
        } else if is_response {
            let _ = stream.read_to_end(&mut body).await;
        }
        Some(body)
    }

    /// Headers by name and then in their order, and the body.
    fn content(&self) -> Option<String> {
        let mut headers: Vec<_> =
            self.headers.iter().filter(|h| !OF_THE_HOP.contains(&h.0.as_str())).collect();
        headers.sort_by_key(|header| &header.0);
        let headers: Vec<String> = headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Some(format!("[{}] {}", headers.join("; "), String::from_utf8_lossy(self.body.as_ref()?)))
    }
}

/// Answers `/response/N` as case N says, and other requests with what it saw of them.
async fn respond(stream: TcpStream, cases: Arc<Vec<Case>>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    let request = Message::read(&mut stream, false).await?;
    let start = request.first.rsplit_once(' ')?.0;
    let response = match start
        .split_once(" /response/")
        .map(|(_, n)| &cases[n.parse::<usize>().unwrap()].sent)
    {
        Some(Sent::Response(_, response)) => bytes(response),
        _ => {
            let text = format!("saw {start} {}", request.content()?);
            format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{text}", text.len())
                .into()
        }
    };
    stream.write_all(&response).await.ok()
}

/// Each response: the status of the proxy's own, what the backend saw, or the backend's response.
async fn over_http1(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    let _ = stream.write_all(&bytes(request)).await;
    let (mut stream, mut out) = (BufReader::new(stream), vec![]);
    while let Some(response) =
        Message::read(&mut stream, out.is_empty() && request.starts_with("HEAD ")).await
    {
        let (code, is_canned) =
            (status(&response.first), response.headers.iter().any(|header| header.0 == "b"));
        out.push(match response.content() {
            None => "broken".to_owned(),
            Some(content) if is_canned => format!("{code} {content}"),
            Some(content) => content.strip_prefix("[] saw ").unwrap_or(code).to_owned(),
        });
    }
    // Whether a connection outlasts a refusal is up to the proxy.
    out.retain(|one| !one.starts_with("GET /last "));
    if out.is_empty() { "broken".to_owned() } else { out.join(" + ") }
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// What the backend saw, or `refused` for an error of any kind.
async fn over_http2(mut stream: impl AsyncRead + AsyncWrite + Unpin, headers: &str, body: &str) -> String {
    let text = |text: &str| [vec![text.len() as u8], bytes(text)].concat();
    let fields = headers.split('|').map(|field| field.split_once(' ').unwrap_or((field, "")));
    let block: Vec<u8> =
        fields.flat_map(|(name, value)| [vec![0], text(name), text(value)].concat()).collect();
    let data = if body.is_empty() { vec![] } else { frame(0, 1, 1, body.as_bytes()) };
    let start = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(1, 4 | u8::from(body.is_empty()), 1, &block),
        data,
    ];
    stream.write_all(&start.concat()).await.unwrap();
    let (mut head, mut received) = ([0; 9], vec![]);
    while stream.read_exact(&mut head).await.is_ok() {
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        let (kind, is_last) = (head[3], head[4] & 1 == 1);
        received.extend(payload.into_iter().filter(|_| kind == 0));
        // RST_STREAM and GOAWAY; DATA and HEADERS.
        if matches!(kind, 3 | 7) || kind <= 1 && is_last {
            break;
        }
    }
    String::from_utf8_lossy(&received).strip_prefix("saw ").unwrap_or("refused").to_owned()
}

async fn run(stream: impl AsyncRead + AsyncWrite + Unpin, number: usize, sent: &Sent) -> String {
    let running = async {
        match sent {
            Sent::Request(request) => over_http1(stream, &format!("{request}{LAST}")).await,
            Sent::Http2(headers, body) => over_http2(stream, headers, body).await,
            Sent::Response(method, _) => {
                over_http1(stream, &format!("{method} /response/{number} HTTP/1.1\r\nHost: a\r\n\r\n{LAST}"))
                    .await
            }
        }
    };
    tokio::time::timeout(PATIENCE, running).await.unwrap_or_else(|_| "no answer".to_owned())
}

/// Starts nginx with these `server` blocks, and waits for the socket that is the `last` of theirs.
async fn start_nginx(directory: &std::path::Path, servers: &str, last: &str) -> tokio::process::Child {
    let configuration = CONFIGURATION.replace("SERVERS", servers).replace("DIR", directory.to_str().unwrap());
    let file = directory.join("nginx.conf");
    std::fs::write(&file, configuration).unwrap();

    let mut command = tokio::process::Command::new("nginx");
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap()));
    let mut nginx = command.arg("-c").arg(file).stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    while UnixStream::connect(directory.join(last)).await.is_err() {
        assert!(nginx.try_wait().unwrap().is_none(), "nginx ended");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    nginx
}

#[tokio::test]
async fn requests_and_responses_fare_as_with_nginx_but_for_the_stated_differences() {
    if !prerequisites::program("nginx") {
        return;
    }
    let cases = Arc::new(cases::all());
    assert!(cases.len() >= 150);
    let known = cases.clone();
    let backend = listen(move |stream| {
        let responding = respond(stream, known.clone());
        async move { responding.await.unwrap_or_default() }
    })
    .await;
    let (running, mut api, directory) = (start().await, Api::default(), tempfile::tempdir().unwrap());
    api.serve("one", Value::Null, &[backend]);
    running.apply(vec![ingress("a", json!({"rules": [{"http": {"paths": [path("/", "one")]}}]}))], &api);
    let file = |name: &str| directory.path().join(name);
    let _nginx = start_nginx(directory.path(), &SERVER.replace("BACKEND", &backend.to_string()), "two").await;
    let version = header(&exchange(UnixStream::connect(file("one")).await.unwrap(), LAST).await, "server");
    let mut wrong = vec![];
    for (number, Case { sent, want, difference }) in cases.iter().enumerate() {
        let socket = if matches!(sent, Sent::Http2(..)) { "two" } else { "one" };
        let own = run(TcpStream::connect(running.http).await.unwrap(), number, sent).await;
        let other = run(UnixStream::connect(file(socket)).await.unwrap(), number, sent).await;
        // Later releases of nginx have dropped some of the differences, and refuse more malformed responses.
        let is_later = !version.starts_with("nginx/1.22.");
        let is_as_stated = if difference.is_some() {
            own != other || is_later
        } else {
            own == other || (is_later && other == "502" && matches!(sent, Sent::Response(..)))
        };
        if !own.starts_with(want) || !is_as_stated {
            let (Sent::Request(text) | Sent::Http2(text, _) | Sent::Response(_, text)) = sent;
            wrong.push(format!(
                "{:.150}\n  want  {want}\n  here  {own:.150}\n  nginx {other:.150}\n  {difference:?}",
                format!("{text:?}")
            ));
        }
    }
    assert!(wrong.is_empty(), "{} of {} cases:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}
