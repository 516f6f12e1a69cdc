//! Escapes `"`, `<` and `>` in the request lines of HTTP/1. Clients such as curl send them as they are, and hyper refuses
//! such a request before the proxy sees it.
//!
//! To find request lines, this follows the lengths of bodies. Where that is not trivial it leaves the rest of the
//! connection alone, so that it never changes a body. Refusing malformed requests remains hyper's job.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use memchr::{memchr, memchr3};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::confined::batching::Batched;

/// Enough for the headers of most requests.
const AHEAD_BYTES: usize = 4 << 10;
/// Enough of a line to tell what it says about the body.
const START_MAX: usize = 64;

#[derive(Clone, Copy, Default, PartialEq)]
enum Part {
    #[default]
    RequestLine,
    /// With the body's length, once it is known.
    Headers(Option<u64>),
    /// With the bytes that are left.
    Body(u64),
    Unknown,
}

#[derive(Default)]
struct Scanner {
    part: Part,
    /// The start of the current line.
    line: Vec<u8>,
}

impl Scanner {
    /// Takes the connection's next bytes. Returns what replaces them, if anything.
    fn scan(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (mut at, mut changed) = (0, None::<Vec<u8>>);
        while at < bytes.len() {
            let rest = &bytes[at..];
            let length = match self.part {
                Part::Unknown => rest.len(),
                Part::Body(left) => left.min(rest.len() as u64) as usize,
                _ => memchr(b'\n', rest).map_or(rest.len(), |end| end + 1),
            };
            let piece = &rest[..length];
            if self.part == Part::RequestLine && memchr3(b'"', b'<', b'>', piece).is_some() {
                let out = changed.get_or_insert_with(|| bytes[..at].to_vec());
                for byte in piece {
                    match byte {
                        b'"' => out.extend(b"%22"),
                        b'<' => out.extend(b"%3C"),
                        b'>' => out.extend(b"%3E"),
                        other => out.push(*other),
                    }
                }
            } else if let Some(out) = &mut changed {
                out.extend(piece);
            }
            self.advance(piece);
            at += length;
        }
        changed
    }

    fn advance(&mut self, piece: &[u8]) {
        match self.part {
            Part::Unknown => {}
            Part::Body(left) if left == piece.len() as u64 => self.part = Part::RequestLine,
            Part::Body(left) => self.part = Part::Body(left - piece.len() as u64),
            Part::RequestLine | Part::Headers(_) => {
                self.line.extend(&piece[..piece.len().min(START_MAX - self.line.len())]);
                if piece.ends_with(b"\n") {
                    self.part = self.after_line();
                    self.line.clear();
                }
            }
        }
    }

    fn after_line(&self) -> Part {
        let is_empty = matches!(&self.line[..], b"\n" | b"\r\n");
        let after = |start: &str| {
            let (own, rest) = self.line.split_at_checked(start.len())?;
            own.eq_ignore_ascii_case(start.as_bytes()).then_some(rest)
        };
        match self.part {
            Part::Headers(Some(length @ 1..)) if is_empty => Part::Body(length),
            _ if is_empty => Part::RequestLine,
            _ if ["PRI ", "transfer-encoding:", "upgrade:"].into_iter().any(|s| after(s).is_some()) => {
                Part::Unknown
            }
            Part::Headers(known) => {
                let Some(value) = after("content-length:") else { return self.part };
                let whole = std::str::from_utf8(value).ok().filter(|v| v.ends_with('\n') && known.is_none());
                whole.and_then(|v| v.trim().parse().ok()).map_or(Part::Unknown, |n| Part::Headers(Some(n)))
            }
            _ => Part::Headers(None),
        }
    }
}

/// A client's connection.
pub struct Escaping {
    /// Shared with the connection's task, which drains it once hyper has dropped its reference.
    stream: Batched,
    scanner: Scanner,
    /// Read and escaped, but not yet taken.
    unread: Bytes,
    is_flushed: Arc<AtomicBool>,
}

impl Escaping {
    pub fn new(stream: Batched) -> Escaping {
        Escaping {
            stream,
            scanner: Scanner::default(),
            unread: Bytes::new(),
            is_flushed: Arc::new(true.into()),
        }
    }

    /// A flag that shows whether the writer has completed a flush since it last tried to write.
    pub fn is_flushed(&self) -> Arc<AtomicBool> {
        self.is_flushed.clone()
    }

    pub fn unread(&self) -> &[u8] {
        &self.unread
    }

    /// Has the last bytes that were taken read again.
    pub fn put_back(&mut self, taken: &[u8]) {
        self.unread = [taken, &self.unread].concat().into();
    }

    /// Adds to the unread bytes, and needs no buffer while it waits. Returns 0 at the end of the stream.
    pub fn poll_read_ahead(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut space = [MaybeUninit::uninit(); AHEAD_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;

        let changed = self.scanner.scan(buffer.filled());
        let new = changed.as_deref().unwrap_or(buffer.filled());
        self.unread = [&self.unread, new].concat().into();
        Poll::Ready(Ok(new.len()))
    }
}

impl AsyncRead for Escaping {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let Some(changed) = self.scanner.scan(&buffer.filled()[before..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(before);
            self.unread = changed.into();
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Escaping {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_flushed.store(false, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_flushed.store(false, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.is_flushed.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A connection that is closing after a refused request must not be taken for a quiet one.
        self.is_flushed.store(false, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_request_lines_are_escaped_however_the_bytes_arrive() {
        let (plain, escaped) = (
            "GET /?a=\"<>\" HTTP/1.1\r\nETag: \"\"\r\n\r\n",
            "GET /?a=%22%3C%3E%22 HTTP/1.1\r\nETag: \"\"\r\n\r\n",
        );
        let post = |headers: &str| format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n\"\n\n\"<");
        for (before, is_followed) in [
            (String::new(), true),
            ("\r\nGET / HTTP/1.1\nContent-Length: 0\n\n".to_owned(), true),
            (post("content-LENGTH:  5 "), true),
            (post("Content-Length: 5\r\nContent-Length: 5"), false),
            (post(&format!("Content-Length: {}5", "0".repeat(80))), false),
            (post("Content-Length: 5\r\nTransfer-Encoding: chunked"), false),
            (post("Upgrade: websocket"), false),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(), false),
        ] {
            let want = format!("{before}{}", if is_followed { escaped } else { plain }.repeat(2));
            for size in [1, 7, 1000] {
                let (mut scanner, sent) = (Scanner::default(), format!("{before}{plain}{plain}"));
                let pieces =
                    sent.as_bytes().chunks(size).flat_map(|c| scanner.scan(c).unwrap_or_else(|| c.to_vec()));
                assert_eq!(String::from_utf8(pieces.collect()).unwrap(), want, "{size}");
            }
        }
    }
}
