//! Port-forward's tunnel: bytes of SPDY wrapped in WebSocket messages.

use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::tungstenite::Message;

use crate::websocket::{Socket, Violation};

/// Copies in both directions until one side ends. The client's own pings of SPDY keep a quiet tunnel open.
pub async fn unwrap_messages(
    socket: &mut Socket<impl AsyncRead + AsyncWrite + Unpin>,
    backend: impl AsyncRead + AsyncWrite,
) -> Result<(), Violation> {
    let (mut to_client, mut from_client) = socket.split();
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);

    let inward = async {
        while let Some(message) = from_client.next().await {
            if let Message::Binary(data) = message? {
                // A failed write ends nothing: the rest of the output is still to be read.
                let _ = to_backend.write_all(&data).await;
                let _ = to_backend.flush().await;
            }
        }
        Ok(())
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
        result = inward => result,
        () = outward => Ok(()),
    }
}
