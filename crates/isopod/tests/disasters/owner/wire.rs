//! As much of HTTP and of PostgreSQL's protocol as the owner needs. A process for each request would cost more than
//! the cluster that answers it.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

const CONNECTED_WITHIN: Duration = Duration::from_secs(1);
const ANSWERED_WITHIN: Duration = Duration::from_secs(15);

pub fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse()?, CONNECTED_WITHIN)?;
    stream.set_read_timeout(Some(ANSWERED_WITHIN))?;
    Ok(stream)
}

/// The body of a successful answer.
pub fn get(address: &str, host: &str, path: &str) -> Result<String> {
    get_over(connect(address)?, host, path)
}

/// Like [`get`], over a connection with the caller's own time limits.
pub fn get_over(mut stream: TcpStream, host: &str, path: &str) -> Result<String> {
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;

    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{answer}");
    Ok(body.to_owned())
}

/// The values of a query with one column, a line for each. Success means that the transaction is committed.
pub fn query(address: &str, sql: &str) -> Result<String> {
    let mut stream = BufReader::new(connect(address)?);
    send(stream.get_mut(), b"", b"\0\x03\0\0user\0postgres\0\0")?;
    read_until_ready(&mut stream)?;

    send(stream.get_mut(), b"Q", format!("{sql}\0").as_bytes())?;
    read_until_ready(&mut stream)
}

fn send(stream: &mut TcpStream, kind: &[u8], body: &[u8]) -> Result<()> {
    let length = (body.len() as u32 + 4).to_be_bytes();
    Ok(stream.write_all(&[kind, &length, body].concat())?)
}

fn read_until_ready(stream: &mut impl Read) -> Result<String> {
    let mut rows = String::new();
    loop {
        let mut head = [0; 5];
        stream.read_exact(&mut head)?;
        let [kind, length @ ..] = head;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        stream.read_exact(&mut body)?;

        match kind {
            // A row begins with the number of its columns and the length of the first.
            b'D' => rows += &format!("{}\n", String::from_utf8_lossy(&body[6..])),
            b'E' => bail!("{}", String::from_utf8_lossy(&body).replace('\0', " ")),
            b'Z' => return Ok(rows),
            _ => {}
        }
    }
}
