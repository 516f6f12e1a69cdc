//! A server's life cycle. Its [`Stage`] is part of the data directory's marker, so each step is one atomic write, and a
//! start continues from wherever the last one was interrupted.
//!
//! | from | by | to |
//! | --- | --- | --- |
//! | none (new) | a cluster admits it | `Joining` |
//! | none, `Joining`, `Restored` | it votes | `Member` |
//! | none, `Joining`, `Member` | the others remove it | `Removed` |
//! | any | `server rejoin` | `Rejoining` |
//! | any with a store | a cluster admits it | `Replacing`, then `Joining` |
//! | any | `snapshot restore` | `Replacing`, then `Restored` |
//! | any with a replicated store | `--cluster-reset` | `Member` |
//!
//! A single server has no stage. No step deletes a store: it is moved aside, and only once its replacement is certain.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use data_dir::{DamagedMarker, Marker, Stage};

use crate::Config;

/// The store's entry in the data directory.
pub const STORE: &str = "etcd";
/// The entries of the data directory that belong to the cluster rather than to the machine.
const CLUSTER_STATE: &[&str] = &[STORE, "pki", "server-token"];
/// The flag in the marker that names the server through which this one joined.
pub const JOINED: &str = "server";
/// The flag in the marker of every server that may have others beside it.
pub const REPLICATED: &str = "cluster-init";

/// The version prefix of a store that has been replicated.
const REPLICATED_FORMAT: &str = "3 ";

/// What to do with a server whose store is useless while the cluster works.
pub const REJOIN: &str = "To let it join again, run isopod server rejoin, which replaces only its store";

/// What to do if the servers no longer find each other, because most of them have new addresses.
pub const NEW_NETWORK: &str = "If the whole network has new addresses, run isopod down, isopod server --cluster-reset and \
    isopod up on one server only, and then isopod server rejoin --server NEW_URL on the others";

/// What the store's directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Store {
    Missing,
    /// That of a member which has not received the cluster's state.
    Empty,
    Used,
}

/// The version of the store in a data directory, if there is one.
pub fn store_version(data_dir: &Path) -> Option<String> {
    std::fs::read_to_string(data_dir.join("etcd/VERSION")).ok().filter(|version| !version.is_empty())
}

/// Whether the store has been replicated, and must therefore be opened as a member.
pub fn is_member(data_dir: &Path) -> bool {
    store_version(data_dir).is_some_and(|version| version.starts_with(REPLICATED_FORMAT))
}

/// Whether a start must ask a cluster for membership. Fails if the server must not start.
pub fn must_join(config: &Config) -> Result<bool> {
    let marker = Marker::read(&config.data_dir)?.unwrap_or_default();
    let store = if config.has_external_datastore {
        None
    } else if store_version(&config.data_dir).is_none() {
        Some(Store::Missing)
    } else {
        let may_be_empty = match marker.stage {
            None => marker.flags.contains_key(JOINED),
            ref stage => *stage == Some(Stage::Joining),
        };
        // A store that cannot be read is reported when it is opened.
        let is_empty = may_be_empty
            && inspect(&config.data_dir).is_ok_and(|store| store.members.is_empty() && store.revision <= 1);
        Some(if is_empty { Store::Empty } else { Store::Used })
    };

    let joins = decide(&marker, store, config.server.is_some())?;
    if !joins && store == Some(Store::Missing) && had_store(config, &marker)? {
        bail!(
            "this server has run before, but its store in {} is missing or unreadable, and it refuses to start an empty \
             cluster. If the store is on another disk, mount that; if it is external, set --datastore-endpoint. If it is \
             lost, restore a snapshot (isopod snapshot list, isopod snapshot restore --force FILE). For a new cluster, \
             choose another --data-dir",
            config.data_dir.join(STORE).display()
        );
    }
    Ok(joins)
}

