//! Makes the `:authority` of HTTP/2 requests valid. gRPC clients in Go give the socket's path there, and hyper resets
//! such a request. Nothing here uses the value, so it is overwritten with as many letters as it has bytes.
//!
//! A path in Huffman code gets shorter that way. The server's header table then keeps old entries for longer than the
//! client's, which does no harm: entries are numbered from the newest.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const NAME: &[u8] = b":authority";
/// The name's place in HPACK's static table.
const INDEX: u8 = 1;

/// What a client sends. Malformed input passes, for the server to refuse.
pub(super) struct Reader<R> {
    inner: R,
    preface_left: usize,
    /// The current frame's header, as far as it has arrived.
    head: Vec<u8>,
    /// The position in its payload.
    at: usize,
    padding: usize,
    field: Field,
}

impl<R> Reader<R> {
    pub(super) fn new(inner: R) -> Reader<R> {
        Reader {
            inner,
            preface_left: PREFACE_BYTES,
            head: Vec::new(),
            at: 0,
            padding: 0,
            field: Field::Start,
        }
    }

    fn pass(&mut self, byte: &mut u8) {
        if self.preface_left > 0 {
            self.preface_left -= 1;
            return;
        }
        let [high, middle, low, kind, flags, _, _, _, _] = self.head[..] else {
            return self.head.push(*byte);
        };
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if self.at == length {
            (self.head, self.at, self.padding) = (vec![*byte], 0, 0);
            return;
        }
        let has = |flag: u8| kind == HEADERS && flags & flag != 0;
        if has(PADDED) && self.at == 0 {
            self.padding = usize::from(*byte);
        }
        let start = usize::from(has(PADDED)) + usize::from(has(PRIORITY)) * PRIORITY_BYTES;
        if matches!(kind, HEADERS | CONTINUATION) && self.at >= start && self.at + self.padding < length {
            self.field = self.field.after(byte);
        }
        self.at += 1;
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Reader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(context, buffer))?;
        buffer.filled_mut()[before..].iter_mut().for_each(|byte| self.pass(byte));
        Poll::Ready(Ok(()))
    }
}

/// What a string in a header block is.
#[derive(Clone, Copy)]
enum Role {
    /// A name that agrees with [`NAME`] so far.
    AuthorityName,
    OtherName,
    Authority,
    OtherValue,
}

/// What the next byte of a header block is (RFC 7541, sections 5 and 6).
#[derive(Clone, Copy)]
enum Field {
    Start,
    /// More of an index or of a table size.
    Number {
        has_value: bool,
    },
    Length(Role),
    LongLength {
        role: Role,
        sum: usize,
        unit: usize,
    },
    Text {
        role: Role,
        left: usize,
    },
}

impl Field {
    fn after(self, byte: &mut u8) -> Field {
        let (low_bits, goes_on) = (usize::from(*byte & 0x7f), *byte & 0x80 != 0);
        match self {
            Field::Start => Field::first(*byte),
            Field::Number { .. } if goes_on => self,
            Field::Number { has_value: true } => Field::Length(Role::OtherValue),
            Field::Number { has_value: false } => Field::Start,
            Field::Length(mut role) => {
                match role {
                    // The highest bit stands for Huffman code.
                    Role::Authority => *byte &= 0x7f,
                    Role::AuthorityName if usize::from(*byte) != NAME.len() => role = Role::OtherName,
                    _ => {}
                }
                match low_bits {
                    0x7f => Field::LongLength { role, sum: low_bits, unit: 1 },
                    length => Field::text(role, length),
                }
            }
            Field::LongLength { role, sum, unit } => {
                let (sum, unit) =
                    (sum.saturating_add(low_bits.saturating_mul(unit)), unit.saturating_mul(128));
                if goes_on { Field::LongLength { role, sum, unit } } else { Field::text(role, sum) }
            }
            Field::Text { mut role, left } => {
                match role {
                    Role::Authority => *byte = b'x',
                    Role::AuthorityName if *byte != NAME[NAME.len() - left] => role = Role::OtherName,
                    _ => {}
                }
                Field::text(role, left - 1)
            }
        }
    }

    fn first(byte: u8) -> Field {
        let (mask, has_value) = match byte {
            0x80.. => (0x7f, false),
            0x40..0x80 => (0x3f, true),
            0x20..0x40 => (0x1f, false),
            _ => (0x0f, true),
        };
        match byte & mask {
            number if number == mask => Field::Number { has_value },
            _ if !has_value => Field::Start,
            0 => Field::Length(Role::AuthorityName),
            INDEX => Field::Length(Role::Authority),
            _ => Field::Length(Role::OtherValue),
        }
    }

    fn text(role: Role, left: usize) -> Field {
        match role {
            _ if left > 0 => Field::Text { role, left },
            Role::AuthorityName => Field::Length(Role::Authority),
            Role::OtherName => Field::Length(Role::OtherValue),
            Role::Authority | Role::OtherValue => Field::Start,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_wherever_frames_are_split() {
        let frame = |kind: u8, flags: u8, payload: &[u8]| {
            let [high, low] = (payload.len() as u16).to_be_bytes();
            [&[0, high, low, kind, flags, 0, 0, 0, 1][..], payload].concat()
        };
        // Bytes of 1 would be read as an authority by a parser that has lost its place.
        let sent = |letter: u8, split: usize| {
            let others = b"\x3f\xe1\x01\xff\x01\x0f\x01\x01\x01\x00\x0a:authoritz\x01\x01\x44\x7f\x81\x01";
            let block = [&others[..], &[1; 256], b"\x11\x7f\x01", &[letter; 128], b"\x44\x00\x84"].concat();
            let padded = [&[3, 1, 1, 1, 1, 1][..], &block[..split], &[1; 3]].concat();
            let (headers, rest) =
                (frame(HEADERS, PADDED | PRIORITY, &padded), frame(CONTINUATION, 4, &block[split..]));
            [vec![1; PREFACE_BYTES], frame(4, 0, &[]), headers, rest, frame(0, 0, &[1; 9])].concat()
        };
        for split in 0..417 {
            let (mut bytes, mut reader) = (sent(b'/', split), Reader::new(()));
            bytes.iter_mut().for_each(|byte| reader.pass(byte));
            assert_eq!(bytes, sent(b'x', split), "{split}");
        }
    }
}
