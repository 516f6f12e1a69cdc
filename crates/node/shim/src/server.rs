//! The long-running process of a pod: accepts containerd's connections and answers each request concurrently.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use nix::sys::signal::Signal;
use prost::Message;

use crate::deadline::Deadline;
use crate::error::{Code, Context, Result};
use crate::events::{self, Events};
use crate::executor::{self, Lock};
use crate::exits::Exits;
use crate::flags::Flags;
use crate::messages::{Request, Response, Status};
use crate::task::Service;
use crate::ttrpc::{self, Frame};
use crate::{children, log, socket};

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a call goes on without containerd. The next containerd may wait for it before serving any pod.
const DISCONNECT_GRACE: Duration = Duration::from_secs(10);

pub fn run(flags: &Flags) -> Result<()> {
    let (listener, path) = take_listener().context("standard input is not the socket that `start` passes")?;
    let address = std::env::var(events::ADDRESS_VARIABLE).context(events::ADDRESS_VARIABLE)?;

    // Security monitors recognize a container's parent by this name.
    nix::sys::prctl::set_name(c"containerd-shim").context("failed to name the process")?;
    log::tolerate(&flags.id, children::raise_file_limit().context("failed to raise the limit on open files"));
    children::close_inherited_on_exec().context("failed to list the shim's file descriptors")?;
    children::start_reaping()?;

    // People ask containerd and its shims for stack traces by signal, which must not end the pod.
    (Signal::SIGUSR1 | Signal::SIGUSR2).thread_block().context("failed to block signals")?;

    let events = Events::start(&flags.id, &flags.namespace, socket::path_of(&address).into());
    let exits = Exits::beside(socket::path_of(&flags.address));
    let service = Rc::new(Service::new(&flags.namespace, events.clone(), exits));
    executor::block_on(async {
        executor::unless(service.finished(), accept_all(&flags.id, &listener, &service)).await;
        let removed = fs::remove_file(path).context("failed to remove the shim's socket");
        events.flush().await;
        removed
    })
}

/// Moves the socket away from standard input, where children would inherit it.
fn take_listener() -> std::io::Result<(UnixListener, PathBuf)> {
    let null = File::open("/dev/null")?;
    let listener = UnixListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdin(null)?;

    let path = listener.local_addr()?.as_pathname().ok_or(std::io::ErrorKind::InvalidInput)?.to_owned();
    Ok((listener, path))
}

async fn accept_all(id: &str, listener: &UnixListener, service: &Rc<Service>) {
    loop {
        let Some(socket) = log::tolerate(id, socket::accept(listener).await.context("refused a connection"))
        else {
            executor::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let connection = Connection {
            socket,
            service: service.clone(),
            writing: Lock::default(),
            closed: Cell::new(false),
        };
        executor::spawn(Rc::new(connection).serve());
    }
}

struct Connection {
    socket: UnixStream,
    service: Rc<Service>,
    writing: Lock,
    closed: Cell<bool>,
}

impl Connection {
    async fn serve(self: Rc<Self>) {
        while let Ok(frame) = ttrpc::receive(&self.socket).await {
            executor::spawn(self.clone().answer(frame));
        }
        self.closed.set(true);
    }

    async fn answer(self: Rc<Self>, frame: Frame) {
        let stream = frame.stream;
        let (status, payload) = match self.call(frame).await {
            Ok(payload) => (Status::default(), payload),
            Err(error) => (Status { code: error.code as i32, message: error.message }, Vec::new()),
        };

        let _writing = self.writing.acquire().await;
        // If containerd is gone, it asks for the state when it is back.
        let _ =
            ttrpc::send(&self.socket, stream, ttrpc::RESPONSE, &Response { status: Some(status), payload })
                .await;
    }

    async fn call(&self, frame: Frame) -> Result<Vec<u8>> {
        if frame.kind != ttrpc::REQUEST {
            return Err(Code::InvalidArgument.error("the task service has no streams"));
        }
        let body = frame.body.ok_or_else(|| Code::ResourceExhausted.error("the request exceeds 4 MiB"))?;
        let request = Request::decode(body.as_slice())?;
        if !matches!(request.service.as_str(), "containerd.task.v2.Task" | "containerd.task.v3.Task") {
            return Err(Code::Unimplemented.error(format!("service {}", request.service)));
        }

        let closed = executor::until(|| self.closed.get());
        if request.method == "Wait" {
            let answer = executor::unless(closed, self.service.wait(&request.payload)).await;
            return answer.unwrap_or_else(|| Err(Code::Unknown.error("the connection is closed")));
        }

        // The box keeps the large state of other calls out of the waits, which last as long as the pod.
        let deadline = Deadline::of_request(request.timeout_nanos);
        let mut call = Box::pin(self.service.call(&request, &deadline));
        if let Some(answer) = executor::unless(closed, &mut call).await {
            return answer;
        }

        // Dropping the call would leave a container half made.
        deadline.shorten(DISCONNECT_GRACE);
        call.await
    }
}
