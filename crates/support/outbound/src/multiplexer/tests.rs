//! The multiplexer against servers on loopback, whose streams each test answers itself.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::activity::{Activity, Observed, PING_AFTER, PING_TIMEOUT, STALLED_AFTER};
use super::connection::STREAM_WINDOW;
use super::*;
use crate::Trust;
use crate::pool::IDLE_TIMEOUT;

/// What a test does to the server's end of a connection.
enum Fault {
    GoAway,
    /// A GOAWAY with an error, after which the connection closes.
    Abort,
    Close,
    /// Neither reads nor writes, and keeps the connection open.
    Hang,
}

/// A request, as the server has received it.
struct Call {
    /// Connections are numbered from 1.
    connection: usize,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
    faults: mpsc::UnboundedSender<Fault>,
}

impl Call {
    fn begin(&mut self) -> SendStream<Bytes> {
        self.respond.send_response(Response::new(()), false).unwrap()
    }

    fn finish(&mut self) {
        self.respond.send_response(Response::new(()), true).unwrap();
    }

    fn cause(&self, fault: Fault) {
        assert!(self.faults.send(fault).is_ok());
    }
}

struct Lab {
    client: Multiplexer,
    calls: mpsc::UnboundedReceiver<Call>,
    connections: Arc<AtomicUsize>,
}

fn client_of(url: &str) -> Multiplexer {
    let tls = Some(Arc::new(Trust::Anybody.tls_config().unwrap()));
    Multiplexer::new(Config { tls, ..Config::default() }, url.parse().unwrap())
}

fn request(client: &Multiplexer, method: Method) -> Request<Body> {
    let body = Body::Whole(if method.is_safe() { Bytes::new() } else { "content".into() });
    Request::builder().method(method).uri(client.server.as_ref()).body(body).unwrap()
}

fn send(
    client: &Multiplexer,
    method: Method,
) -> tokio::task::JoinHandle<Result<Response<ResponseBody>, Error>> {
    let client = client.clone();
    tokio::spawn(async move { client.send(request(&client, method)).await })
}

impl Lab {
    async fn new(streams_max: u32) -> Lab {
        let certificate = fixtures::Certificate::for_hosts(&["localhost"]);
        let mut tls = fixtures::server_tls(&certificate.pem, &certificate.key_pem);
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = client_of(&format!("https://{}/", listener.local_addr().unwrap()));

        let (sender, calls) = mpsc::unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));
        let count = connections.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                let number = count.fetch_add(1, Ordering::SeqCst) + 1;
                tokio::spawn(serve(
                    acceptor.accept(stream).await.unwrap(),
                    number,
                    streams_max,
                    sender.clone(),
                ));
            }
        });
        Lab { client, calls, connections }
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    async fn call(&mut self) -> Call {
        self.calls.recv().await.unwrap()
    }

    /// Opens a response that does not end, and returns both of its ends.
    async fn watch(&mut self) -> (ResponseBody, SendStream<Bytes>, Call) {
        let response = send(&self.client, Method::GET);
        let mut call = self.call().await;
        let stream = call.begin();
        (response.await.unwrap().unwrap().into_body(), stream, call)
    }

    /// Completes a write, and returns the number of its connection.
    async fn write(&mut self) -> usize {
        let response = send(&self.client, Method::PUT);
        let mut call = self.call().await;
        assert_eq!(call.request.body_mut().data().await.unwrap().unwrap(), "content");
        call.finish();
        response.await.unwrap().unwrap().into_body().collect().await.unwrap();
        call.connection
    }
}

async fn serve(
    mut stream: TlsStream<TcpStream>,
    number: usize,
    streams_max: u32,
    calls: mpsc::UnboundedSender<Call>,
) {
    if stream.get_ref().1.alpn_protocol().is_none() {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: test\r\n\r\nswitched").await.unwrap();
        return stream.shutdown().await.unwrap();
    }

    let handshake = h2::server::Builder::new().max_concurrent_streams(streams_max).handshake(stream);
    let mut connection = handshake.await.unwrap();
    let (faults, mut caused) = mpsc::unbounded_channel();
    loop {
        tokio::select! {
            biased;
            Some(fault) = caused.recv() => match fault {
                Fault::GoAway => connection.graceful_shutdown(),
                Fault::Abort => connection.abrupt_shutdown(Reason::INTERNAL_ERROR),
                Fault::Close => return,
                Fault::Hang => std::future::pending().await,
            },
            accepted = connection.accept() => {
                let Some(Ok((request, respond))) = accepted else { return };
                let _ = calls.send(Call { connection: number, request, respond, faults: faults.clone() });
            }
        }
    }
}

