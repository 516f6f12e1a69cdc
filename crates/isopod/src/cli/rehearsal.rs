//! Keeps the copy that `isopod snapshot restore --rehearse` makes away from its live cluster.
//!
//! The copy has the live cluster's keys and addresses, and on the same machine its configuration too. Its server runs in
//! a network namespace without a way out, so no component needs to know of rehearsals. It has no node, because a pod
//! could mount the live cluster's volumes. What remains are the files that flags name, which [`restrict`] deals with.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use data_dir::Marker;
use host::isolation::{self, Relay};
use host::run_dir::Record;

use crate::settings::{ClusterPaths, DATA_DIR, RUN_DIR, ServerFlags};

/// What `up` and `status` say about a rehearsal.
pub const DESCRIPTION: &str = "this is a copy from a snapshot: it runs no pods and has no network access";

/// The copy advertises an address that is reserved for documentation, since loopback is no valid endpoint.
const ADVERTISED_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const ADVERTISED_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// Whether a data directory is marked as a rehearsal. No server or agent starts with a marker that it cannot read.
pub fn is_marked(data_dir: &Path) -> bool {
    Marker::read(data_dir).is_ok_and(|marker| marker.is_some_and(|marker| marker.rehearsal))
}

/// The error for a command that would connect a rehearsal to other nodes.
pub fn refuse<T>(command: &str, data_dir: &Path) -> Result<T> {
    bail!(
        "{command} is not possible: {} holds a rehearsal, which has no nodes or other servers",
        data_dir.display()
    )
}

/// Restricts and checks the flags with which a rehearsal is to start, and tells the user.
pub fn prepare_start(flags: &mut ServerFlags) -> Result<()> {
    if flags.nodes.is_some() {
        return refuse("--nodes", &flags.data_dir);
    }
    let unused = restrict(flags);
    check_run_dir(&flags.run_dir, &flags.data_dir)?;
    check_kubeconfig(flags)?;

    terminal::note!("isopod: rehearsal: {DESCRIPTION}");
    if !unused.is_empty() {
        terminal::note!("isopod: a rehearsal does not use --{}", unused.join(", --"));
    }
    Ok(())
}

/// Checks and corrects the paths of `down`, so that a purge deletes nothing of the live cluster's.
pub fn prepare_stop(paths: &mut ClusterPaths) -> Result<()> {
    // Until `up` has saved its flags, this may be the live server's kubeconfig, which a purge would recognize by its CA.
    if !paths.data_dir.join(data_dir::UP_FLAGS).exists() {
        paths.kubeconfig = paths.data_dir.join("kubeconfig");
    }
    check_run_dir(&paths.run_dir, &paths.data_dir)
}

/// Fails if the run directory is another server's, even a stopped one. That server could not start beside the copy, and
/// the copy's `down` would disable its unit.
pub fn check_run_dir(run_dir: &Path, data_dir: &Path) -> Result<()> {
    let is_reserved = run_dir == Path::new(RUN_DIR) && data_dir != Path::new(DATA_DIR);
    ensure!(
        !is_reserved && Record::read(run_dir)?.is_none_or(|record| record.data_dir == data_dir),
        "{} is the run directory of another server. Give the rehearsal a --run-dir of its own",
        run_dir.display()
    );
    Ok(())
}

/// Prepares this process to be a rehearsal's server. No other thread may run yet, because it would keep its network.
pub fn isolate_server(flags: &mut ServerFlags) -> Result<Relay> {
    prepare_start(flags)?;
    isolation::isolate(flags.https_listen_port).context("isolate the rehearsal")
}

