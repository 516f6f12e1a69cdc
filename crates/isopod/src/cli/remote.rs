//! Decides whether a command uses this machine's files, or asks a server through the API.
//!
//! Whoever may read a server's files uses them, so that commands work there while the API is down.

use std::io::ErrorKind;
use std::ops::ControlFlow;

use admin_api::{Call, Error, Request, Stream};
use anyhow::{Result, bail};
use serde_json::Value;
use terminal::note;

use crate::cli::installation::Installation;
use crate::cli::server::ServerParts;

/// Has a server work on the request, and prints its output. Returns `None` if the caller is to do the work itself.
pub async fn ask_unless_local(installation: &Installation, request: &Request) -> Result<Option<Value>> {
    if is_for_this_machine(installation, request) {
        return Ok(None);
    }
    refuse_storage_flags(installation, request)?;

    // On the cluster's own machine, some files may be readable without root.
    let client = match installation.client().await {
        Err(_) if installation.is_local() => return Ok(None),
        client => client?,
    };
    match Call::start(&client, request).await {
        Err(Error::Unsupported) if installation.is_local() && !request.is_change() => Ok(None),
        call => follow(call?).await.map(Some),
    }
}

/// Names the server, and prints what its work prints.
pub async fn follow(call: Call) -> Result<Value> {
    note!("server: {}", call.server());

    let print = |stream: Stream, text: &str| {
        if stream == Stream::Stderr {
            terminal::write_note(format_args!("{text}"));
        } else if !terminal::write_bytes(text.as_bytes()) {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    Ok(call.finish(print).await?)
}

pub fn is_for_this_machine(installation: &Installation, request: &Request) -> bool {
    // A listing of storage that the user names needs no cluster.
    let is_given = |flag: &str| installation.settings().is_given(flag);
    match request {
        Request::ListBackups { .. } if is_given("backup-repository") => return true,
        Request::ListSnapshots if is_given("etcd-s3") || is_given("etcd-snapshot-dir") => return true,
        _ => {}
    }

    let Ok(local) = installation.readable_local() else { return false };
    if local.is_worker() {
        return matches!(request, Request::Status { .. } | Request::Logs { .. });
    }
    match std::fs::read_dir(local.first().data_dir.join("pki")).map_err(|error| error.kind()) {
        Err(ErrorKind::PermissionDenied) => false,
        Err(ErrorKind::NotFound) => {
            !matches!(request, Request::CreateBackup { .. } | Request::BackUpApplication { .. })
        }
        _ => true,
    }
}

/// The settings for a listing on this machine. If the cluster is elsewhere, the user has named the storage.
pub fn server_for_listing(installation: &Installation) -> Result<ServerParts> {
    if installation.is_local() { installation.server() } else { installation.readable_server() }
}

/// A server uses only its own storage, so that no caller of the API can have the cluster's keys sent elsewhere.
pub fn refuse_storage_flags(installation: &Installation, request: &Request) -> Result<()> {
    let prefixes: &[&str] = match request {
        Request::CreateBackup { .. } | Request::BackUpApplication { .. } | Request::ListBackups { .. } => {
            &["backup-"]
        }
        Request::CreateSnapshot { .. } | Request::ListSnapshots => &["etcd-s3", "etcd-snapshot-"],
        _ => &[],
    };

    let given = installation.settings().given();
    if let Some(flag) = given.keys().find(|flag| prefixes.iter().any(|prefix| flag.starts_with(prefix))) {
        bail!(
            "--{flag} works only on a server, with sudo. Through the API, a server uses its own settings, so omit the flag \
             and its variable"
        );
    }
    Ok(())
}
