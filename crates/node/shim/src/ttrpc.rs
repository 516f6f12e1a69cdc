//! The frames of ttrpc: length, stream, kind and flags in ten bytes, then a protobuf message.

use std::io::{self, ErrorKind};
use std::os::fd::AsFd;

use prost::Message;

use crate::executor;

pub const REQUEST: u8 = 1;
pub const RESPONSE: u8 = 2;
const HEADER_LENGTH: usize = 10;
const MAX_BODY_LENGTH: usize = 4 << 20;
const CHUNK_LENGTH: usize = 16 << 10;

pub struct Frame {
    pub stream: u32,
    pub kind: u8,
    /// `None` if it was longer than the protocol's 4 MiB.
    pub body: Option<Vec<u8>>,
}

/// Skips an oversized body instead of failing: containerd kills a container whose connection ends.
pub async fn receive(socket: impl AsFd) -> io::Result<Frame> {
    let mut header = Vec::new();
    read_exactly(&socket, HEADER_LENGTH, Some(&mut header)).await?;
    let number = |at: usize| u32::from_be_bytes(std::array::from_fn(|index| header[at + index]));

    let length = number(0) as usize;
    let mut body = (length <= MAX_BODY_LENGTH).then(Vec::new);
    read_exactly(&socket, length, body.as_mut()).await?;
    Ok(Frame { stream: number(4), kind: header[8], body })
}

async fn read_exactly(
    socket: impl AsFd,
    mut length: usize,
    mut into: Option<&mut Vec<u8>>,
) -> io::Result<()> {
    while length > 0 {
        let chunk = executor::read(&socket, length.min(CHUNK_LENGTH)).await?;
        if chunk.is_empty() {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        length -= chunk.len();
        if let Some(buffer) = &mut into {
            buffer.extend(chunk);
        }
    }
    Ok(())
}

pub async fn send(socket: impl AsFd, stream: u32, kind: u8, message: &impl Message) -> io::Result<()> {
    let length = message.encoded_len() as u32;
    let mut frame = [length.to_be_bytes().as_slice(), &stream.to_be_bytes(), &[kind, 0]].concat();
    message.encode(&mut frame)?;
    executor::write_all(socket, &frame).await
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn the_connection_outlives_an_oversized_frame() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        executor::spawn(async move {
            send(&theirs, 1, REQUEST, &vec![0u8; MAX_BODY_LENGTH]).await.unwrap();
            for byte in b"\0\0\0\x02\0\0\0\x03\x01\0hi\0\0" {
                executor::write_all(&theirs, &[*byte]).await.unwrap();
            }
        });

        executor::block_on(async {
            assert_eq!(receive(&ours).await.unwrap().body, None);
            let frame = receive(&ours).await.unwrap();
            assert_eq!((frame.stream, frame.kind, frame.body), (3, REQUEST, Some(b"hi".to_vec())));
            assert!(receive(&ours).await.is_err());
        });
    }
}
