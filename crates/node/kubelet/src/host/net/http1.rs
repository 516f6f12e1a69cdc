//! One exchange of HTTP/1 that accepts every response which Go's client accepts.
//!
//! Applications are tested against upstream's kubelet, and their sloppy answers must not get them killed here. Even
//! with its lenient options, hyper refuses several, such as the version `HTTP/2.0` or thousands of headers. Leniency is
//! safe here, because the connection is never reused, and the response is never passed on.

use std::io;

use http::Request;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};

use super::{BODY_BYTES_MAX, Error, HEAD_BYTES_MAX, Response};

/// Sends a GET, and reads the response with the beginning of its body.
pub async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &Request<()>,
) -> Result<Response, Error> {
    stream.write_all(&encode(request)).await?;
    stream.flush().await?;
    read_response(BufReader::new(stream)).await
}

/// Capitalizes the names of headers as Go does, for servers that compare them exactly.
fn encode(request: &Request<()>) -> Vec<u8> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let mut bytes = format!("GET {target} HTTP/1.1\r\n").into_bytes();
    for (name, value) in request.headers() {
        for word in name.as_str().split_inclusive('-') {
            bytes.extend(
                word.bytes().take(1).map(|first| first.to_ascii_uppercase()).chain(word.bytes().skip(1)),
            );
        }
        bytes.extend([b": ", value.as_bytes(), b"\r\n"].concat());
    }
    bytes.extend(b"\r\n");
    bytes
}

async fn read_response(input: impl AsyncBufRead + Unpin) -> Result<Response, Error> {
    let mut input = input.take(HEAD_BYTES_MAX.into());
    let head = loop {
        let head = Head::read(&mut input).await;
        match head {
            Err(_) if input.limit() == 0 => return Err(Error::LargeHead),
            // An interim response, such as 103 Early Hints.
            Ok(Head { status: 100 | 102..200, .. }) => {}
            head => break head?,
        }
    };

    // The status counts even if the body is broken.
    let mut body = Vec::new();
    input.set_limit(HEAD_BYTES_MAX.into());
    if !matches!(head.status, 101 | 204 | 304) {
        let length = head.length.unwrap_or(u64::MAX).min(BODY_BYTES_MAX as u64);
        let _ = match head.is_chunked {
            true => read_chunks(&mut input, &mut body).await,
            false => input.take(length).read_to_end(&mut body).await.map(drop),
        };
    }
    Ok(Response { status: head.status, location: head.location, body })
}

/// What a probe needs of a response's status line and headers.
#[derive(Default)]
struct Head {
    status: u16,
    location: Option<String>,
    length: Option<u64>,
    is_chunked: bool,
}

impl Head {
    async fn read(input: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, Error> {
        let mut line = Vec::new();
        while line.is_empty() {
            line = read_line(input).await?;
        }
        let status = status_code(&line).ok_or_else(|| malformed("status line", &line))?;
        let mut head = Head { status, ..Head::default() };

        let mut header = read_line(input).await?;
        if is_continuation(&header) {
            return Err(malformed("header", &header));
        }
        while !header.is_empty() {
            let next = read_line(input).await?;
            if is_continuation(&next) {
                header.push(b' ');
                header.extend(next.trim_ascii());
            } else {
                head.add(&header).ok_or_else(|| malformed("header", &header))?;
                header = next;
            }
        }

        // Go ignores the transfer encoding of such a response.
        head.is_chunked &= !line.starts_with(b"HTTP/1.0");
        Ok(head)
    }

    /// Takes note of a header; `None` if it is malformed. A name may contain spaces, and then means nothing.
    fn add(&mut self, header: &[u8]) -> Option<()> {
        let (name, value) = header.split_at(header.iter().position(|byte| *byte == b':')?);
        let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || b" !#$%&'*+-.^_`|~".contains(byte);
        let is_value = |byte: &u8| *byte == b'\t' || !byte.is_ascii_control();
        if name.is_empty() || !name.iter().all(is_name) || !value.iter().all(is_value) {
            return None;
        }

        let value = String::from_utf8_lossy(value[1..].trim_ascii());
        if name.eq_ignore_ascii_case(b"location") {
            self.location.get_or_insert(value.into_owned());
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            self.is_chunked = value.rsplit(',').next()?.trim().eq_ignore_ascii_case("chunked");
        } else if name.eq_ignore_ascii_case(b"content-length") {
            for length in value.split(',') {
                let length = length.trim().parse().ok()?;
                if *self.length.get_or_insert(length) != length {
                    return None;
                }
            }
        }
        Some(())
    }
}

/// The code in a line such as `HTTP/1.1 200 OK`. Any version of two digits will do, and anything may follow the code.
fn status_code(line: &[u8]) -> Option<u16> {
    let [b'0'..=b'9', b'.', b'0'..=b'9', b' ', rest @ ..] = line.strip_prefix(b"HTTP/")? else { return None };
    let code = rest.split(|byte| *byte == b' ').find(|word| !word.is_empty())?;
    str::from_utf8(code).ok().filter(|code| code.len() == 3)?.parse().ok()
}

fn is_continuation(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t'))
}

/// Quotes no more than the beginning of the line, up to a colon: a header's value may be a secret.
fn malformed(part: &'static str, line: &[u8]) -> Error {
    let shown: Vec<u8> = line.iter().copied().take_while(|byte| *byte != b':').take(40).collect();
    Error::Malformed { part, text: String::from_utf8_lossy(&shown).into_owned() }
}

/// A line without its LF or CRLF.
async fn read_line(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line).await?;
    if line.pop() != Some(b'\n') {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "unexpected EOF"));
    }
    line.pop_if(|last| *last == b'\r');
    Ok(line)
}