/// Whether the data directory has anything that is written only after a store was opened. Keys and the marker itself
/// are no evidence, because an interrupted first start leaves them too.
fn had_store(config: &Config, marker: &Marker) -> Result<bool> {
    if marker.version.is_some() || marker.stage.is_some() {
        return Ok(true);
    }

    // A server with an external datastore may record neither, and may have been started without its flag.
    let certificate = config.pki_dir().join("admin.crt");
    certificate.try_exists().with_context(|| format!("read {}", certificate.display()))
}

/// `store` is `None` with an external datastore.
fn decide(marker: &Marker, store: Option<Store>, has_server_flag: bool) -> Result<bool> {
    let has = |flag| marker.flags.contains_key(flag);
    Ok(match (&marker.stage, store) {
        (Some(Stage::Replacing { .. }), _) => bail!("another command is replacing this server's store"),
        (Some(Stage::Rejoining { .. }), _) => true,
        (Some(Stage::Joining), store) => store != Some(Store::Used),
        // Also without a store, which it may have erased: only a rejoin undoes a removal.
        (Some(Stage::Removed), _) => return Err(removal()),
        // A member that has lost its store would otherwise begin an empty cluster with the keys of the old.
        (_, Some(Store::Missing | Store::Empty)) => has_server_flag || !marker.peers.is_empty(),
        (Some(Stage::Member | Stage::Restored), _) => false,
        (None, None) => has_server_flag && !has(JOINED),
        (None, Some(Store::Used)) if has_server_flag && !has(JOINED) && !has(REPLICATED) => bail!(
            "--server: the data directory holds a cluster of its own. Omit --server to start that, or choose another \
             --data-dir to join"
        ),
        (None, Some(Store::Used)) => false,
    })
}

/// Fails if the store has gone back to a time when this server was the only one: it would have a quorum by itself, and
/// acknowledge writes that the others never get. One peer in the marker may have removed itself a moment ago.
pub fn check_not_left_alone(marker: &Marker, members: usize) -> Result<()> {
    if members == 1 && marker.peers.len() > 1 {
        bail!(
            "this server's store has lost writes: it does not know the servers {}. {REJOIN}. If they are gone, run isopod \
             server --cluster-reset",
            marker.peers.join(", ")
        );
    }
    Ok(())
}

/// Whether the directory is that of a server of a multi-server cluster.
pub fn has_had_others(marker: &Marker) -> bool {
    let is_part = matches!(marker.stage, Some(Stage::Member | Stage::Removed | Stage::Rejoining { .. }));
    is_part || [REPLICATED, JOINED].iter().any(|flag| marker.flags.contains_key(*flag))
}

/// The marker for a rejoin, which also repairs that of a member if it is damaged.
pub fn marker_to_rejoin(data_dir: &Path) -> Result<Marker> {
    match Marker::read(data_dir) {
        Err(error) if error.is::<DamagedMarker>() && is_member(data_dir) => {
            Ok(Marker { stage: Some(Stage::Member), ..Marker::default() })
        }
        read => Ok(read?.unwrap_or_default()),
    }
}

fn removal() -> anyhow::Error {
    anyhow::anyhow!("this server was removed from its cluster. {REJOIN}")
}

/// Reads the store of a server that is not running.
pub fn inspect(data_dir: &Path) -> Result<etcd::Contents> {
    Ok(etcd::inspect(Arc::new(lock_store(data_dir)?))?)
}

pub fn lock_store(data_dir: &Path) -> Result<etcd::Directory> {
    etcd::Directory::open(&data_dir.join(STORE)).context("the server must be stopped")
}

/// A cluster has admitted this server; `change` records what it was told. An old store is moved to the entry `aside`.
pub fn admitted(data_dir: &Path, aside: String, change: impl FnOnce(&mut Marker)) -> Result<()> {
    let stage = if has_store(data_dir) {
        Stage::Replacing { aside, restore: false, cleared: false }
    } else {
        Stage::Joining
    };
    Marker::update(data_dir, |marker| {
        change(marker);
        marker.stage = Some(stage);
    })?;
    resume(data_dir)
}

pub fn has_store(data_dir: &Path) -> bool {
    std::fs::read_dir(data_dir.join(STORE)).is_ok_and(|mut entries| entries.next().is_some())
}

