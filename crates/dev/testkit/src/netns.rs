//! Network namespaces for tests with real packets. Each is a thread of the test's process, so that it ends with it.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};

pub type Job = Box<dyn FnOnce() + Send>;

pub struct Namespace {
    /// The thread that is in it; `ip link … netns` takes this number.
    pub tid: i32,
    /// The namespace's file, as CNI plugins take it.
    pub path: String,
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

/// Whether a test can make and configure network namespaces. If not, it must end: see [`prerequisites`].
#[track_caller]
pub fn privileged() -> bool {
    prerequisites::root() && prerequisites::program("ip") && prerequisites::program("nft")
}

impl Namespace {
    #[allow(clippy::new_without_default)]
    pub fn new() -> Namespace {
        let (jobs, queue) = channel::<Job>();
        let (ready, started) = channel();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("make a network namespace");
            ready.send(nix::unistd::gettid().as_raw()).expect("the test waits");
            for job in queue {
                job();
            }
        });
        let tid = started.recv().expect("a namespace");
        let path = format!("/proc/{}/task/{tid}/ns/net", std::process::id());
        let namespace = Namespace { tid, path, jobs: Some(jobs), thread: Some(thread) };
        namespace.sh("ip link set lo up");
        namespace
    }

    /// Starts `work` in the namespace without waiting for it.
    pub fn start(&self, work: impl FnOnce() + Send + 'static) {
        let jobs = self.jobs.as_ref().expect("it is there until dropped");
        jobs.send(Box::new(work)).expect("its thread lives as long");
    }

    /// Runs `work` in the namespace and propagates its panic.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (tx, rx) = channel();
        self.start(move || {
            let _ = tx.send(std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)));
        });
        let outcome = rx.recv().expect("an outcome");
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn sh(&self, script: &str) {
        let script = format!("set -e\n{script}");
        self.run(move || {
            assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success(), "{script}")
        });
    }

    /// Applies an nftables script.
    pub fn nft(&self, script: String) {
        self.run(move || {
            let mut child = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
            assert!(child.wait().unwrap().success(), "{script}");
        });
    }

    /// Answers every connection to `port` with `name` and the client's address.
    pub fn serve(&self, port: u16, name: &'static str) {
        self.run(move || {
            let any = std::net::Ipv6Addr::UNSPECIFIED;
            let tcp = TcpListener::bind((any, port)).unwrap();
            let udp = UdpSocket::bind((any, port)).unwrap();
            std::thread::spawn(move || {
                for stream in tcp.incoming().flatten() {
                    let peer = stream.peer_addr().unwrap().ip().to_canonical();
                    let _ = write!(&stream, "{name} {peer}");
                }
            });
            std::thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok((_, peer)) = udp.recv_from(&mut buffer) {
                    let _ = udp.send_to(name.as_bytes(), peer);
                }
            });
        });
    }

    /// Connects and returns all that the other side sends.
    pub fn ask(&self, to: &str) -> Result<String, ErrorKind> {
        self.ask_within(to, Duration::from_secs(2))
    }

    pub fn ask_within(&self, to: &str, timeout: Duration) -> Result<String, ErrorKind> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let mut stream = TcpStream::connect_timeout(&to, timeout).map_err(|e| e.kind())?;
            stream.set_read_timeout(Some(timeout)).unwrap();
            let mut out = String::new();
            stream.read_to_string(&mut out).map_err(|e| e.kind())?;
            Ok(out)
        })
    }

    /// Which of the addresses accept a connection; all are tried at the same time.
    pub fn reaches(&self, to: &[String], timeout: Duration) -> Vec<bool> {
        let to: Vec<SocketAddr> = to.iter().map(|t| t.parse().unwrap()).collect();
        self.run(move || {
            // Threads begin in the namespace of the one that starts them.
            let connect = |to| std::thread::spawn(move || TcpStream::connect_timeout(&to, timeout).is_ok());
            let trying: Vec<_> = to.into_iter().map(connect).collect();
            trying.into_iter().map(|t| t.join().unwrap()).collect()
        })
    }

    /// Sends a datagram and returns the answer.
    pub fn ask_udp(&self, to: &str, timeout: Duration) -> Result<String, ErrorKind> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || {
            let any: SocketAddr = if to.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
            let socket = UdpSocket::bind(any).unwrap();
            socket.set_read_timeout(Some(timeout)).unwrap();
            socket.send_to(b"?", to).map_err(|e| e.kind())?;
            let mut buffer = [0; 64];
            let n = socket.recv(&mut buffer).map_err(|e| e.kind())?;
            Ok(String::from_utf8_lossy(&buffer[..n]).into_owned())
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.jobs.take();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
