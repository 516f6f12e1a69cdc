//! For tests: an API server on the loopback address whose answers a test decides.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use crate::connection::Connection;

/// Runs `work` against a fake API server. The server calls `answer` with each request's method, path and body, and
/// `answer` returns an object or an error's status code.
pub fn with_api<T>(
    mut answer: impl FnMut(&str, &str, Value) -> Result<Value, u16> + Send + 'static,
    work: impl FnOnce(&Connection) -> T,
) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        for stream in listener.incoming().map(Result::unwrap) {
            let Some((method, path, body)) = read_request(&stream) else { continue };
            if method == "STOP" {
                return;
            }

            let (code, body) = match answer(&method, &path, body) {
                Ok(object) => (200, object),
                Err(code) => (code, json!({"kind": "Status", "status": "Failure", "code": code})),
            };
            let response = format!("HTTP/1.1 {code} \r\nconnection: close\r\n\r\n{body}");
            // The client may have cancelled its request.
            let _ = (&stream).write_all(response.as_bytes());
        }
    });

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let config = kube::Config::new(format!("http://{address}").parse().unwrap());
    let outcome = work(&Connection::new(config).unwrap());

    TcpStream::connect(address).unwrap().write_all(b"STOP /\r\n\r\n").unwrap();
    server.join().unwrap();
    outcome
}

fn read_request(stream: &TcpStream) -> Option<(String, String, Value)> {
    let mut input = BufReader::new(stream);
    let head =
        Vec::from_iter(input.by_ref().lines().map_while(|line| line.ok().filter(|line| !line.is_empty())));
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body = serde_json::from_reader(input.take(length.unwrap_or(0))).unwrap_or_default();

    let mut words = head.first()?.split(' ');
    Some((words.next()?.into(), words.next()?.into(), body))
}
