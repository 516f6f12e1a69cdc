//! The JSON gateway over a WebSocket, which browsers need for calls that stream both ways: each message is one JSON value.

use std::sync::Arc;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::Status;
use transport::relay::{CLIENT_DRAIN_TIMEOUT, drain_and_close};
use transport::websocket::{accept, offered_protocols};

use super::gateway::{self, Input};
use crate::rpc::grpc::Body;
use crate::rpc::{Call, Member};

/// Messages of the client that wait for the call.
const MESSAGES_MAX: usize = 16;
/// A browser can send a token only in place of a subprotocol.
const BEARER: &str = "Bearer";

pub fn is_asked_for(headers: &HeaderMap) -> bool {
    let header_contains = |name: header::HeaderName, word: &str| {
        let values = headers.get_all(name).into_iter().filter_map(|v| v.to_str().ok());
        values.flat_map(|v| v.split(',')).any(|v| v.trim().eq_ignore_ascii_case(word))
    };
    header_contains(header::UPGRADE, "websocket") && header_contains(header::CONNECTION, "upgrade")
}

/// The token of `Sec-WebSocket-Protocol: Bearer, TOKEN`.
fn token(headers: &HeaderMap) -> Option<String> {
    let mut protocols = offered_protocols(headers);
    protocols.next().filter(|first| *first == BEARER).and(protocols.next()).map(str::to_owned)
}

/// Accepts the handshake, then runs the call at `path` over the connection.
pub fn answer(
    member: &Arc<Member>,
    path: &str,
    headers: &HeaderMap,
    upgrade: hyper::upgrade::OnUpgrade,
) -> Result<Response<Body>, Status> {
    let token = token(headers);
    let accepted = accept(headers, token.is_some().then_some(BEARER));
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = accepted.map_err(|error| Status::invalid_argument(error.to_string()))?;

    let mut call = Call::new(headers, None);
    if token.is_some() {
        call.token = token;
    }
    let (member, path) = (member.clone(), path.to_owned());
    erased::spawn(async move {
        let ending = member.shutdown.clone();
        tokio::select! {
            () = ending.cancelled() => {}
            ended = serve(&member, &path, call, upgrade) => if let Err(error) = ended {
                tracing::debug!(%error, path, "a WebSocket ended");
            }
        }
    });
    Ok(response)
}

async fn serve(
    member: &Arc<Member>,
    path: &str,
    call: Call,
    upgrade: hyper::upgrade::OnUpgrade,
) -> Result<(), Error> {
    let upgraded = upgrade.await.map_err(|e| Error::Io(std::io::Error::other(e)))?;
    let longest = Some(member.message_bytes_max() * 2);
    let config = WebSocketConfig::default().max_message_size(longest).max_frame_size(longest);
    let mut socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = (&mut socket).split();
    let (sender, receiver) = mpsc::channel::<Bytes>(MESSAGES_MAX);
    let reading = async {
        // Reading also answers pings, and detects a disconnect.
        while let Some(Ok(message)) = from_client.next().await {
            let bytes = match message {
                Message::Text(text) => Bytes::copy_from_slice(text.as_bytes()),
                Message::Binary(bytes) => bytes,
                Message::Close(_) => return,
                _ => continue,
            };
            if sender.send(bytes).await.is_err() {
                // The call reads no more requests.
                continue;
            }
        }
    };
    let answering = async {
        let mut body = gateway::call(member, path, &call, Input::Messages(receiver)).await.into_body();
        let mut line = Vec::new();
        while let Some(Ok(frame)) = body.frame().await {
            let Ok(data) = frame.into_data() else { continue };
            line.extend_from_slice(&data);
            while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
                let rest = line.split_off(end + 1);
                to_client.send(message(std::mem::replace(&mut line, rest))).await?;
            }
        }
        if !line.is_empty() {
            to_client.send(message(line)).await?;
        }
        to_client.close().await
    };
    tokio::select! {
        () = reading => return Ok(()),
        ended = answering => ended?,
    }

    drop((to_client, from_client));
    drain_and_close(socket.get_mut(), CLIENT_DRAIN_TIMEOUT).await;
    Ok(())
}

fn message(mut line: Vec<u8>) -> Message {
    if line.last() == Some(&b'\n') {
        line.pop();
    }
    Message::Text(String::from_utf8_lossy(&line).into_owned().into())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn tokens_come_as_a_protocol() {
        for (protocols, expected) in
            [("Bearer, abc.1", Some("abc.1")), ("Bearer", None), ("json, Bearer", None)]
        {
            let headers =
                HeaderMap::from_iter([(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols))]);
            assert_eq!(token(&headers).as_deref(), expected, "{protocols}");
        }
    }
}