/// Moves the clock, which then runs on, so that no timer overtakes the network.
async fn skip(time: Duration) {
    tokio::task::yield_now().await;
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
    tokio::time::sleep(Duration::from_millis(2)).await;
}

#[tokio::test]
async fn requests_share_dials_and_fill_each_connection_up_to_the_servers_limit() {
    for (streams_max, watches, connections) in [(250, 100, 1), (250, 2000, 8), (5, 23, 5)] {
        let mut lab = Lab::new(streams_max).await;
        let responses: Vec<_> = (0..watches).map(|_| send(&lab.client, Method::GET)).collect();
        let mut streams = Vec::new();
        for _ in 0..watches {
            streams.push(lab.call().await.begin());
        }
        let responses = join_all(responses).await;
        assert!(responses.iter().all(|response| matches!(response, Ok(Ok(_)))));
        assert_eq!(lab.connections(), connections, "{watches} watches");

        assert_eq!(lab.write().await, watches / streams_max as usize + 1, "a write finds room");
    }
}

#[tokio::test]
async fn a_cancelled_watch_resets_its_stream_and_frees_its_place() {
    let mut lab = Lab::new(1).await;
    for _ in 0..1100 {
        let (body, mut stream, _) = lab.watch().await;
        drop(body);
        assert_eq!(std::future::poll_fn(|cx| stream.poll_reset(cx)).await.unwrap(), Reason::CANCEL);
    }
    assert_eq!(lab.connections(), 1);
}

#[tokio::test]
async fn responses_that_nobody_reads_hold_up_no_other() {
    let mut lab = Lab::new(250).await;
    let large = Bytes::from(vec![0; 3 * STREAM_WINDOW as usize]);
    let mut unread = Vec::new();
    for _ in 0..20 {
        let (body, mut stream, _) = lab.watch().await;
        stream.send_data(large.clone(), true).unwrap();
        unread.push(body);
    }

    let last = unread.pop().unwrap();
    assert_eq!(last.collect().await.unwrap().to_bytes().len(), large.len());
    assert_eq!(lab.write().await, 1);
}

#[tokio::test]
async fn a_request_is_repeated_only_if_that_is_safe() {
    type Mishap = fn(&mut Call);
    let refuse: Mishap = |call| call.respond.send_reset(Reason::REFUSED_STREAM);
    let reset: Mishap = |call| call.respond.send_reset(Reason::INTERNAL_ERROR);
    let abort: Mishap = |call| call.cause(Fault::Abort);
    let close: Mishap = |call| call.cause(Fault::Close);

    for (name, mishap, method, attempts) in [
        ("refused", refuse, Method::POST, ATTEMPTS_MAX),
        ("reset", reset, Method::POST, 1),
        ("reset", reset, Method::GET, 1),
        ("aborted", abort, Method::POST, 1),
        ("aborted", abort, Method::GET, 2),
        ("closed", close, Method::POST, 1),
        ("closed", close, Method::GET, 2),
    ] {
        let mut lab = Lab::new(250).await;
        let mut response = send(&lab.client, method.clone());
        let mut calls = Vec::new();
        let outcome = loop {
            tokio::select! {
                outcome = &mut response => break outcome.unwrap(),
                mut call = lab.call() => {
                    mishap(&mut call);
                    calls.push(call);
                }
            }
        };

        assert!(matches!(outcome, Err(Error::Http2(_))), "{name} {method}");
        assert_eq!(calls.len(), attempts as usize, "{name} {method}");
    }
}

#[tokio::test]
async fn after_a_goaway_writes_move_to_a_new_connection_and_watches_go_on() {
    let mut lab = Lab::new(250).await;
    let (body, mut stream, call) = lab.watch().await;

    call.cause(Fault::GoAway);
    while lab.write().await == 1 {}

    stream.send_data("event".into(), true).unwrap();
    assert_eq!(body.collect().await.unwrap().to_bytes(), "event");
}

#[tokio::test]
async fn a_ping_ends_the_watches_of_a_hung_server() {
    let mut lab = Lab::new(250).await;
    let (body, _stream, call) = lab.watch().await;
    call.cause(Fault::Hang);

    tokio::time::pause();
    let began = Instant::now();
    assert!(body.collect().await.is_err());
    assert_eq!(began.elapsed().as_secs_f64().round(), (PING_AFTER + PING_TIMEOUT).as_secs_f64());
    tokio::time::resume();

    assert_eq!(lab.write().await, 2);
}

