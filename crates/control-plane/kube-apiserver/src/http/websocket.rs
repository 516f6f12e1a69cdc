//! Streaming responses, carried over a WebSocket (RFC 6455) if the client requests an upgrade: a watch as a message per
//! event, a log as messages of bytes under `binary.k8s.io` (or without a protocol) and in base64 under
//! `base64.binary.k8s.io`.

use apimachinery::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes, BytesMut};
use futures::{Sink, SinkExt, StreamExt, TryStreamExt};
use http::{HeaderMap, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use stream_translation::websocket::Socket;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::task::TaskTracker;
use transport::websocket::{accept, offered_protocols};

use super::{Body, request_info};

/// An event longer than this ends the watch.
const EVENT_BYTES_MAX: usize = 64 << 20;

pub fn asked_for(headers: &HeaderMap) -> bool {
    request_info::upgrade(headers)
        .is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The payload format of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    /// Arbitrary chunks of bytes.
    Binary,
    Base64,
    /// One line.
    JsonEvent,
    /// One message with its length before it, four bytes big-endian.
    ProtobufEvent,
}

/// Streams `response` over the upgraded connection until `ending`, and returns the handshake response.
pub fn carry(
    headers: &HeaderMap,
    upgrade: hyper::upgrade::OnUpgrade,
    response: Response<Body>,
    watch: bool,
    tasks: &TaskTracker,
    ending: impl Future<Output = ()> + Send + 'static,
) -> Result<Response<Body>, Status> {
    let offered: Vec<&str> = offered_protocols(headers).collect();
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    let (protocol, framing) = match watch {
        true => {
            let protobuf = content_type.is_some_and(|t| t.starts_with("application/vnd.kubernetes.protobuf"));
            let framing = if protobuf { Framing::ProtobufEvent } else { Framing::JsonEvent };
            (offered.first().copied(), framing)
        }
        false => offered
            .iter()
            .find_map(|p| match *p {
                "" => Some((None, Framing::Binary)),
                "binary.k8s.io" => Some((Some(*p), Framing::Binary)),
                "base64.binary.k8s.io" => Some((Some(*p), Framing::Base64)),
                _ => None,
            })
            .or(offered.is_empty().then_some((None, Framing::Binary)))
            .ok_or_else(|| Status::bad_request("websocket: no offered protocol is supported"))?,
    };

    let mut answer = Response::new(Body::Empty);
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *answer.headers_mut() =
        accept(headers, protocol).map_err(|error| Status::bad_request(error.to_string()))?;

    let body = response.into_body();
    tasks.spawn(async move {
        tokio::select! {
            () = ending => {}
            () = serve(upgrade, body, framing) => {}
        }
    });
    Ok(answer)
}

async fn serve(upgrade: hyper::upgrade::OnUpgrade, body: Body, framing: Framing) {
    let Ok(upgraded) = upgrade.await else { return };
    let mut socket = Socket::new(TokioIo::new(upgraded)).await;

    let (mut to_client, from_client) = (&mut socket).split();
    let violation = tokio::select! {
        // Client messages are ignored; reading is needed to answer pings and detect a disconnect.
        read = from_client.try_for_each(|_| std::future::ready(Ok(()))) => read.err(),
        _ = send(&mut to_client, body, framing) => None,
    };
    drop(to_client);

    socket.finish(None, violation.as_ref()).await;
}

async fn send(
    to_client: &mut (impl Sink<Message, Error = Error> + Unpin),
    mut body: Body,
    framing: Framing,
) -> Result<(), Error> {
    if matches!(framing, Framing::Binary | Framing::Base64) {
        // An initial empty message signals that the stream is open, even if there is no output yet.
        to_client.send(message(Bytes::new(), framing)).await?;
    }
    let mut pending = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else { continue };
        match framing {
            Framing::Binary | Framing::Base64 => to_client.send(message(data, framing)).await?,
            Framing::JsonEvent | Framing::ProtobufEvent => {
                pending.extend_from_slice(&data);
                while let Some(event) = next_event(&mut pending, framing) {
                    to_client.send(message(event, framing)).await?;
                }
                if pending.len() > EVENT_BYTES_MAX {
                    break;
                }
            }
        }
    }
    Ok(())
}

/// Takes one whole event off the front.
fn next_event(pending: &mut BytesMut, framing: Framing) -> Option<Bytes> {
    if framing == Framing::JsonEvent {
        let end = memchr::memchr(b'\n', pending)?;
        return Some(pending.split_to(end + 1).freeze());
    }
    let length = u32::from_be_bytes(pending.get(..4)?.try_into().ok()?) as usize;
    if pending.len() - 4 < length {
        return None;
    }
    pending.advance(4);
    Some(pending.split_to(length).freeze())
}

fn message(data: Bytes, framing: Framing) -> Message {
    match framing {
        Framing::Binary | Framing::ProtobufEvent => Message::Binary(data),
        Framing::Base64 => Message::Text(STANDARD.encode(&data).into()),
        Framing::JsonEvent => match String::from_utf8(data.into()) {
            Ok(text) => Message::Text(text.into()),
            Err(error) => Message::Binary(error.into_bytes().into()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn sent(parts: &[&[u8]], framing: Framing) -> Vec<Message> {
        let parts: Vec<_> = parts.iter().map(|p| Ok(Bytes::copy_from_slice(p))).collect();
        let (sink, messages) = futures::channel::mpsc::unbounded();
        let mut sink = sink.sink_map_err(|_| Error::ConnectionClosed);
        send(&mut sink, Body::stream(futures::stream::iter(parts)), framing).await.unwrap();
        drop(sink);
        messages.collect().await
    }

    #[tokio::test]
    async fn streams_are_framed_per_protocol() {
        let binary = |b: &'static [u8]| Message::Binary(Bytes::from_static(b));
        let text = |t: &str| Message::Text(t.into());
        let cases: [(&[&[u8]], Framing, Vec<Message>); 4] = [
            (&[b"one\n", b"two\n"], Framing::Binary, vec![binary(b""), binary(b"one\n"), binary(b"two\n")]),
            (&[b"one"], Framing::Base64, vec![text(""), text("b25l")]),
            (&[b"{1}\n{", b"2}\n{3"], Framing::JsonEvent, vec![text("{1}\n"), text("{2}\n")]),
            (&[b"\0\0\0\x02ab\0\0", b"\0\x01c"], Framing::ProtobufEvent, vec![binary(b"ab"), binary(b"c")]),
        ];
        for (parts, framing, want) in cases {
            assert_eq!(sent(parts, framing).await, want, "{framing:?}");
        }
    }

    #[test]
    fn detects_upgrade_requests() {
        for (connection, upgrade, asks) in [
            ("Upgrade", "websocket", true),
            ("keep-alive, upgrade", "WebSocket", true),
            ("Upgrade", "SPDY/3.1", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONNECTION, http::HeaderValue::from_static(connection));
            headers.insert(header::UPGRADE, http::HeaderValue::from_static(upgrade));
            assert_eq!(asked_for(&headers), asks, "{connection} {upgrade}");
        }
    }
}
