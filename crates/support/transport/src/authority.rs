//! Accepts HTTP/2 requests whose `:authority` is not a valid host.
//!
//! gRPC clients write their target there verbatim (`http://localhost:2379`, `#initially=[…]`, or nothing at all), and
//! gRPC servers accept that. hyper resets such a request before it reaches a handler. So on the way in the value is
//! replaced by a host of the same length: then the HPACK table that client and server both keep (RFC 7541) stays the
//! same on both sides, and nothing else has to be encoded again.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::huffman;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER: usize = 9;
/// hyper refuses longer frames.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

const STATIC_FIELDS: u64 = 61;
const AUTHORITY_FIELD: u64 = 1;
const AUTHORITY: &[u8] = b":authority";
/// Replaces an empty authority in the table: an ordinary field of the same size.
const BLANK: &[u8] = b"\x40\x09authority\x01-";
/// Empty authorities that the table can hold.
const BLANKS_MAX: usize = 128;

/// A connection that rewrites invalid authorities.
pub struct AnyAuthority<S> {
    stream: S,
    requests: Requests,
}

impl<S> AnyAuthority<S> {
    pub fn new(stream: S) -> AnyAuthority<S> {
        AnyAuthority { stream, requests: Requests::default() }
    }
}

/// Tracks the client's byte stream frame by frame.
#[derive(Default)]
struct Requests {
    /// The number of preface bytes received.
    preface: usize,
    /// Not HTTP/2, or unparsable: pass everything through.
    other: bool,
    /// The remaining bytes of a frame that is passed through.
    passing: usize,
    /// The buffered start of an incomplete frame.
    held: Vec<u8>,
    /// Bytes to be read before any others.
    ready: VecDeque<u8>,
    table: Table,
}

enum Next {
    /// Pass this many bytes through unchanged.
    Pass(usize),
    /// Replace this many bytes with the given ones.
    Replace(usize, Vec<u8>),
    /// The frame is not complete.
    Wait,
}

impl Requests {
    /// Processes received bytes. Returns how many pass through unchanged; the rest go to `held` or `ready`.
    fn take(&mut self, new: &[u8]) -> usize {
        let mut at = 0;
        if self.held.is_empty() {
            while at < new.len() {
                match self.next(&new[at..]) {
                    Next::Pass(n) => at += n,
                    Next::Replace(n, with) => {
                        self.ready.extend(with);
                        self.held.extend_from_slice(&new[at + n..]);
                        break;
                    }
                    Next::Wait => {
                        self.held.extend_from_slice(&new[at..]);
                        return at;
                    }
                }
            }
        } else {
            self.held.extend_from_slice(new);
        }
        let held = std::mem::take(&mut self.held);
        let mut rest = &held[..];
        while !rest.is_empty() {
            match self.next(rest) {
                Next::Pass(n) => {
                    self.ready.extend(&rest[..n]);
                    rest = &rest[n..];
                }
                Next::Replace(n, with) => {
                    self.ready.extend(with);
                    rest = &rest[n..];
                }
                Next::Wait => break,
            }
        }
        self.held = rest.to_vec();
        at
    }

    fn next(&mut self, input: &[u8]) -> Next {
        if self.other {
            return Next::Pass(input.len());
        }
        if self.preface < PREFACE.len() {
            let expected = &PREFACE[self.preface..];
            let n = expected.len().min(input.len());
            if input[..n] != expected[..n] {
                self.other = true;
                return Next::Pass(input.len());
            }
            self.preface += n;
            return Next::Pass(n);
        }
        if self.passing > 0 {
            let n = self.passing.min(input.len());
            self.passing -= n;
            return Next::Pass(n);
        }
        let Some((header, payload)) = input.split_first_chunk::<FRAME_HEADER>() else { return Next::Wait };
        let len = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let (kind, flags) = (header[3], header[4]);
        if kind == CONTINUATION || kind == HEADERS && (flags & END_HEADERS == 0 || len > FRAME_BYTES_MAX) {
            // CONTINUATION frames are not parsed, so the table's state becomes unknown.
            self.table.is_lost = true;
        }
        if kind != HEADERS || self.table.is_lost {
            self.passing = FRAME_HEADER + len;
            return self.next(input);
        }
        let Some(payload) = payload.get(..len) else { return Next::Wait };
        let whole = FRAME_HEADER + len;
        let padding = if flags & PADDED != 0 { payload.first().map_or(0, |n| usize::from(*n)) } else { 0 };
        let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
        let Some(fields) = len.checked_sub(padding).and_then(|end| payload.get(before..end)) else {
            self.other = true;
            return Next::Pass(input.len());
        };
        let Some(fields) = self.table.with_host(fields) else { return Next::Pass(whole) };
        let priority = &payload[usize::from(flags & PADDED != 0)..before];
        let len = (priority.len() + fields.len()) as u32;
        let mut frame = len.to_be_bytes()[1..].to_vec();
        frame.extend([HEADERS, flags & !PADDED]);
        frame.extend_from_slice(&header[5..]);
        frame.extend_from_slice(priority);
        frame.extend(fields);
        Next::Replace(whole, frame)
    }
}