async fn read_chunks(input: &mut (impl AsyncBufRead + Unpin), body: &mut Vec<u8>) -> io::Result<()> {
    loop {
        let line = read_line(input).await?;
        let digits = String::from_utf8_lossy(line.split(|byte| *byte == b';').next().unwrap_or_default());
        let size = u64::from_str_radix(digits.trim(), 16).map_err(io::Error::other)?;

        let room = (BODY_BYTES_MAX - body.len()) as u64;
        (&mut *input).take(size.min(room)).read_to_end(body).await?;
        if size == 0 || size >= room {
            return Ok(());
        }
        read_line(input).await?;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Reads a response from a server that then keeps the connection open. `None` if the reader waits for more.
    fn read_from_open_connection(text: &str) -> Option<Result<Response, Error>> {
        let (silent, _server) = tokio::io::duplex(1);
        read_response(BufReader::new(AsyncReadExt::chain(text.as_bytes(), silent))).now_or_never()
    }

    #[test]
    fn sloppy_responses_that_go_accepts_are_accepted() {
        let many = format!("HTTP/1.1 200 OK\r\n{}", "Set-Cookie: a=b\r\n".repeat(50_000));
        let long = format!("HTTP/1.1 200 OK\r\n{}: {}\r\n", "a".repeat(70_000), "b".repeat(1 << 20));
        for head in [
            "HTTP/1.1 200\r\n",
            "HTTP/1.1   200   OK\r\n",
            "HTTP/1.1 200 \x01\x7f\u{e9}\r\n",
            "HTTP/2.0 200 OK\r\n",
            "HTTP/0.9 200 OK\r\n",
            "HTTP/1.1 200 OK\nA: b\n",
            "HTTP/1.1 200 OK\r\nA: b\r\n c\r\n\td\r\n \r\n",
            "HTTP/1.1 200 OK\r\nA : b\r\nC D: e\r\nF:\r\nG: \u{e9}\t\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length : none\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length:\r\n 02 \r\n",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 200 OK\r\n",
            &many,
            &long,
        ] {
            let length = if head.contains("02") { "" } else { "Content-Length: 2\r\n" };
            let response = read_from_open_connection(&format!("{head}{length}\r\nokay"));
            let response = response.unwrap().unwrap_or_else(|error| panic!("{head:.80?}: {error}"));
            assert_eq!((response.status, &response.body[..]), (200, &b"ok"[..]), "{head:.80?}");
        }
    }

    #[test]
    fn responses_that_go_refuses_are_refused() {
        let endless = format!("HTTP/1.1 200 OK\r\nA: {}\r\n\r\n", "b".repeat(HEAD_BYTES_MAX as usize));
        for text in [
            "",
            "OK\r\n\r\n",
            "HTTP/2 200 OK\r\n\r\n",
            "http/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200OK\r\n\r\n",
            "HTTP/1.1 20 OK\r\n\r\n",
            "HTTP/1.1\t200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\n",
            "HTTP/1.1 200 OK\r\n A: b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nno colon\r\n\r\n",
            "HTTP/1.1 200 OK\r\n: b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA(: b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nA: \x01\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: none\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 0\r\nContent-Length: 1\r\n\r\n",
            &endless,
        ] {
            assert!(read_response(text.as_bytes()).now_or_never().unwrap().is_err(), "{text:.80?}");
        }
    }

    #[test]
    fn a_response_ends_with_its_body_or_at_the_limit_although_the_connection_stays_open() {
        let large = "x".repeat(BODY_BYTES_MAX);
        let chunked = "200 OK\r\nTransfer-Encoding: Chunked\r\nContent-Length: 99\r\n\r\n";
        for (text, body) in [
            ("204 No Content\r\n\r\n", Some("")),
            ("200 OK\r\n\r\nuntil the connection closes", None),
            (&format!("200 OK\r\n\r\n{large}"), Some(&large)),
            (&format!("{chunked}1;a=b\r\no\r\n1 \r\nk\r\n0\r\n\r\n"), Some("ok")),
            (&format!("{chunked}ffff\r\n{large}"), Some(&large)),
        ] {
            let response = read_from_open_connection(&format!("HTTP/1.1 {text}"));
            assert_eq!(response.map(|response| response.unwrap().body), body.map(Vec::from), "{text:.80?}");
        }
    }
}