/// Makes the flags those of a lone control plane that writes only to its own directories. Returns the flags that it unset.
pub fn restrict(flags: &mut ServerFlags) -> Vec<&'static str> {
    let unset = [
        ("server", flags.server.take().is_some()),
        ("cluster-init", std::mem::take(&mut flags.cluster_init)),
        ("datastore-endpoint", !std::mem::take(&mut flags.datastore_endpoint).is_empty()),
        ("api-vip", flags.api_vip.take().is_some()),
        ("advertise-address", flags.advertise_address.take().is_some()),
        ("bind-address", !flags.bind_address.is_unspecified() && flags.bind_address != Ipv4Addr::LOCALHOST),
        ("node-ip", !flags.node_ip.is_empty()),
        ("acme-email", flags.acme_email.take().is_some()),
        ("notify-url", flags.notify_url.take().is_some()),
        ("notify-heartbeat-url", flags.notify_heartbeat_url.take().is_some()),
        ("etcd-s3", flags.snapshots.s3.enabled.replace(false) == Some(true)),
        ("backup-repository", flags.backups.backup_repository.take().is_some()),
        ("etcd-snapshot-dir", flags.snapshots.etcd_snapshot_dir.take().is_some()),
        ("default-local-storage-path", flags.default_local_storage_path.take().is_some()),
        ("audit-log-path", redirect_audit_log(flags)),
    ];

    let is_ipv6 = flags.service_cidr.first().is_some_and(|range| range.addr().is_ipv6());
    flags.node_ip = vec![if is_ipv6 { ADVERTISED_V6 } else { ADVERTISED_V4 }];
    flags.bind_address = Ipv4Addr::LOCALHOST.into();
    flags.disable_agent = true;
    flags.snapshots.etcd_disable_snapshots = true;

    unset.into_iter().filter(|(_, was_set)| *was_set).map(|(name, _)| name).collect()
}

/// Sends audit events to the server's own log, so that it does not rotate the live server's file. False if there are none.
fn redirect_audit_log(flags: &mut ServerFlags) -> bool {
    let mut has_log = flags.audit_log_path.is_some();
    if has_log {
        flags.audit_log_path = Some("-".into());
    }

    for argument in &mut flags.control_plane.kube_apiserver_arg {
        if argument.trim_start_matches('-').starts_with("audit-log-path=") {
            *argument = "audit-log-path=-".into();
            has_log = true;
        }
    }
    has_log
}

/// Fails if the kubeconfig is another server's. That server would write it again, and then get the commands for the copy.
fn check_kubeconfig(flags: &ServerFlags) -> Result<()> {
    let path = &flags.write_kubeconfig;
    let Some(text) = pki::files::read(path)?.filter(|text| !text.trim().is_empty()) else { return Ok(()) };

    let clusters =
        client::kubeconfig::parse(text.as_bytes()).map(|config| config.clusters).unwrap_or_default();
    let server = clusters.into_iter().find_map(|entry| entry.cluster?.server);
    ensure!(
        server == Some(flags.local_url()),
        "{} is the kubeconfig of another server. Give the rehearsal its own with --write-kubeconfig",
        path.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::flags_of;

    #[test]
    fn a_rehearsal_uses_none_of_the_live_servers_peers_or_files() {
        let mut flags = flags_of(
            "--data-dir /copy --server https://a:6443 --api-vip 192.0.2.9 --acme-email a@b.test --etcd-s3 \
             --etcd-snapshot-dir /live --kube-apiserver-arg audit-log-path=/live/log --service-cidr fd00::/112",
        );

        let unused = restrict(&mut flags);
        assert_eq!(
            unused,
            ["server", "api-vip", "acme-email", "etcd-s3", "etcd-snapshot-dir", "audit-log-path"]
        );
        assert!(flags.disable_agent && !flags.may_have_others() && flags.node_ip().unwrap().is_ipv6());
        assert!(!format!("{flags:?}").contains("/live"));
    }

    #[test]
    fn a_rehearsal_does_not_take_the_run_directory_of_a_stopped_server() {
        assert!(check_run_dir(Path::new(RUN_DIR), Path::new("/copy")).is_err());

        let run_dir = tempfile::tempdir().unwrap();
        let flags = flags_of(&format!("--data-dir /copy --run-dir {}", run_dir.path().display()));
        for (owner, is_usable) in [("/copy", true), ("/live", false)] {
            Record { data_dir: owner.into(), ..Record::default() }.write(run_dir.path()).unwrap();
            assert_eq!(check_run_dir(&flags.run_dir, &flags.data_dir).is_ok(), is_usable, "{owner}");
        }
    }
}