/// This server takes full part in a cluster that may have other servers.
pub fn settled(data_dir: &Path) -> Result<()> {
    Marker::update(data_dir, |marker| {
        if matches!(marker.stage, None | Some(Stage::Joining | Stage::Restored)) {
            marker.stage = Some(Stage::Member);
        }
    })
}

/// This server has started without a replicated store.
pub fn single(data_dir: &Path) -> Result<()> {
    Marker::update(data_dir, |marker| drop(marker.stage.take_if(|stage| *stage == Stage::Restored)))
}

/// The others have removed this server. Returns the error that ends it.
pub fn removed(data_dir: &Path) -> anyhow::Error {
    let recorded = Marker::update(data_dir, |marker| {
        if matches!(marker.stage, None | Some(Stage::Joining | Stage::Member)) {
            marker.stage = Some(Stage::Removed);
        }
    });
    if let Err(error) = recorded {
        tracing::warn!(
            data_dir = %data_dir.display(), "failed to record in the data directory that this server was removed from the cluster: {error:#}"
        );
    }
    removal()
}

pub fn rejoin(data_dir: &Path, server: String) -> Result<()> {
    if Marker::read(data_dir).is_err() {
        marker_to_rejoin(data_dir)?.write(data_dir)?;
    }
    Marker::update(data_dir, |marker| marker.stage = Some(Stage::Rejoining { server }))
}

/// This server's store has become the only member.
pub fn was_reset(data_dir: &Path) -> Result<()> {
    Marker::update(data_dir, |marker| {
        marker.flags.remove(JOINED);
        marker.flags.insert(REPLICATED.into(), "true".into());
        marker.peers.clear();
        marker.stage = Some(Stage::Member);
    })
}

/// Replaces the cluster's state with the complete one in [`data_dir::RESTORING`], and the marker with `restored`.
/// Returns the directory of the old state, if there was any.
pub fn restore(data_dir: &Path, restored: Marker) -> Result<Option<PathBuf>> {
    let aside = data_dir::unused_name(data_dir, data_dir::BEFORE_RESTORE);
    let kept = data_dir.join(&aside);
    if has_cluster(data_dir) {
        pki::make_directory(&kept)?;
        Marker::read(data_dir).ok().flatten().unwrap_or_default().write(&kept)?;
    }
    let stage = Some(Stage::Replacing { aside, restore: true, cleared: false });
    Marker { stage, ..restored }.write(data_dir)?;
    resume(data_dir)?;
    Ok(kept.exists().then_some(kept))
}

/// Whether the directory holds a store or keys.
pub fn has_cluster(data_dir: &Path) -> bool {
    let is_used = |name: &&str| match std::fs::read_dir(data_dir.join(name)) {
        Ok(entries) => entries.flatten().any(|entry| !data_dir::must_stay_in_place(&entry.file_name())),
        Err(_) => data_dir.join(name).exists(),
    };
    CLUSTER_STATE.iter().any(is_used)
}

/// Completes a replacement that has begun.
pub fn resume(data_dir: &Path) -> Result<()> {
    while step(data_dir)? {}
    Ok(())
}