/// The necessary part of the HPACK dynamic table's state.
#[derive(Default)]
struct Table {
    /// The total number of inserted fields.
    entered: u64,
    /// Which of them were empty authorities.
    blanks: VecDeque<u64>,
    is_lost: bool,
}

enum Field {
    /// An indexed field; the dynamic table starts at index 62.
    Indexed(u64),
    Literal {
        /// Whether the field is added to the dynamic table.
        enters: bool,
        is_authority: bool,
        value: Range<usize>,
    },
    Resize,
}

impl Table {
    /// Rewrites a header block to have a valid authority; `None` if it is left unchanged.
    fn with_host(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let mut out: Option<Vec<u8>> = None;
        // Regular fields must not precede pseudo-headers.
        let mut waiting = false;
        let mut at = 0;
        while at < block.len() {
            let Some((field, end)) = field(block, at) else {
                // Malformed; hyper reports the error.
                self.is_lost = true;
                return None;
            };
            if waiting && !matches!(field, Field::Indexed(n) if n <= STATIC_FIELDS) {
                waiting = false;
                out.get_or_insert_default().extend_from_slice(BLANK);
            }
            let mut replaced: Option<Vec<u8>> = None;
            match field {
                Field::Indexed(n) => {
                    let entered = (self.entered + STATIC_FIELDS + 1).checked_sub(n);
                    if n > STATIC_FIELDS && entered.is_some_and(|n| self.blanks.contains(&n)) {
                        replaced = Some(Vec::new());
                    }
                }
                Field::Literal { enters, is_authority, value } => {
                    self.entered += u64::from(enters);
                    let start = value.start;
                    if let Some(text) = is_authority.then(|| string(block, value)).flatten()
                        && Authority::try_from(&text[..]).is_err()
                    {
                        if text.is_empty() {
                            replaced = Some(Vec::new());
                            waiting = enters;
                            if enters {
                                if self.blanks.len() == BLANKS_MAX {
                                    self.blanks.pop_front();
                                }
                                self.blanks.push_back(self.entered);
                            }
                        } else {
                            let mut bytes = block[at..start].to_vec();
                            put_length(&mut bytes, text.len());
                            bytes.resize(bytes.len() + text.len(), b'a');
                            replaced = Some(bytes);
                        }
                    }
                }
                Field::Resize => {}
            }
            match (replaced, &mut out) {
                (Some(bytes), Some(out)) => out.extend(bytes),
                (Some(bytes), None) => out = Some([&block[..at], &bytes].concat()),
                (None, Some(out)) => out.extend_from_slice(&block[at..end]),
                (None, None) => {}
            }
            at = end;
        }
        if waiting {
            out.get_or_insert_default().extend_from_slice(BLANK);
        }
        out
    }
}

/// Parses the field at `at`, and returns it with the next field's offset.
fn field(block: &[u8], at: usize) -> Option<(Field, usize)> {
    let first = *block.get(at)?;
    if first & 0x80 != 0 {
        let (n, end) = number(block, at, 7)?;
        return Some((Field::Indexed(n), end));
    }
    if first & 0xe0 == 0x20 {
        return Some((Field::Resize, number(block, at, 5)?.1));
    }
    let enters = first & 0x40 != 0;
    let (name, mut at) = number(block, at, if enters { 6 } else { 4 })?;
    let mut is_authority = name == AUTHORITY_FIELD;
    if name == 0 {
        let end = string_end(block, at)?;
        is_authority = end - at <= AUTHORITY.len() + 1 && string(block, at..end)? == AUTHORITY;
        at = end;
    }
    let end = string_end(block, at)?;
    Some((Field::Literal { enters, is_authority, value: at..end }, end))
}

/// Parses an integer with a `bits`-bit prefix, and returns it with its end offset.
fn number(block: &[u8], at: usize, bits: u32) -> Option<(u64, usize)> {
    let mask = (1u64 << bits) - 1;
    let mut n = u64::from(*block.get(at)?) & mask;
    if n < mask {
        return Some((n, at + 1));
    }
    for (i, byte) in block[at + 1..].iter().take(5).enumerate() {
        n += u64::from(byte & 0x7f) << (7 * i);
        if byte & 0x80 == 0 {
            return Some((n, at + i + 2));
        }
    }
    None
}

fn string_end(block: &[u8], at: usize) -> Option<usize> {
    let (len, start) = number(block, at, 7)?;
    start.checked_add(usize::try_from(len).ok()?).filter(|end| *end <= block.len())
}

/// Decodes a length-prefixed string.
fn string(block: &[u8], place: Range<usize>) -> Option<Vec<u8>> {
    let (_, start) = number(block, place.start, 7)?;
    let bytes = &block[start..place.end];
    if block[place.start] & 0x80 != 0 { huffman::decode(bytes) } else { Some(bytes.to_vec()) }
}

