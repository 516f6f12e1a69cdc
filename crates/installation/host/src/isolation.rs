//! Cuts this process off from every network, except for incoming connections at one port of the machine's loopback.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, unshare};
use tokio::net::{TcpListener, TcpStream};

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Passes connections from the machine's loopback to the same address within the isolated process.
pub struct Relay {
    /// A socket stays in the network namespace in which it was created.
    listener: std::net::TcpListener,
    address: SocketAddr,
}

/// Moves this thread, and all threads and programs that it starts later, into an empty network namespace.
pub fn isolate(port: u16) -> Result<Relay> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let listener = transport::socket::listen(address)
        .with_context(|| format!("listen on {address} (choose another port with --https-listen-port)"))?;

    unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace, which needs root")?;
    enable_loopback().context("enable the loopback interface")?;
    Ok(Relay { listener, address })
}

fn enable_loopback() -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;

    // SAFETY: all zeros are a valid value of this plain structure.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;

    // SAFETY: the socket is open, and the structure outlives the call.
    let outcome = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request) };
    if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

impl Relay {
    /// Relays connections for as long as the current runtime exists.
    pub fn start(self) -> io::Result<()> {
        let listener = TcpListener::from_std(self.listener)?;
        let address = self.address;

        erased::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((client, _)) => drop(erased::spawn(forward(client, address))),
                    Err(error) => {
                        tracing::warn!(%error, %address, "failed to accept a connection to the rehearsal's API server");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
        Ok(())
    }
}

async fn forward(client: TcpStream, address: SocketAddr) -> io::Result<()> {
    let server = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    transport::relay::relay_tcp(client, server).await;
    Ok(())
}
