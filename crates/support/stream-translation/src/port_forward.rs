//! Port-forward's tunnel: bytes of SPDY wrapped in WebSocket messages.

use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

/// Copies in both directions until one side ends.
pub async fn unwrap_messages(
    socket: &mut WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    backend: impl AsyncRead + AsyncWrite,
) {
    let (mut to_client, mut from_client) = socket.split();
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);

    let inward = async {
        while let Some(Ok(message)) = from_client.next().await {
            match message {
                Message::Binary(data) => {
                    // A failed write ends nothing: the rest of the output is still to be read.
                    let _ = to_backend.write_all(&data).await;
                    let _ = to_backend.flush().await;
                }
                Message::Close(_) => return,
                _ => {}
            }
        }
    };

    let outward = async {
        let mut buffer = vec![0u8; 32 << 10];
        loop {
            match from_backend.read(&mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(n) => {
                    if to_client.send(Message::binary(buffer[..n].to_vec())).await.is_err() {
                        return;
                    }
                }
            }
        }
    };

    tokio::select! {
        () = inward => {}
        () = outward => {}
    }
}
