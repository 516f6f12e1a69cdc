//! Runs a command in a container, and kills its children if it times out.
//!
//! containerd kills only the command's first process, and then waits for the output that the children keep open. Its
//! setting `drain_exec_sync_io_timeout` is no remedy: that leaves them running, and cuts off a slow `kubectl exec`.

use std::convert::Infallible;
use std::fs;
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid, getsid};
use prost::Message;

use crate::api::{Envelope, ExecSyncRequest, ExecSyncResponse, SubscribeRequest, TaskExit};
use crate::client::{Cri, Result};
use crate::events;

/// The exit code after SIGKILL.
const KILLED: u32 = 137;

impl Cri {
    pub async fn exec_sync(
        &self,
        id: &str,
        cmd: Vec<String>,
        timeout: Option<Duration>,
    ) -> Result<ExecSyncResponse> {
        // The runtime enforces the timeout, from the command's start. Its own slowness must not fail a probe.
        let seconds = timeout.map_or(0, |t| t.as_secs().max(1) as i64);
        let limit = timeout.map(|t| t + self.timeout);
        let request = ExecSyncRequest { container_id: id.into(), cmd, timeout: seconds };
        let call = self.call("runtime.v1.RuntimeService", "ExecSync", request, limit);
        let Some(timeout) = timeout else { return call.await };

        tokio::select! {
            biased;
            never = kill_at_timeout(self, id, timeout) => match never {},
            answer = call => answer,
        }
    }
}

/// Kills the children of a command in `container` once the runtime kills the command. This future runs beside the
/// command, and is dropped when the command ends.
async fn kill_at_timeout(cri: &Cri, container: &str, timeout: Duration) -> Infallible {
    // Most commands end before this, and need no subscription.
    tokio::time::sleep(timeout / 2).await;

    if let Err(error) = Box::pin(follow_exits(cri, container)).await {
        tracing::debug!(container, %error, "failed to watch for the timeout of a command");
    }
    std::future::pending().await
}

async fn follow_exits(cri: &Cri, container: &str) -> Result<()> {
    let filters = vec![format!(r#"topic=="/tasks/exit",event.container_id=="{container}""#)];
    let request = SubscribeRequest { filters };
    let mut stream = cri.stream::<_, Envelope>(events::CONTAINERD, request, Some("k8s.io")).await?;

    while let Some(envelope) = stream.message().await? {
        let Ok(exit) = TaskExit::decode(envelope.event.unwrap_or_default().value.as_slice()) else {
            continue;
        };
        if exit.id != container && exit.exit_status == KILLED && exit.pid > 1 {
            tracing::debug!(container, pid = exit.pid, "killing the children of a command that was killed");
            kill_session(Pid::from_raw(exit.pid as i32), container);
        }
    }
    Ok(())
}

/// The OCI runtime gives each command a session of its own.
fn kill_session(session: Pid, container: &str) {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));

    for pid in pids.filter(|pid| getsid(Some(*pid)) == Ok(session)) {
        // The number means something else here if the runtime has another PID namespace, or a virtual machine.
        if !fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| groups.contains(container)) {
            continue;
        }
        // A signal to the group also reaches a child that is being forked.
        let _ = match getpgid(Some(pid)) {
            Ok(group) if group.as_raw() > 1 => killpg(group, Signal::SIGKILL),
            _ => kill(pid, Signal::SIGKILL),
        };
    }
}
