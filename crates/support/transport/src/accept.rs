//! The loop that accepts a server's connections, gives each a task, and ends those tasks.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// For a server that limits its connections in another way.
pub const UNLIMITED: usize = Semaphore::MAX_PERMITS;

/// A failure to accept most likely means that file descriptors are used up, so other connections must close first.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How often the log says that a listener is full.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A listening socket.
pub trait Listener {
    /// An accepted connection.
    type Stream;

    /// Waits for a connection.
    fn next(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn next(&self) -> io::Result<TcpStream> {
        Ok(self.accept().await?.0)
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn next(&self) -> io::Result<UnixStream> {
        Ok(self.accept().await?.0)
    }
}

/// The open connections of a server, which may have several listeners. Dropping it cuts them off.
pub struct Connections {
    slots: Arc<Semaphore>,
    tasks: TaskTracker,
    cut: CancellationToken,
}

impl Connections {
    /// While `max` connections are open, further ones wait in the listeners' backlogs.
    pub fn new(max: usize) -> Connections {
        Connections {
            slots: Arc::new(Semaphore::new(max)),
            tasks: TaskTracker::new(),
            cut: CancellationToken::new(),
        }
    }

    /// Runs `serve` for each connection, until this future is dropped. The log calls the listener `name`.
    pub async fn accept<L: Listener>(
        &self,
        listener: L,
        name: &str,
        mut serve: impl FnMut(L::Stream) -> BoxFuture<'static, ()>,
    ) -> Infallible {
        let mut warned: Option<Instant> = None;
        loop {
            if self.slots.available_permits() == 0 && warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                warned = Some(Instant::now());
                let open = self.tasks.len();
                tracing::warn!(open, "{name} has as many connections as it accepts; further clients wait");
            }

            // The semaphore is never closed.
            let slot = self.slots.clone().acquire_owned().await;
            let stream = match listener.next().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection to {name}");
                    tokio::time::sleep(RETRY_AFTER).await;
                    continue;
                }
            };

            let serving = serve(stream);
            let cut = self.cut.clone();
            self.tasks.spawn(async move {
                cut.run_until_cancelled(serving).await;
                drop(slot);
            });
        }
    }

    /// Gives the connections `grace` to end, and cuts off the rest. Returns when all their tasks have ended.
    pub async fn close(&self, grace: Duration) {
        self.tasks.close();
        if !grace.is_zero() && tokio::time::timeout(grace, self.tasks.wait()).await.is_err() {
            tracing::info!(connections = self.tasks.len(), "closing the remaining connections");
        }

        self.cut.cancel();
        self.tasks.wait().await;
    }

    /// Accepts on one listener until `shutdown`, and then closes the listener and the connections.
    pub async fn serve<L: Listener>(
        self,
        listener: L,
        name: &str,
        shutdown: &CancellationToken,
        grace: Duration,
        serve: impl FnMut(L::Stream) -> BoxFuture<'static, ()>,
    ) {
        shutdown.run_until_cancelled(self.accept(listener, name, serve)).await;
        self.close(grace).await;
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.cut.cancel();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::sync::{Mutex, mpsc};
    use tokio::task::JoinHandle;
    use tokio::time::{Instant, timeout};

    use super::*;

    const GRACE: Duration = Duration::from_secs(60);

    type Arrival = io::Result<DuplexStream>;

    impl Listener for Mutex<mpsc::Receiver<Arrival>> {
        type Stream = DuplexStream;

        async fn next(&self) -> Arrival {
            self.lock().await.recv().await.unwrap()
        }
    }

    /// A server with room for one connection, which it echoes.
    fn server(shutdown: &CancellationToken) -> (mpsc::Sender<Arrival>, JoinHandle<()>) {
        let (arrivals, listener) = mpsc::channel(8);
        let shutdown = shutdown.clone();
        let echo = |stream: DuplexStream| {
            let (mut reader, mut writer) = tokio::io::split(stream);
            async move { drop(tokio::io::copy(&mut reader, &mut writer).await) }.boxed()
        };
        let serving = async move {
            Connections::new(1).serve(Mutex::new(listener), "echo", &shutdown, GRACE, echo).await
        };
        (arrivals, tokio::spawn(serving))
    }

    async fn connect(arrivals: &mpsc::Sender<Arrival>) -> DuplexStream {
        let (near, far) = tokio::io::duplex(16);
        arrivals.send(Ok(far)).await.unwrap();
        near
    }

    async fn is_served(stream: &mut DuplexStream) -> bool {
        stream.write_u8(1).await.is_ok()
            && matches!(timeout(Duration::from_secs(1), stream.read_u8()).await, Ok(Ok(1)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_waits_for_a_slot_and_a_failure_to_accept_ends_nothing() {
        let (arrivals, _serving) = server(&CancellationToken::new());
        arrivals.send(Err(io::Error::other("too many open files"))).await.unwrap();
        let mut first = connect(&arrivals).await;
        let mut second = connect(&arrivals).await;

        assert!(is_served(&mut first).await);
        assert!(!is_served(&mut second).await);

        drop(first);
        assert!(is_served(&mut second).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_server_stops_listening_at_once_and_cuts_connections_after_the_grace() {
        let shutdown = CancellationToken::new();
        let (arrivals, serving) = server(&shutdown);
        let mut open = connect(&arrivals).await;
        assert!(is_served(&mut open).await);

        let began = Instant::now();
        shutdown.cancel();
        arrivals.closed().await;
        assert!(is_served(&mut open).await);

        serving.await.unwrap();
        assert_eq!(began.elapsed(), GRACE);
        assert!(!is_served(&mut open).await);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_end_with_a_server_that_is_dropped() {
        let (arrivals, serving) = server(&CancellationToken::new());
        let mut open = connect(&arrivals).await;
        assert!(is_served(&mut open).await);

        serving.abort();
        assert_eq!(open.read(&mut [0]).await.unwrap(), 0);
    }
}
