//! Exec, attach and port-forward: between clients and the streaming server that the runtime offers. SPDY clients and
//! the older WebSocket protocols are understood by the runtime itself, so their connections are passed through;
//! `v5.channel.k8s.io` is translated, and port-forward's tunnel is unwrapped.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use stream_translation::Session;
use transport::relay::relay;

use super::idle::IdleLimited;
use super::runtime_connection;
use super::{Body, Dependencies, full, text};

fn upgrade_of(headers: &HeaderMap) -> String {
    headers.get(header::UPGRADE).and_then(|v| v.to_str().ok()).unwrap_or_default().to_ascii_lowercase()
}

/// Answers an upgrade request by connecting it with the runtime's stream at `url`.
pub async fn connect(
    deps: &Dependencies,
    request: Request<Incoming>,
    url: &str,
    session: Session,
) -> Response<Body> {
    let result = match upgrade_of(request.headers()).as_str() {
        _ if session.needs_translation(request.headers()) => translate(deps, request, url, session).await,
        "websocket" | "spdy/3.1" => pass_through(deps, request, url).await,
        _ => return text(StatusCode::BAD_REQUEST, "Upgrade request required"),
    };
    result.unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, error))
}

async fn pass_through(
    deps: &Dependencies,
    mut request: Request<Incoming>,
    url: &str,
) -> Result<Response<Body>, String> {
    let mut headers = request.headers().clone();
    for private in [header::AUTHORIZATION, header::HOST, header::CONTENT_LENGTH, header::ORIGIN] {
        headers.remove(private);
    }
    let answer = open(deps, url, headers).await?;
    let (answer, runtime) = match answer {
        Answer::Refused(response) => return Ok(response),
        Answer::Upgraded(headers, runtime) => (headers, runtime),
    };
    let client = hyper::upgrade::on(&mut request);
    let stop = deps.tasks.shutdown.clone();
    deps.tasks.spawn(async move {
        let Ok(client) = client.await else { return };
        tokio::select! {
            _ = stop.cancelled() => {}
            () = relay(TokioIo::new(client), runtime) => {}
        }
    });
    switching(answer)
}

fn switching(headers: HeaderMap) -> Result<Response<Body>, String> {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    Ok(response)
}

enum Answer {
    Refused(Response<Body>),
    Upgraded(HeaderMap, Runtime),
}

type Runtime = IdleLimited<TokioIo<Upgraded>>;

/// Upgrades a connection to the runtime and keeps it driven.
async fn open(deps: &Dependencies, url: &str, headers: HeaderMap) -> Result<Answer, String> {
    let uri: http::Uri = url.parse().map_err(|e| format!("{url}: {e}"))?;
    let authority = uri.authority().ok_or("the runtime's URL has no host")?.clone();
    let tcp =
        runtime_connection::connect(authority.as_str()).await.map_err(|e| format!("{authority}: {e}"))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(tcp)).await.map_err(|e| e.to_string())?;
    let stop = deps.tasks.shutdown.clone();
    deps.tasks.spawn(async move {
        tokio::select! {
            _ = stop.cancelled() => {}
            _ = connection.with_upgrades() => {}
        }
    });
    let path = uri.path_and_query().map_or("/", |p| p.as_str());
    let mut request = Request::post(path).body(Empty::<Bytes>::new()).map_err(|e| e.to_string())?;
    if headers.get(header::UPGRADE).is_some_and(|u| u.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        *request.method_mut() = http::Method::GET;
    }
    *request.headers_mut() = headers;
    let host = HeaderValue::from_bytes(authority.as_str().as_bytes()).map_err(|e| e.to_string())?;
    request.headers_mut().insert(header::HOST, host);
    let response = sender.send_request(request).await.map_err(|e| e.to_string())?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status();
        let body = response.into_body().collect().await.map(|b| b.to_bytes()).unwrap_or_default();
        return Ok(Answer::Refused(text(status, String::from_utf8_lossy(&body).into_owned())));
    }
    let headers = response.headers().clone();
    let upgraded = hyper::upgrade::on(response).await.map_err(|e| e.to_string())?;
    let limit = deps.config.streaming_idle_timeout;
    Ok(Answer::Upgraded(headers, IdleLimited::new(TokioIo::new(upgraded), limit)))
}

async fn translate(
    deps: &Dependencies,
    mut request: Request<Incoming>,
    url: &str,
    session: Session,
) -> Result<Response<Body>, String> {
    let headers = session.accept(request.headers()).map_err(|error| error.to_string())?;
    let runtime = match open(deps, url, session.backend_headers()).await? {
        Answer::Refused(response) => return Ok(response),
        Answer::Upgraded(_, runtime) => runtime,
    };

    let client = hyper::upgrade::on(&mut request);
    let stop = deps.tasks.shutdown.clone();
    deps.tasks.spawn(async move {
        let Ok(client) = client.await else { return };
        stop.run_until_cancelled(session.run(TokioIo::new(client), runtime)).await;
    });
    switching(headers)
}
