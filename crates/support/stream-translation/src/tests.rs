//! The limits of sessions, with a client and a runtime in memory.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::*;

const EXEC: Session = Session::Command(Streams { stdin: true, stdout: true, stderr: false, tty: false });
const MIB: usize = 1 << 20;
const IDLE_LIMIT: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3600);

type Client = WebSocketStream<DuplexStream>;

/// Returns the client and the runtime's end of a session that has begun.
async fn start(session: Session) -> (Client, DuplexStream) {
    let ((near, far), (backend, mut runtime)) = (duplex(64 << 10), duplex(64 << 10));
    tokio::spawn(session.run(far, backend));

    let mut client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
    if matches!(session, Session::Command(_)) {
        client.next().await.unwrap().unwrap();
        let opened = runtime.read(&mut [0; 4096]).await.unwrap();
        assert!(opened > 0);
    }
    (client, runtime)
}

/// A frame of zeros, with a mask that changes nothing. `first` has the opcode and the flag of the last fragment.
fn frame(first: u8, length: usize) -> Vec<u8> {
    [&[first, 0xff][..], &(length as u64).to_be_bytes(), &vec![0; 4 + length]].concat()
}

/// Answers pings as a runtime does. Returns once nothing has arrived for the idle limit.
async fn reach_idle_limit(mut runtime: DuplexStream) {
    let mut ping = [0; 12];
    while let Ok(read) = timeout(IDLE_LIMIT, runtime.read_exact(&mut ping)).await {
        read.unwrap();
        assert_eq!(ping[..4], [0x80, 3, 0, 6]);
        runtime.write_all(&ping).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_frame_of_32_mib_reaches_the_runtime() {
    for session in [EXEC, Session::PortForward] {
        let (mut client, mut runtime) = start(session).await;
        let sending = async move {
            client.get_mut().write_all(&frame(0x82, 32 * MIB)).await.unwrap();
            client.close(None).await.unwrap();
            client
        };
        let mut sink = tokio::io::sink();

        let (_client, received) = tokio::join!(sending, tokio::io::copy(&mut runtime, &mut sink));

        assert!(received.unwrap() >= 32 * MIB as u64, "{session:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_violation_is_named_in_the_status_and_the_close_frame() {
    let cases = [
        (frame(0x82, 32 * MIB + 1), CloseCode::Size, "limit of 32 MiB"),
        ([frame(0x02, 32 * MIB), frame(0x80, 1)].concat(), CloseCode::Size, "limit of 32 MiB"),
        (vec![0x81, 0x81, 0, 0, 0, 0, 0xff], CloseCode::Invalid, "not UTF-8"),
        (vec![0x82, 1, 0], CloseCode::Protocol, "unmasked"),
    ];
    for (input, code, words) in cases {
        for session in [EXEC, Session::PortForward] {
            let (mut client, mut runtime) = start(session).await;

            client.get_mut().write_all(&input).await.unwrap();

            if matches!(session, Session::Command(_)) {
                let message = client.next().await.unwrap().unwrap().into_data();
                let status: serde_json::Value = serde_json::from_slice(&message[1..]).unwrap();
                assert!(message[0] == 3 && status["status"] == "Failure", "{status}");
                assert!(status["message"].as_str().unwrap().contains(words), "{status}");
            }
            let Some(Ok(Message::Close(Some(close)))) = client.next().await else {
                panic!("{words}: no Close frame")
            };
            assert!(close.code == code && close.reason.contains(words), "{close}");
            assert_eq!(runtime.read(&mut [0]).await.unwrap(), 0, "the runtime is disconnected");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pings_wait_until_the_client_reads_their_answers() {
    let ping = Message::Ping(vec![0; 125].into());
    for session in [EXEC, Session::PortForward] {
        let (mut client, _runtime) = start(session).await;

        let mut sent = 0;
        while let Ok(outcome) = timeout(Duration::from_secs(1), client.send(ping.clone())).await {
            outcome.unwrap();
            sent += 1;
            assert!(sent * 125 < MIB, "{session:?} holds all answers");
        }

        for _ in 0..sent {
            assert!(client.next().await.unwrap().unwrap().is_pong());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_quiet_command_stays_open_until_its_client_vanishes() {
    for sends_pings in [true, false] {
        let (mut client, runtime) = start(EXEC).await;
        let runtime = tokio::spawn(reach_idle_limit(runtime));

        let living = async {
            loop {
                if sends_pings {
                    client.send(Message::Ping(Bytes::new())).await.unwrap();
                    tokio::time::sleep(Duration::from_secs(5)).await;
                } else {
                    // Reading answers the server's pings.
                    client.next().await.unwrap().unwrap();
                }
            }
        };
        timeout(HOUR, living).await.unwrap_err();
        assert!(!runtime.is_finished(), "sends pings: {sends_pings}");

        timeout(2 * IDLE_LIMIT, runtime).await.expect("a silent client reaches the limit").unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_clients_close_frame_is_answered() {
    for session in [EXEC, Session::PortForward] {
        let (mut client, _runtime) = start(session).await;

        client.close(None).await.unwrap();

        assert!(client.next().await.unwrap().unwrap().is_close(), "{session:?}");
    }
}
