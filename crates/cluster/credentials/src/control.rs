//! How a command reaches the server on its machine: a Unix socket in the data directory.
//!
//! It is no route of the API, so a leaked kubeconfig can neither change keys nor learn new ones, and the commands work
//! when no kubeconfig does.

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use component::Supervisor;
use pki::keyring::{DIRECTORY, Keyring};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::{Operator, Request};

const SOCKET: &str = "control.sock";
const REQUEST_MAX: u64 = 64 << 10;
const REQUEST_WITHIN: Duration = Duration::from_secs(10);

/// A socket's path may have about a hundred bytes, so it is named through its open directory.
fn short_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()).into()
}

/// Has the server perform a request, and returns what to tell the user. The keys of a stopped single server are changed
/// on its disk.
pub async fn send(data_dir: &Path, request: &Request) -> Result<String> {
    if let Some(answer) = ask(data_dir, request).await? {
        return Ok(answer);
    }
    let has = |name: &str| data_dir.join("pki").join(name).symlink_metadata().is_ok();
    ensure!(
        has("ca.key") || has(pki::SA_KEY),
        "{} has no keys of a cluster. Run this on a server, and set its data directory with --data-dir",
        data_dir.display()
    );
    let uses_datastore = Keyring::was_shared(data_dir) && !has("etcd-ca.crt");
    ensure!(
        request.only_reads() || !(membership::is_member(data_dir) || uses_datastore),
        "this server is not running, and cannot tell the others. Start it, or run the command on another server"
    );
    let keyring = Arc::new(Keyring::single(data_dir));
    Operator { data_dir: data_dir.to_owned(), keyring, running: None }.perform(request).await
}

/// Fails if the server would refuse the request.
pub async fn check(data_dir: &Path, request: Request) -> Result<()> {
    send(data_dir, &Request::Check(Box::new(request))).await.map(drop)
}

/// The answer of the running server; `None` if none runs.
pub async fn ask(data_dir: &Path, request: &Request) -> Result<Option<String>> {
    let path = data_dir.join(DIRECTORY);
    let connect = async {
        let directory = File::open(&path)?;
        UnixStream::connect(short_path(&directory)).await
    };
    let mut stream = match connect.await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        stream => {
            stream.with_context(|| format!("reach the server through {}; are you root?", path.display()))?
        }
    };
    let exchange = async {
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        anyhow::Ok(serde_json::from_slice::<Result<String, String>>(&answer)?)
    };
    let answer = exchange.await.context("the server ended before it answered; run the command again")?;
    answer.map(Some).map_err(|why| anyhow!(why))
}

/// Performs requests, one at a time, from now on.
pub fn start(components: &mut Supervisor, operator: Operator) {
    let listener = match listen(&operator.data_dir.join(DIRECTORY)) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::warn!(
                "failed to open the control socket, so key rotation commands will fail on this server: {error:#}"
            );
        }
    };
    let shared = Arc::new((listener, operator));
    components.keep_running("credentials", move |shutdown| {
        let shared = shared.clone();
        async move { serve(&shared.0, &shared.1, shutdown).await }
    });
}

fn listen(path: &Path) -> Result<UnixListener> {
    pki::make_directory(path)?;
    let directory = File::open(path)?;
    // Keeps other users away from the socket.
    directory.set_permissions(Permissions::from_mode(0o700))?;
    let _ = std::fs::remove_file(path.join(SOCKET));
    UnixListener::bind(short_path(&directory)).with_context(|| format!("listen in {}", path.display()))
}

async fn serve(listener: &UnixListener, operator: &Operator, shutdown: CancellationToken) -> Result<()> {
    while let Some(accepted) = shutdown.run_until_cancelled(listener.accept()).await {
        if let Some(Err(error)) = shutdown.run_until_cancelled(answer(accepted?.0, operator)).await {
            tracing::debug!("a command ended before it had its answer: {error:#}");
        }
    }
    let _ = std::fs::remove_file(operator.data_dir.join(DIRECTORY).join(SOCKET));
    Ok(())
}

async fn answer(mut stream: UnixStream, operator: &Operator) -> Result<()> {
    let mut text = Vec::new();
    tokio::time::timeout(REQUEST_WITHIN, (&mut stream).take(REQUEST_MAX).read_to_end(&mut text)).await??;
    let answer = match serde_json::from_slice(&text) {
        Ok(request) => operator.perform(&request).await.map_err(|error| format!("{error:#}")),
        Err(error) => {
            Err(format!("the server does not know this request; is it of an earlier release? ({error})"))
        }
    };
    Ok(stream.write_all(&serde_json::to_vec(&answer)?).await?)
}
