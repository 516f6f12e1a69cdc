//! Keeps a restore from undoing the rotations and revocations that were made after its snapshot.
//!
//! Each of them has made a new [`Generation`] of the shared files. So if a machine has a later generation than the
//! snapshot, its keys take the place of the snapshot's, and the nodes and servers that have followed them keep working.
//! Only the keys that encrypt Secrets must go back, because they belong to the snapshot's store.

use std::path::Path;

use anyhow::Result;

use super::authority::{Authority, NEXT, PREVIOUS_KEYS, SHORTCUTS, VOUCHED};
use super::certificate::{Pair, blocks, key_id};
use super::files::{CLIENT_CA, CLUSTER_SETTINGS, Changes, Locked, SECRETS_ENCRYPTION};
use super::generation::{self, Generation};
use super::holders::{self, Holders, User};
use super::{SA_KEY, SA_PUBLIC, SERVER_PASSWORD};

/// How the keys that a machine has relate to the keys of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The machine has no keys, or the keys of another cluster.
    Unrelated,
    /// The snapshot has every change that the machine knows.
    NotNewer,
    /// The machine has the snapshot's changes, and later ones.
    Newer,
    /// Each may have changes that the other lacks, as after an earlier restore, or the machine's record is unreadable.
    Diverged,
}

/// A secret of the cluster that can be rotated, and whose files make sense only together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    Ca(Authority),
    ServiceAccountKey,
    ServerToken,
}

/// What a restore has kept of the machine's keys.
#[derive(Debug, Default, PartialEq)]
pub struct Kept {
    /// The users whose kubeconfigs the snapshot accepts, and that stay revoked.
    pub revoked_users: Vec<String>,
    /// Whether the administrator's kubeconfigs of the snapshot's time stay revoked.
    pub has_revoked_admin: bool,
    /// The credentials that have changed since the snapshot, and stay as they are.
    pub rotated: Vec<Credential>,
    /// The credentials that may have changed since, but that the machine cannot supply. The snapshot's return.
    pub reverted: Vec<Credential>,
}

impl Credential {
    const ALL: [Credential; 5] = [
        Credential::Ca(Authority::Cluster),
        Credential::Ca(Authority::FrontProxy),
        Credential::Ca(Authority::Store),
        Credential::ServiceAccountKey,
        Credential::ServerToken,
    ];

    /// The credential's name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Credential::Ca(Authority::Cluster) => "the cluster CA",
            Credential::Ca(Authority::FrontProxy) => "the front-proxy CA",
            Credential::Ca(Authority::Store) => "the store's CA",
            Credential::ServiceAccountKey => "the service account key",
            Credential::ServerToken => "the server token",
        }
    }

    fn files(self) -> Vec<String> {
        match self {
            Credential::Ca(authority) => {
                let mut files = vec![authority.certificate_file(), authority.key_file()];
                if authority == Authority::Cluster {
                    files.extend([NEXT, VOUCHED, SHORTCUTS, PREVIOUS_KEYS, CLIENT_CA].map(str::to_owned));
                }
                files
            }
            Credential::ServiceAccountKey => vec![SA_KEY.to_owned(), SA_PUBLIC.to_owned()],
            Credential::ServerToken => vec![SERVER_PASSWORD.to_owned()],
        }
    }

    /// The credential's files in `directory`. `None` if they are missing or damaged.
    fn read_intact(self, directory: &Locked, generation: &Generation) -> Option<Changes> {
        let is_usable = match self {
            Credential::Ca(authority) => {
                let certificate = directory.require(&authority.certificate_file()).ok()?;
                Pair { certificate, key: directory.require(&authority.key_file()).ok()? }.matches()
            }
            Credential::ServiceAccountKey => private_key::parse(directory.require(SA_KEY).ok()?).is_ok(),
            Credential::ServerToken => {
                let password = directory.require(SERVER_PASSWORD).ok()?;
                !password.is_empty() && password.bytes().all(|byte| byte.is_ascii_graphic())
            }
        };

        let files = self.files().into_iter().map(|name| read_published(directory, generation, name));
        files.collect::<Option<Changes>>().filter(|_| is_usable)
    }

    fn differs(self, known: &Locked, restored: &Locked) -> bool {
        self.files().iter().any(|name| known.read(name).ok() != restored.read(name).ok())
    }
}