fn put_length(out: &mut Vec<u8>, len: usize) {
    if len < 0x7f {
        out.push(len as u8);
        return;
    }
    out.push(0x7f);
    let mut rest = len - 0x7f;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let AnyAuthority { stream, requests } = &mut *self;
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        loop {
            if !requests.ready.is_empty() {
                let (first, _) = requests.ready.as_slices();
                let n = first.len().min(buf.remaining());
                buf.put_slice(&first[..n]);
                requests.ready.drain(..n);
                if requests.ready.is_empty() {
                    requests.ready = VecDeque::new();
                }
                return Poll::Ready(Ok(()));
            }
            let before = buf.filled().len();
            ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
            let new = &buf.filled()[before..];
            if new.is_empty() || requests.other {
                return Poll::Ready(Ok(()));
            }
            let passed = requests.take(new);
            buf.set_filled(before + passed);
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn literal(name: &[u8], value: &[u8]) -> Vec<u8> {
        [&[0x40, name.len() as u8][..], name, &[value.len() as u8], value].concat()
    }

    #[test]
    fn only_invalid_authorities_are_replaced() {
        for (value, expected) in [
            (&b"localhost:2379"[..], None),
            (b"[::1]:2379", None),
            (b"http://localhost:2379", Some(&b"aaaaaaaaaaaaaaaaaaaaa"[..])),
            (b"#initially=[a]", Some(b"aaaaaaaaaaaaaa")),
        ] {
            let block = [&[0x83, 0x86][..], &literal(AUTHORITY, value), &[0x84]].concat();
            let expected = expected.map(|v| [&[0x83, 0x86][..], &literal(AUTHORITY, v), &[0x84]].concat());
            assert_eq!(Table::default().with_host(&block), expected, "{value:?}");
            let by_number = [&[0x41, value.len() as u8][..], value].concat();
            assert_eq!(Table::default().with_host(&by_number).is_some(), expected.is_some());
        }
        // "/" in Huffman code: 011000, filled up with ones.
        let block = [0x41, 0x81, 0b0110_0011];
        assert_eq!(Table::default().with_host(&block), Some(vec![0x41, 1, b'a']));
    }

    #[test]
    fn an_empty_authority_is_left_out_wherever_the_table_has_it() {
        let mut table = Table::default();
        let first =
            [&literal(b":path", b"/a")[..], &literal(AUTHORITY, b""), &[0x83, 0x86], &literal(b"te", b"x")];
        let expected = [&literal(b":path", b"/a")[..], &[0x83, 0x86], BLANK, &literal(b"te", b"x")];
        assert_eq!(table.with_host(&first.concat()), Some(expected.concat()));
        // Newest first: te, authority, path.
        assert_eq!(
            table.with_host(&[0x80 | 64, 0x80 | 63, 0x83, 0x86, 0x80 | 62]),
            Some(vec![0xc0, 0x83, 0x86, 0xbe])
        );
        let later = [&literal(b"x", b"y")[..], &[0x80 | 64, 0x80 | 63]].concat();
        assert_eq!(table.with_host(&later), Some([&literal(b"x", b"y")[..], &[0x80 | 63]].concat()));
    }

    #[tokio::test]
    async fn frames_pass_in_whatever_pieces_they_come() {
        use tokio::io::AsyncReadExt;
        let frame = |kind: u8, flags: u8, payload: &[u8]| {
            let len = (payload.len() as u32).to_be_bytes();
            [&len[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
        };
        let wrong = [0x41, 3, b'a', b'/', b'b', 0x83];
        let right = [0x41, 3, b'a', b'a', b'a', 0x83];
        let padded = [&[2, 0, 0, 0, 0, 9][..], &wrong, &[0, 0]].concat();
        let unpadded = [&[0, 0, 0, 0, 9][..], &right].concat();
        let (data, settings) = (frame(0, 1, &[7; 300]), frame(4, 0, &[]));
        let sent = [PREFACE, &settings, &frame(1, 4, &wrong), &data, &frame(1, 4 | 8 | 32, &padded), &data];
        let expected = [PREFACE, &settings, &frame(1, 4, &right), &data, &frame(1, 4 | 32, &unpadded), &data];
        let sent = sent.concat();
        for piece in [1, 2, 7, 40, 1000] {
            let mut io = Pieces(sent.chunks(piece).map(<[u8]>::to_vec).collect());
            let mut got = Vec::new();
            AnyAuthority::new(&mut io).read_to_end(&mut got).await.unwrap();
            assert_eq!(got, expected.concat(), "pieces of {piece}");
        }
        let mut io = Pieces([b"POST / HTTP/1.1\r\n".to_vec(), b"Host: a/b\r\n".to_vec()].into());
        let mut got = String::new();
        AnyAuthority::new(&mut io).read_to_string(&mut got).await.unwrap();
        assert_eq!(got, "POST / HTTP/1.1\r\nHost: a/b\r\n");
    }

    /// Returns one chunk per read.
    struct Pieces(VecDeque<Vec<u8>>);

    impl AsyncRead for Pieces {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if let Some(mut piece) = self.0.pop_front() {
                let rest = piece.split_off(piece.len().min(buf.remaining()));
                buf.put_slice(&piece);
                if !rest.is_empty() {
                    self.0.push_front(rest);
                }
            }
            Poll::Ready(Ok(()))
        }
    }
}
