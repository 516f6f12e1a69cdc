//! gRPC over unix sockets: a client for plugins ([`Plugin`]), and a server for calls from plugins and exporters
//! ([`listen`] and [`serve`]).

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Uri};
use transport::accept::Connections;

use crate::metrics::CsiCalls;

const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of concurrent connections; plugins and exporters need one each.
const CONNECTIONS_MAX: usize = 256;

/// A connection to a plugin's socket, made on first use.
#[derive(Clone)]
pub struct Plugin {
    channel: Channel,
    metrics: Option<CsiCalls>,
}

/// An error of a call, as upstream prints it.
pub fn describe(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// A failed call, shown as [`describe`] shows it.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe(.0))]
pub struct RpcError(pub Status);

impl Plugin {
    pub fn new(socket: &Path) -> Plugin {
        let path = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { connect(&path).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        Plugin { channel, metrics: None }
    }

    pub(crate) fn with_metrics(self, metrics: CsiCalls) -> Plugin {
        Plugin { metrics: Some(metrics), ..self }
    }

    /// Calls `/service/method`.
    pub async fn call<Req, Resp>(&self, path: &'static str, request: Req) -> Result<Resp, RpcError>
    where
        Req: Message + Send + Sync + 'static,
        Resp: Message + Default + Send + Sync + 'static,
    {
        self.try_call(path, request).await.map_err(RpcError)
    }

    /// As [`Self::call`], for callers that distinguish errors.
    pub async fn try_call<Req, Resp>(&self, path: &'static str, request: Req) -> Result<Resp, Status>
    where
        Req: Message + Send + Sync + 'static,
        Resp: Message + Default + Send + Sync + 'static,
    {
        let work = async {
            let mut grpc = tonic::client::Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
            let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
            let path = http::uri::PathAndQuery::from_static(path);
            let mut request = tonic::Request::new(request);
            request.set_timeout(CALL_TIMEOUT);
            Ok(grpc.unary(request, path, codec).await?.into_inner())
        };
        let started_at = std::time::Instant::now();
        let outcome = tokio::select! {
            // tonic keeps the deadline too, but reports it as a cancellation.
            biased;
            () = tokio::time::sleep(CALL_TIMEOUT) => Err(Status::deadline_exceeded("context deadline exceeded")),
            outcome = work => outcome,
        };
        if let Some(metrics) = &self.metrics {
            metrics.record(path, outcome.as_ref().err().map(Status::code), started_at.elapsed());
        }
        outcome
    }

    /// Calls a server-streaming method; the stream lasts until the plugin closes it.
    pub async fn follow<Req, Resp>(
        &self,
        path: &'static str,
        request: Req,
    ) -> Result<tonic::Streaming<Resp>, Status>
    where
        Req: Message + Send + Sync + 'static,
        Resp: Message + Default + Send + Sync + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
        let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
        let path = http::uri::PathAndQuery::from_static(path);
        Ok(grpc.server_streaming(tonic::Request::new(request), path, codec).await?.into_inner())
    }
}

/// Also reaches sockets whose path exceeds the 107 bytes of a socket address. A plugin binds a short path in its container, which is
/// longer below the kubelet's directory.
async fn connect(socket: &Path) -> io::Result<UnixStream> {
    match UnixStream::connect(socket).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            let file = std::fs::File::options().read(true).custom_flags(nix::libc::O_PATH).open(socket)?;
            UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await
        }
        result => result,
    }
}

/// Waits up to `max_wait` for a socket to accept connections: plugins may start listening late.
pub async fn reachable(socket: &Path, max_wait: Duration) -> io::Result<()> {
    let deadline = tokio::time::Instant::now() + max_wait;
    loop {
        match connect(socket).await {
            Ok(_) => return Ok(()),
            Err(error) if tokio::time::Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Handles a unary call.
pub async fn unary<Req, Resp, F>(
    request: Request<Incoming>,
    answer: impl FnOnce(Req) -> F + Send + 'static,
) -> Response<tonic::body::Body>
where
    Req: Message + Default + Send + Sync + 'static,
    Resp: Message + Default + Send + Sync + 'static,
    F: Future<Output = Result<Resp, Status>> + Send + 'static,
{
    struct Once<A>(Option<A>);
    impl<Req, Resp, F, A> tonic::server::UnaryService<Req> for Once<A>
    where
        A: FnOnce(Req) -> F,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        type Response = Resp;
        type Future = BoxFuture<'static, Result<tonic::Response<Resp>, Status>>;
        fn call(&mut self, request: tonic::Request<Req>) -> Self::Future {
            let answer = self.0.take().map(|answer| answer(request.into_inner()));
            Box::pin(async move {
                match answer {
                    Some(answer) => answer.await.map(tonic::Response::new),
                    None => Err(Status::internal("a call was answered twice")),
                }
            })
        }
    }
    let codec = tonic_prost::ProstCodec::<Resp, Req>::default();
    tonic::server::Grpc::new(codec).unary(Once(Some(answer)), request).await
}

/// The response for an unimplemented method.
pub fn unimplemented(path: &str) -> Response<tonic::body::Body> {
    Status::unimplemented(format!("unknown method {path}")).into_http()
}

/// Listens on a socket, creating its directory and replacing a stale socket.
pub fn listen(socket: &Path) -> io::Result<UnixListener> {
    if let Some(directory) = socket.parent() {
        std::fs::create_dir_all(directory)?;
        std::fs::set_permissions(directory, std::os::unix::fs::PermissionsExt::from_mode(0o750))?;
    }
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(socket)
}

/// Serves gRPC until `shutdown`. `answer` gets each call with its path.
pub async fn serve<A, F>(listener: UnixListener, shutdown: CancellationToken, answer: A)
where
    A: Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<tonic::body::Body>> + Send + 'static,
{
    let name = match listener.local_addr().ok().as_ref().and_then(|address| address.as_pathname()) {
        Some(path) => format!("the kubelet's socket {}", path.display()),
        None => "the kubelet's socket for plugins".to_owned(),
    };

    let serve = |stream| {
        let answer = answer.clone();
        let service = service_fn(move |request| answer(request).map(Ok::<_, std::convert::Infallible>));
        // Clients in Go give the socket's path as the authority.
        let stream = TokioIo::new(transport::authority::AnyAuthority::new(stream));
        let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service);
        serving
            .unwrap_or_else(|error| tracing::debug!(%error, "a connection from a kubelet plugin failed"))
            .boxed()
    };
    Connections::new(CONNECTIONS_MAX).serve(listener, &name, &shutdown, Duration::ZERO, serve).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_with_long_paths_are_reachable() {
        let directory = tempfile::tempdir().unwrap();
        let [short, long] = [1, 200].map(|length| directory.path().join("s".repeat(length)));
        let _listener = UnixListener::bind(&short).unwrap();
        std::fs::rename(short, &long).unwrap();
        reachable(&long, Duration::ZERO).await.unwrap();
    }

    #[tokio::test]
    async fn clients_that_give_the_sockets_path_as_authority_are_served() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        const HEADERS: u8 = 1;
        const RESET: u8 = 3;
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("kubelet.sock");
        let answer = |_| async { unimplemented("any") };
        tokio::spawn(serve(listen(&socket).unwrap(), CancellationToken::new(), answer));
        for (case, authority) in [
            ("a host", &b"\x41\x09localhost"[..]),
            ("an escaped path in Huffman code", b"\x41\x83\x54\x58\x47"),
            ("a path", b"\x41\x09/a/b.sock"),
            ("a name that is spelled out", b"\x40\x0a:authority\x04%2Fa"),
        ] {
            let mut client = UnixStream::connect(&socket).await.unwrap();
            client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
            // The second call refers to the table entry that the first has made.
            for (stream, field) in [(1, authority), (3, &b"\xbe"[..])] {
                let head = [0, 0, 3 + field.len() as u8, HEADERS, 5, 0, 0, 0, stream, 0x83, 0x86, 0x84];
                client.write_all(&[&head[..], field].concat()).await.unwrap();
                let mut head = [0; 9];
                while head[8] != stream || ![HEADERS, RESET].contains(&head[3]) {
                    client.read_exact(&mut head).await.unwrap();
                    client.read_exact(&mut vec![0; usize::from(head[2])]).await.unwrap();
                }
                assert_eq!(head[3], HEADERS, "{case}, stream {stream}");
            }
        }
    }

    #[tokio::test]
    async fn a_plugin_is_told_how_long_a_call_may_take() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("plugin.sock");
        let answer = |request: Request<Incoming>| {
            let limit = request.headers().get("grpc-timeout").map(|value| value.to_str().unwrap().to_owned());
            unary(request, |(): ()| async { Ok(limit.unwrap_or_default()) })
        };
        tokio::spawn(serve(listen(&socket).unwrap(), CancellationToken::new(), answer));
        assert_eq!(Plugin::new(&socket).call::<(), String>("/s/A", ()).await.unwrap(), "120000m");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_an_answer_exceeds_its_deadline() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("plugin.sock");
        tokio::spawn(serve(listen(&socket).unwrap(), CancellationToken::new(), |_| std::future::pending()));
        let status = Plugin::new(&socket).try_call::<(), ()>("/s/A", ()).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
    }
}