/// A file's name with its text. `None` if the file is unreadable, or is missing although `generation` has it.
fn read_published(
    directory: &Locked,
    generation: &Generation,
    name: String,
) -> Option<(String, Option<String>)> {
    let text = match generation.published().get(&name) {
        Some(true) => Some(directory.require(&name).ok()?),
        _ => directory.read(&name).ok()?,
    };
    Some((name, text))
}

/// The generation of a directory, even if it has lost one of its keys.
fn read_generation(directory: &Locked) -> Option<Generation> {
    directory.read_json(generation::FILE).ok()?.or_else(|| Generation::read(directory).ok())
}

/// The IDs of the cluster CAs that a directory trusts.
fn trusted_cas(directory: &Locked) -> Vec<String> {
    let bundle = directory.read(&Authority::Cluster.certificate_file()).ok().flatten().unwrap_or_default();
    blocks(&bundle).iter().map(|certificate| key_id(certificate)).collect()
}

/// Compares the key directory `known`, which may be missing or damaged, with the `restored` one of a snapshot.
pub fn compare(known: &Path, restored: &Path) -> Result<Kinship> {
    let Ok(known) = Locked::open(known) else { return Ok(Kinship::Unrelated) };
    let restored = Locked::open(restored)?;
    let saved = Generation::read(&restored)?;

    let saved_cas = trusted_cas(&restored);
    Ok(match read_generation(&known) {
        Some(own) if saved.descends_from(&own) => Kinship::NotNewer,
        Some(own) if own.descends_from(&saved) => Kinship::Newer,
        Some(own) if own.is_of_same_cluster(&saved) => Kinship::Diverged,
        None if trusted_cas(&known).iter().any(|ca| saved_cas.contains(ca)) => Kinship::Diverged,
        _ => Kinship::Unrelated,
    })
}

/// Carries the rotations and revocations of the key directory `known` into the `restored` one of a snapshot. Whatever is
/// damaged in `known` comes from the snapshot, so that a restore still repairs it.
pub fn keep(known: &Path, restored: &Path) -> Result<Kept> {
    let kinship = compare(known, restored)?;
    let mut kept = Kept::default();
    if matches!(kinship, Kinship::Unrelated | Kinship::NotNewer) {
        return Ok(kept);
    }

    let known = Locked::open(known)?;
    let restored = Locked::open(restored)?;
    let saved = Generation::read(&restored)?;
    let own = read_generation(&known);
    let newer = own.as_ref().filter(|_| kinship == Kinship::Newer);

    let mut changes = newer.map(|newer| other_shared_files(&known, newer)).unwrap_or_default();
    for credential in Credential::ALL.into_iter().filter(|credential| credential.differs(&known, &restored)) {
        match newer.and_then(|newer| credential.read_intact(&known, newer)) {
            Some(files) => {
                changes.extend(files);
                kept.rotated.push(credential);
            }
            // An agent has no generation, and none of these secrets.
            None if own.is_some() => kept.reverted.push(credential),
            None => {}
        }
    }

    if let Ok(Some(present)) = known.read_json::<Holders>(holders::FILE) {
        let has_own_ca = kept.rotated.contains(&Credential::Ca(Authority::Cluster));
        let cas = trusted_cas(if has_own_ca { &known } else { &restored });
        let earlier = Holders::read(&restored)?;
        let holders = remaining_holders(present, &earlier, &cas, kinship);

        let revoked = earlier.users.iter().filter(|user| !user.has_expired() && !lists(&holders, user));
        kept.revoked_users = revoked.map(|user| user.name.clone()).collect();
        kept.has_revoked_admin = holders.admin != earlier.admin;
        changes.extend(holders.changes()?);
    }

    // The generation stays the machine's, so that the next restore still finds it newer than its snapshot.
    if let Some(newer) = newer {
        changes.extend(newer.record_after(&saved, &changes)?);
    }
    restored.commit(&changes)?;
    Ok(kept)
}