/// Takes the next step of a replacement; false if none is under way. Each step can be repeated.
fn step(data_dir: &Path) -> Result<bool> {
    let stage = || Ok::<_, anyhow::Error>(Marker::read(data_dir)?.and_then(|marker| marker.stage));
    if !matches!(stage()?, Some(Stage::Replacing { .. })) {
        return Ok(false);
    }

    let _store = lock_store(data_dir)?;
    // Another process may have taken the step before the lock was free.
    let Some(Stage::Replacing { aside, restore, cleared }) = stage()? else { return Ok(false) };
    let staged = data_dir.join(data_dir::RESTORING);
    let (from, to) = if cleared {
        (staged.clone(), data_dir.to_owned())
    } else {
        (data_dir.to_owned(), data_dir.join(&aside))
    };

    for name in if restore { CLUSTER_STATE } else { &[STORE] } {
        data_dir::move_contents(&from.join(name), &to.join(name))?;
    }

    let next = match (restore, cleared) {
        (false, _) => Stage::Joining,
        (true, false) => Stage::Replacing { aside, restore, cleared: true },
        (true, true) => Stage::Restored,
    };

    Marker::update(data_dir, |marker| marker.stage = Some(next))?;
    if cleared {
        std::fs::remove_dir_all(&staged).with_context(|| format!("delete {}", staged.display()))?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_joins_or_not_by_stage_and_store() {
        use Store::{Empty, Missing, Used};
        let rejoining = || Some(Stage::Rejoining { server: "https://a:6443".into() });
        // Stage, flags in the marker, whether it knows peers, store, whether --server is given.
        for (stage, flags, peers, store, server, want) in [
            (None, "", false, Some(Missing), false, Ok(false)),
            (None, "", false, Some(Missing), true, Ok(true)),
            (None, "", false, Some(Used), true, Err("a cluster of its own")),
            (None, "cluster-init", false, Some(Used), true, Ok(false)),
            (None, "server cluster-init", false, Some(Empty), true, Ok(true)),
            (None, "server cluster-init", false, Some(Used), true, Ok(false)),
            (None, "", false, None, true, Ok(true)),
            (None, "server", false, None, true, Ok(false)),
            (Some(Stage::Joining), "server", true, None, true, Ok(true)),
            (Some(Stage::Joining), "server", true, Some(Empty), true, Ok(true)),
            // It may have become a voter just before it was killed.
            (Some(Stage::Joining), "server", true, Some(Used), true, Ok(false)),
            (Some(Stage::Member), "cluster-init", true, Some(Used), false, Ok(false)),
            (Some(Stage::Member), "cluster-init", true, Some(Missing), false, Ok(true)),
            (Some(Stage::Removed), "server", true, Some(Used), true, Err("isopod server rejoin")),
            (Some(Stage::Removed), "server", true, Some(Missing), true, Err("isopod server rejoin")),
            (rejoining(), "cluster-init", true, Some(Used), false, Ok(true)),
            (Some(Stage::Restored), "", false, Some(Used), true, Ok(false)),
        ] {
            let case = format!("{stage:?} {flags:?} {store:?}");
            let marker = Marker {
                stage,
                flags: flags.split_whitespace().map(|flag| (flag.into(), "set".into())).collect(),
                peers: Vec::from_iter(peers.then(|| "https://a:6443".into())),
                ..Marker::default()
            };
            match (decide(&marker, store, server), want) {
                (Ok(joins), Ok(want)) => assert_eq!(joins, want, "{case}"),
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{case}: {error}"),
                (got, _) => panic!("{case}: {got:?}"),
            }
        }
    }

    #[test]
    fn a_store_that_has_forgotten_the_other_servers_does_not_serve() {
        for (peers, members, serves) in
            [(0, 1, true), (1, 1, true), (2, 3, true), (2, 2, true), (2, 1, false)]
        {
            let marker = Marker { peers: vec!["https://a:6443".into(); peers], ..Marker::default() };
            assert_eq!(check_not_left_alone(&marker, members).is_ok(), serves, "{peers} {members}");
        }
    }

    fn write(directory: &Path, names: &[&str], text: &str) {
        for name in names {
            std::fs::create_dir_all(directory.join(name).parent().unwrap()).unwrap();
            std::fs::write(directory.join(name), text).unwrap();
        }
    }

    fn read(path: PathBuf) -> Option<String> {
        std::fs::read_to_string(path).ok()
    }

    fn stage(data: &Path) -> Option<Stage> {
        Marker::read(data).unwrap().unwrap().stage
    }

    #[test]
    fn a_restore_that_is_killed_between_any_two_files_is_completed() {
        let files = ["etcd/VERSION", "etcd/log", "pki/ca.key", "pki/more/key", "server-token"];
        for moved in 0..=2 * files.len() {
            let directory = tempfile::tempdir().unwrap();
            let data = directory.path();
            let staged = data.join(data_dir::RESTORING);
            let aside = data.join("before-restore-1");
            let out = moved.min(files.len());
            let back = moved.saturating_sub(files.len());
            write(&aside, &files[..out], "old");
            write(data, &files[out..], "old");
            write(data, &files[..back], "new");
            write(&staged, &files[back..], "new");
            std::fs::create_dir_all(&staged).unwrap();
            write(data, &["volumes/table"], "rows");
            let replacing =
                Stage::Replacing { aside: "before-restore-1".into(), restore: true, cleared: back > 0 };
            Marker::update(data, |marker| marker.stage = Some(replacing)).unwrap();
            resume(data).unwrap();
            for name in files {
                let found = (read(aside.join(name)), read(data.join(name)));
                assert_eq!(found, (Some("old".into()), Some("new".into())), "{name} after {moved} files");
            }
            assert_eq!(stage(data), Some(Stage::Restored));
            assert!(!staged.exists() && data.join("volumes/table").exists());
        }
    }

    #[test]
    fn a_rejoin_moves_only_the_store_and_only_after_the_admission() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let disk = directory.path().join("disk");
        write(&data, &["pki/ca.key", "server-token", "volumes/table"], "kept");
        // The store is on a disk of its own.
        write(&disk, &["log"], "old");
        std::os::unix::fs::symlink(&disk, data.join(STORE)).unwrap();
        rejoin(&data, "https://a:6443".into()).unwrap();
        // The old process may still be running.
        removed(&data);
        settled(&data).unwrap();
        assert!(matches!(stage(&data), Some(Stage::Rejoining { .. })) && disk.join("log").exists());
        admitted(&data, "before-rejoin-1".into(), |_| {}).unwrap();
        assert_eq!(stage(&data), Some(Stage::Joining));
        assert!(data.join(STORE).is_symlink() && !disk.join("log").exists());
        let entries = std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path());
        let aside: Vec<_> = entries.filter_map(|entry| read(entry.join("etcd/log"))).collect();
        assert_eq!(aside, ["old"]);
        for name in ["pki/ca.key", "server-token", "volumes/table"] {
            assert_eq!(read(data.join(name)).as_deref(), Some("kept"));
        }
    }

    #[test]
    fn a_damaged_marker_names_the_rejoin_that_repairs_it() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write(data, &[data_dir::MARKER], "{");
        assert!(resume(data).unwrap_err().to_string().contains("isopod server rejoin"));
        assert!(rejoin(data, "https://a:6443".into()).is_err(), "a single server has nobody to ask");
        write(data, &["etcd/VERSION"], "3 1 2");
        rejoin(data, "https://a:6443".into()).unwrap();
        std::assert_matches!(stage(data), Some(Stage::Rejoining { .. }));
    }

    #[test]
    fn a_lost_store_is_not_mistaken_for_an_interrupted_first_start() {
        for (marker, files, want_join) in [
            ("{}", "pki/ca.key pki/etcd-peer.crt server-token etcd/LOCK", Some(false)),
            (r#"{"version": "0.2.0"}"#, "", None),
            (r#"{"version": "0.2.0"}"#, "etcd/lost+found/x", None),
            (r#"{"stage": "member"}"#, "", None),
            (r#"{"stage": "restored"}"#, "", None),
            ("{}", "pki/admin.crt", None),
            (r#"{"stage": "member", "peers": ["https://b:6443"]}"#, "pki/admin.crt", Some(true)),
            (r#"{"version": "0.2.0"}"#, "etcd/VERSION", Some(false)),
        ] {
            let directory = tempfile::tempdir().unwrap();
            write(directory.path(), &[data_dir::MARKER], marker);
            write(directory.path(), &Vec::from_iter(files.split_whitespace()), "2");

            let outcome = must_join(&Config::for_test(directory.path()));
            assert_eq!(outcome.as_ref().ok(), want_join.as_ref(), "{marker} {files}");
            assert!(outcome.err().is_none_or(|error| error.to_string().contains("isopod snapshot restore")));
        }
    }
}