#[tokio::test]
async fn a_quiet_watch_survives_while_pings_are_answered() {
    let mut lab = Lab::new(250).await;
    let (body, mut stream, _) = lab.watch().await;

    for _ in 0..60 {
        skip(PING_TIMEOUT / 5).await;
    }

    stream.send_data("event".into(), true).unwrap();
    assert_eq!(body.collect().await.unwrap().to_bytes(), "event");
}

#[tokio::test]
async fn after_a_timeout_requests_leave_a_silent_connection_but_not_a_live_one() {
    for (hangs, connection) in [(true, 2), (false, 1)] {
        let mut lab = Lab::new(250).await;
        let response = send(&lab.client, Method::GET);
        let call = lab.call().await;
        if hangs {
            call.cause(Fault::Hang);
        }
        skip(STALLED_AFTER).await;

        response.abort();
        assert!(response.await.is_err());
        let is_stalled = || lab.client.state.lock().connections[0].is_stalled(Instant::now());
        while !hangs && is_stalled() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        assert_eq!(lab.write().await, connection);
    }
}

#[tokio::test]
async fn watches_leave_a_stalled_connection_as_soon_as_a_new_one_works() {
    let mut lab = Lab::new(250).await;
    let (body, _stream, call) = lab.watch().await;
    call.cause(Fault::Hang);

    let response = send(&lab.client, Method::PUT);
    skip(STALLED_AFTER).await;
    skip(STALLED_AFTER).await;
    response.abort();
    assert!(response.await.is_err());
    assert_eq!(lab.write().await, 2);

    let ended = tokio::time::timeout(PING_TIMEOUT / 2, body.collect()).await;
    assert!(ended.expect("the watch ends long before the ping's timeout").is_err());
}

#[tokio::test(start_paused = true)]
async fn late_data_from_the_server_does_not_show_that_requests_get_through() {
    for (delay, stays_stalled) in [(Duration::ZERO, false), (STALLED_AFTER, true)] {
        let (stream, mut server) = tokio::io::duplex(16);
        let mut client = Observed { stream, activity: Arc::new(Activity::new()) };
        assert!(client.activity.begin_stream(1));
        client.activity.end_stream(Some(Instant::now()));

        tokio::time::advance(delay).await;
        server.write_u8(0).await.unwrap();
        client.read_u8().await.unwrap();

        assert_eq!(client.activity.is_stalled(Instant::now() + STALLED_AFTER), stays_stalled, "{delay:?}");
    }
}

#[tokio::test]
async fn a_connection_closes_when_it_is_idle_or_has_outlived_its_client() {
    let mut lab = Lab::new(250).await;
    let (body, stream, call) = lab.watch().await;
    drop((body, stream));
    skip(IDLE_TIMEOUT).await;
    call.faults.closed().await;

    let (body, mut stream, call) = lab.watch().await;
    drop(lab.client);
    stream.send_data("late".into(), true).unwrap();
    assert_eq!(body.collect().await.unwrap().to_bytes(), "late");
    call.faults.closed().await;
}

#[tokio::test]
async fn an_upgrade_has_an_http1_connection_of_its_own() {
    let mut lab = Lab::new(250).await;
    lab.write().await;

    let mut upgrade = request(&lab.client, Method::GET);
    upgrade.headers_mut().insert(UPGRADE, "test".parse().unwrap());
    let upgraded = hyper::upgrade::on(lab.client.send(upgrade).await.unwrap()).await.unwrap();
    let mut text = String::new();
    hyper_util::rt::TokioIo::new(upgraded).read_to_string(&mut text).await.unwrap();

    assert_eq!(text, "switched");
    assert_eq!(lab.write().await, 1);
}

#[tokio::test]
async fn a_server_without_http2_is_spoken_to_over_the_connection_that_found_that_out() {
    let server = tls_cases::Server::trusted().await;
    let client = client_of(&server.url());

    for _ in 0..3 {
        let response = client.send(request(&client, Method::POST)).await.unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "{}");
    }
    assert_eq!((server.connections(), server.requests()), (1, 3));
}

#[tokio::test]
async fn all_requests_that_share_a_dial_get_its_error() {
    let server = tls_cases::Server::trusted().await;
    let tls = Some(Arc::new(Trust::Bundle(Vec::new()).tls_config().unwrap()));
    let client = Multiplexer::new(Config { tls, ..Config::default() }, server.url().parse().unwrap());

    let outcomes = join_all((0..20).map(|_| client.send(request(&client, Method::GET)))).await;

    assert!(outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(Error::is_untrusted)));
    assert_eq!(server.connections(), 1);
}