/// The intact shared files that are no [`Credential`], and that have no rule of their own in a restore.
fn other_shared_files(directory: &Locked, generation: &Generation) -> Changes {
    let mut special: Vec<String> = Credential::ALL.into_iter().flat_map(Credential::files).collect();
    special.extend([SECRETS_ENCRYPTION, CLUSTER_SETTINGS, holders::FILE].map(str::to_owned));

    let names = generation.published().keys().filter(|name| !special.contains(name));
    names
        .filter(|name| !name.ends_with(".json") || directory.read_json::<serde::de::IgnoredAny>(name).is_ok())
        .filter_map(|name| read_published(directory, generation, name.clone()))
        .collect()
}

fn lists(holders: &Holders, user: &User) -> bool {
    holders.users.iter().any(|listed| listed.credential == user.credential)
}

/// The holders after a restore: the `present` ones that the snapshot has too, and the administrator's exports from one
/// of the trusted `cas`, so that a restore does not lock out whoever runs it. A colleague who was added since has no role
/// binding in the snapshot.
fn remaining_holders(mut present: Holders, saved: &Holders, cas: &[String], kinship: Kinship) -> Holders {
    present.users.retain(|user| {
        let is_trusted = user.issuer.as_ref().is_some_and(|issuer| cas.contains(issuer));
        lists(saved, user) || user.export_label().is_some() && is_trusted
    });

    present.revoked.extend(saved.revoked.iter().cloned());

    // Either side may have revoked the other's administrator.
    if kinship == Kinship::Diverged && present.admin != saved.admin {
        present.with_new_admin()
    } else {
        present
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::Pki;

    /// A key directory of a new cluster, whose copies stand for snapshots.
    struct Cluster {
        top: tempfile::TempDir,
        keys: PathBuf,
    }

    impl Cluster {
        fn new() -> Cluster {
            let top = tempfile::tempdir().unwrap();
            let keys = top.path().join("pki");
            Pki::open(&keys).unwrap();
            Cluster { top, keys }
        }

        fn snapshot(&self, name: &str) -> PathBuf {
            let copy = self.top.path().join(name);
            std::fs::create_dir(&copy).unwrap();
            for file in std::fs::read_dir(&self.keys).unwrap().map(Result::unwrap) {
                std::fs::copy(file.path(), copy.join(file.file_name())).unwrap();
            }
            copy
        }
    }

    fn publish(keys: &Path, make: impl FnOnce(&Locked) -> Changes) {
        let directory = Locked::open(keys).unwrap();
        let generation = Generation::read(&directory).unwrap();
        let (_, files) = generation.next(&directory, make(&directory), Vec::new()).unwrap();
        directory.commit(&files).unwrap();
    }

    fn set_file(keys: &Path, name: &str, text: &str) {
        publish(keys, |_| [(name.to_owned(), Some(text.to_owned()))].into());
    }

    fn set_users(keys: &Path, names: &[&str]) {
        publish(keys, |directory| {
            let user = |name: &&str| User {
                name: name.to_string(),
                credential: name.to_string(),
                role: "view".into(),
                namespace: None,
                expires: i64::MAX,
                issued: None,
                issuer: trusted_cas(directory).into_iter().next(),
            };
            Holders { users: names.iter().map(user).collect(), ..Holders::read(directory).unwrap() }
                .changes()
                .unwrap()
        });
    }

    fn users(keys: &Path) -> Vec<String> {
        Pki::open(keys).unwrap().holders().users.iter().map(|user| user.name.clone()).collect()
    }

    #[test]
    fn later_protections_outlast_a_restore_unless_their_file_is_damaged() {
        use crate::files::PROTECTIONS;

        let cluster = Cluster::new();
        set_file(&cluster.keys, PROTECTIONS, "[1]");
        let snapshots = ["intact", "damaged"].map(|name| cluster.snapshot(name));

        for (snapshot, (later, want)) in snapshots.iter().zip([("[2]", "[2]"), ("[2", "[1]")]) {
            set_file(&cluster.keys, PROTECTIONS, later);
            keep(&cluster.keys, snapshot).unwrap();
            assert_eq!(std::fs::read_to_string(snapshot.join(PROTECTIONS)).unwrap(), want);
        }
    }

    fn rotate_ca(keys: &Path) {
        let next = Authority::Cluster.successor(crate::KeyKind::P384).unwrap();
        publish(keys, |directory| Authority::Cluster.promote(directory, &next).unwrap());
    }

    fn text(keys: &Path, name: &str) -> Option<String> {
        crate::files::read(&keys.join(name)).unwrap()
    }

    #[test]
    fn revoked_users_stay_revoked_and_only_exports_are_added() {
        let cluster = Cluster::new();
        set_users(&cluster.keys, &["ada", "bob", "isopod-admin:stolen"]);
        let [first, second] = ["first", "second"].map(|name| cluster.snapshot(name));
        set_users(&cluster.keys, &["bob", "cem", "isopod-admin:laptop"]);

        assert_eq!(keep(&cluster.keys, &first).unwrap().revoked_users, ["ada", "isopod-admin:stolen"]);
        assert_eq!(users(&first), ["bob", "isopod-admin:laptop"]);

        keep(&first, &second).unwrap();
        assert_eq!(users(&second), users(&first), "a second restore knows as much as the first");
    }

    #[test]
    fn rotated_keys_stay_but_the_key_of_the_secrets_goes_back_with_the_store() {
        let cluster = Cluster::new();
        set_file(&cluster.keys, SERVER_PASSWORD, "old");
        rotate_ca(&cluster.keys);
        let restored = cluster.snapshot("restored");

        publish(&cluster.keys, |directory| Authority::Cluster.drop_others(directory).unwrap().unwrap());
        publish(&cluster.keys, |directory| {
            Holders::read(directory).unwrap().with_new_admin().changes().unwrap()
        });
        set_file(&cluster.keys, SERVER_PASSWORD, "new");
        set_file(&cluster.keys, SECRETS_ENCRYPTION, "{}");

        let kept = keep(&cluster.keys, &restored).unwrap();
        assert_eq!(kept.rotated, [Credential::Ca(Authority::Cluster), Credential::ServerToken]);
        assert!(kept.has_revoked_admin);
        assert_eq!(blocks(&Pki::open(&restored).unwrap().client_cas()).len(), 1);
        assert_eq!(text(&restored, SERVER_PASSWORD).as_deref(), Some("new"));
        assert_eq!([PREVIOUS_KEYS, SECRETS_ENCRYPTION].map(|name| text(&restored, name)), [None, None]);
    }

    #[test]
    fn a_damaged_key_comes_from_the_snapshot_and_the_other_revocations_stay() {
        let cluster = Cluster::new();
        set_users(&cluster.keys, &["ada"]);
        let restored = cluster.snapshot("restored");
        set_users(&cluster.keys, &[]);
        std::fs::remove_file(cluster.keys.join("ca.key")).unwrap();

        let kept = keep(&cluster.keys, &restored).unwrap();
        assert_eq!(kept.reverted, [Credential::Ca(Authority::Cluster)]);
        assert!(users(&restored).is_empty());
    }

    #[test]
    fn a_snapshot_that_is_newer_or_of_another_cluster_gets_nothing() {
        let cluster = Cluster::new();
        set_users(&cluster.keys, &["isopod-admin:stolen"]);
        let outdated = cluster.snapshot("outdated");
        set_users(&cluster.keys, &[]);
        let other = Cluster::new();

        for restored in [&cluster.keys, &other.keys] {
            assert_eq!(keep(&outdated, restored).unwrap(), Kept::default());
            assert!(users(restored).is_empty());
        }
    }

    #[test]
    fn a_user_whom_either_of_two_branches_has_revoked_stays_revoked() {
        let cluster = Cluster::new();
        set_users(&cluster.keys, &["ada", "bob", "cem"]);
        let restored = cluster.snapshot("restored");
        set_users(&cluster.keys, &["bob", "cem"]);
        set_users(&restored, &["ada", "cem"]);

        assert_eq!(compare(&cluster.keys, &restored).unwrap(), Kinship::Diverged);
        keep(&cluster.keys, &restored).unwrap();
        assert_eq!(users(&restored), ["cem"]);
    }
}
