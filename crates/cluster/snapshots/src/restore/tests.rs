use std::collections::BTreeMap;

use etcd::Engine;
use membership::ENCRYPTION_FLAG;
use storage::{KeyRange, RangeRequest, Store};

use super::*;
use crate::saver::Saver;
use crate::testing::{NO_ENCRYPTION, machine, settings};

/// A snapshot with encrypted secrets, saved by the second of two servers. Its keys protect nothing.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/joined-server.tar.gz");

const PLAIN: RestoreOptions = RestoreOptions { force: false, rehearse: false };
const FORCE: RestoreOptions = RestoreOptions { force: true, rehearse: false };
const REHEARSE: RestoreOptions = RestoreOptions { force: true, rehearse: true };

fn marker(data_dir: &Path) -> Marker {
    Marker::read(data_dir).unwrap().unwrap()
}

/// Runs `work` on the store, and closes it.
async fn with_store<T>(data_dir: &Path, work: impl AsyncFnOnce(&Engine) -> T) -> T {
    let disk = Arc::new(life::lock_store(data_dir).unwrap());
    let released = disk.released();
    let engine = Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap();
    let outcome = work(&engine).await;
    drop(engine);
    released.cancelled().await;
    outcome
}

/// Every file below a directory, with its content.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| match std::fs::read(&path) {
        Ok(content) => BTreeMap::from([(path, content)]),
        Err(_) => files(&path),
    };
    entries.flat_map(below).collect()
}

#[tokio::test]
async fn a_released_snapshot_of_a_joined_server_is_a_cluster_of_its_own_on_another_machine() {
    let directory = tempfile::tempdir().unwrap();
    let config = machine(directory.path());
    assert_eq!(restore(Path::new(RELEASED), &config, PLAIN).unwrap().previous_state, None);
    assert_eq!(marker(directory.path()).stage, Some(Stage::Restored), "it joins nobody");

    let saved = Marker::read(directory.path()).unwrap().unwrap().flags;
    assert_eq!((&*saved["service-cidr"], &*saved["cluster-init"]), ("10.50.0.0/16", "true"));
    assert_eq!(Path::new(&saved[ENCRYPTION_FLAG]), directory.path().join(ENCRYPTION));
    assert!(!saved.contains_key(life::JOINED));
    with_store(directory.path(), async |store| {
        assert_eq!(store.members(), [], "the server gets an identity of its own");
        let all = store.range(RangeRequest::new(KeyRange::prefix(""))).await.unwrap().kvs;
        let value = |key: &str| all.iter().find(|kv| kv.key == key).map(|kv| kv.value.clone()).unwrap();
        assert!(String::from_utf8_lossy(&value("/registry/configmaps/default/kept")).contains(r#""a":"b""#));
        assert!(value("/registry/secrets/default/kept").starts_with(b"k8s:enc:aescbc:v1:k1:"));
    })
    .await;
}

#[tokio::test]
async fn a_snapshot_holds_the_clusters_state_and_none_of_the_machines() {
    let directory = tempfile::tempdir().unwrap();
    let old = directory.path().join("old");
    let new = directory.path().join("new");
    let encryption = directory.path().join("elsewhere.yaml");
    pki::make_directory(&old.join("pki/more")).unwrap();
    pki::Pki::open(&old.join("pki")).unwrap();
    for name in ["pki/more/key", "server-token"] {
        std::fs::write(old.join(name), name).unwrap();
    }
    std::fs::write(&encryption, NO_ENCRYPTION).unwrap();

    let config = Config {
        is_replicated: true,
        fixed_flags: settings(&[("service-cidr", "10.96.0.0/16"), ("cluster-domain", "example")]),
        shared_flags: settings(&[("disable", "ingress")]),
        encryption_provider_config: Some(encryption),
        ..machine(&old)
    };
    let saved = with_store(&old, async |store| {
        store.put(etcd::Put::new("a".into(), "1".into())).await.unwrap();
        let saver = Saver::new(config, store.clone());
        assert!(saver.write("../x").unwrap_err().to_string().contains("is not a valid snapshot name"));
        let saved = saver.write("mine").unwrap();
        store.put(etcd::Put::new("b".into(), "2".into())).await.unwrap();
        saved
    })
    .await;
    assert_eq!(crate::directory::list(&old.join("snapshots")).unwrap(), std::slice::from_ref(&saved));
    assert_eq!(verify(&saved.path, &machine(&new)).await.unwrap(), 2);

    restore(&saved.path, &machine(&new), PLAIN).unwrap();
    for (name, want) in
        [("pki/more/key", "pki/more/key"), ("server-token", "server-token"), (ENCRYPTION, NO_ENCRYPTION)]
    {
        assert_eq!(std::fs::read_to_string(new.join(name)).unwrap(), want);
    }
    let saved = Marker::read(&new).unwrap().unwrap().flags;
    assert_eq!((&*saved["disable"], &*saved["cluster-domain"]), ("ingress", "example"));
    assert!(saved.contains_key(life::REPLICATED) && !saved.contains_key(life::JOINED));
    let found =
        with_store(&new, async |store| store.range(RangeRequest::new(KeyRange::prefix(""))).await).await;
    assert_eq!(found.unwrap().kvs.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>(), ["a"]);
}

#[tokio::test]
async fn neither_a_restore_nor_a_rehearsal_brings_back_a_login_of_the_console() {
    let directory = tempfile::tempdir().unwrap();
    let old = directory.path().join("old");
    pki::Pki::open(&old.join("pki")).unwrap();
    let saved = with_store(&old, async |store| {
        let login = "/registry/isopod-console-logins/phone";
        for key in [login, "/registry/isopod-images/a", login] {
            store.put(etcd::Put::new(key.to_owned().into(), "1".into())).await.unwrap();
        }
        Saver::new(machine(&old), store.clone()).write("mine").unwrap()
    })
    .await;

    for (name, options) in [("old", FORCE), ("new", PLAIN), ("rehearsal", REHEARSE)] {
        let data_dir = directory.path().join(name);
        restore(&saved.path, &machine(&data_dir), options).unwrap();

        let all = RangeRequest::new(KeyRange::prefix(""));
        let found = with_store(&data_dir, async |store| store.range(all).await).await.unwrap();
        let keys: Vec<_> = found.kvs.iter().map(|kv| kv.key.clone()).collect();
        assert_eq!(keys, ["/registry/isopod-images/a"], "{name}");
    }
}

#[tokio::test]
async fn a_restore_that_fails_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let bad = directory.path().join("bad.tar.gz");
    let config = machine(&data);
    let good = Path::new(RELEASED);
    let whole = std::fs::read(good).unwrap();
    let flipped = |at: usize| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat();

    std::fs::write(&bad, &whole[..100]).unwrap();
    assert!(restore(&bad, &config, PLAIN).is_err() && !data.exists());

    restore(good, &config, PLAIN).unwrap();
    let before = files(&data);
    let end = whole.len();
    // The keys and gzip's own checksum are at the end.
    for content in
        [vec![], whole[..end / 2].to_vec(), whole[..end - 4].to_vec(), flipped(end - 1000), flipped(end - 6)]
    {
        std::fs::write(&bad, &content).unwrap();
        assert!(restore(&bad, &config, FORCE).is_err(), "{} bytes", content.len());
        assert!(verify(&bad, &config).await.is_err(), "{} bytes", content.len());
    }

    assert!(restore(good, &config, PLAIN).unwrap_err().to_string().contains("--force"));
    let running = life::lock_store(&data).unwrap();
    assert!(restore(good, &config, FORCE).unwrap_err().to_string().contains("must be stopped"));
    drop(running);
    assert!(files(&data) == before);
}

/// The released snapshot with one entry replaced or left out.
fn altered(to: &Path, name: &str, content: Option<&str>) {
    let mut from = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(RELEASED).unwrap()));
    let file = std::fs::File::create(to).unwrap();
    let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(file, flate2::Compression::none()));
    for entry in from.entries().unwrap().map(Result::unwrap) {
        let mut header = entry.header().clone();
        if entry.path().unwrap() != Path::new(name) {
            archive.append(&header, entry).unwrap();
        } else if let Some(content) = content {
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
    }
    archive.into_inner().unwrap().finish().unwrap();
}

#[tokio::test]
async fn a_snapshot_that_no_server_could_use_fails_verification() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let bad = directory.path().join("bad.tar.gz");
    let config = machine(&data);
    for (name, content, want) in [
        ("pki/ca.key", Some("damaged"), "holds no private key"),
        ("pki/sa.key", None, "sa.key is missing"),
        ("pki/sa.key", Some("-----BEGIN PRIVATE KEY-----\nAAAA"), "sa.key is damaged"),
        ("pki/front-proxy-ca.crt", None, "front-proxy-ca.crt is missing"),
        ("pki/etcd-ca.key", None, "etcd-ca.key is missing"),
        (ENCRYPTION, Some("{}"), "its encryption configuration"),
        (data_dir::MARKER, Some(r#"{"flags": {"service-cidr": "wide"}}"#), "its flags"),
        (data_dir::MARKER, Some(r#"{"migrations": {"done": 99, "required": 99}}"#), "a later release"),
    ] {
        altered(&bad, name, content);
        let error = format!("{:#}", verify(&bad, &config).await.unwrap_err());
        assert!(error.contains(want), "{name}: {error}");
        assert!(restore(&bad, &config, PLAIN).is_err() && !data.exists(), "{name}");
    }

    altered(&bad, ENCRYPTION, None);
    let error = format!("{:#}", verify(&bad, &config).await.unwrap_err());
    assert!(error.contains("encrypted objects"), "{error}");
    restore(Path::new(RELEASED), &config, PLAIN).unwrap();
    let with_keys = Config { encryption_provider_config: Some(data.join(ENCRYPTION)), ..machine(&data) };
    verify(&bad, &with_keys).await.unwrap();
}

#[tokio::test]
async fn the_same_snapshot_restored_again_repeats_no_revision() {
    let directory = tempfile::tempdir().unwrap();
    let mut seen = verify(Path::new(RELEASED), &machine(directory.path())).await.unwrap();
    for is_again in [false, true] {
        let options = if is_again { FORCE } else { PLAIN };
        let aside = restore(Path::new(RELEASED), &machine(directory.path()), options).unwrap().previous_state;
        assert_eq!(aside.is_some_and(|aside| aside.join("pki/ca.key").exists()), is_again);
        seen = with_store(directory.path(), async |store| {
            assert!(store.compacted() > seen);
            store.put(etcd::Put::new("a".into(), "1".into())).await.unwrap().revision
        })
        .await;
    }
}

#[tokio::test]
async fn a_new_machine_keeps_the_names_of_the_only_server_or_is_told_them() {
    let directory = tempfile::tempdir().unwrap();
    let old = Config {
        node_name: "old".into(),
        tls_san: vec!["api.test".into(), "192.0.2.9".into()],
        is_replicated: true,
        ..machine(&directory.path().join("old"))
    };
    pki::Pki::open(&old.pki_dir()).unwrap();
    let saved =
        with_store(&old.data_dir, async |store| Saver::new(old.clone(), store.clone()).write("a")).await;
    let saved = saved.unwrap().path;

    let new = machine(&directory.path().join("new"));
    restore(&saved, &new, PLAIN).unwrap();
    let flags = marker(&new.data_dir).flags;
    assert_eq!(flags["node-name"], "old");
    assert_eq!(flags["tls-san"], "api.test,192.0.2.9");

    let named = Config {
        has_node_name_flag: true,
        tls_san: vec!["api.test".into()],
        ..machine(&directory.path().join("named"))
    };
    let notes = restore(&saved, &named, PLAIN).unwrap().notes;
    assert!(notes[0].ends_with("--node-name old") && notes[1].contains("names 192.0.2.9:"), "{notes:?}");
    assert!(!marker(&named.data_dir).flags.contains_key("node-name"));
}

#[test]
fn a_released_snapshot_gives_its_node_name_only_to_the_successor_of_a_single_server() {
    let directory = tempfile::tempdir().unwrap();
    let single = directory.path().join("single.tar.gz");
    altered(&single, data_dir::MARKER, Some(r#"{"flags": {"service-cidr": "10.50.0.0/16"}}"#));

    // The second restore finds a machine that may have volumes under its own name.
    for (snapshot, target, want) in
        [(Path::new(RELEASED), "a", None), (single.as_path(), "a", None), (single.as_path(), "b", Some("s2"))]
    {
        let config = machine(&directory.path().join(target));
        let notes = restore(snapshot, &config, FORCE).unwrap().notes;
        assert!(notes[0].contains("--node-name s2"), "{notes:?}");
        assert_eq!(marker(&config.data_dir).flags.get("node-name").map(String::as_str), want);
    }
}

#[test]
fn a_rehearsal_replaces_only_another_rehearsal() {
    let directory = tempfile::tempdir().unwrap();
    let config = machine(directory.path());
    let released = Path::new(RELEASED);

    std::fs::create_dir(directory.path().join("volumes")).unwrap();
    assert!(restore(released, &config, REHEARSE).unwrap_err().to_string().contains("of its own"));
    std::fs::remove_dir(directory.path().join("volumes")).unwrap();

    for options in [REHEARSE, REHEARSE, FORCE] {
        restore(released, &config, options).unwrap();
        let marker = marker(directory.path());
        assert_eq!(marker.rehearsal, options.rehearse);
        assert_eq!(marker.flags.contains_key(PORT_FLAG), options.rehearse);
    }
    assert!(restore(released, &config, REHEARSE).unwrap_err().to_string().contains("of its own"));
}

#[test]
fn a_server_that_is_restored_in_place_keeps_a_flag_that_it_has_inherited() {
    let directory = tempfile::tempdir().unwrap();
    let inherited = settings(&[("disable", "ingress")]);
    let config = Config { shared_flags: inherited.clone(), ..machine(directory.path()) };

    assert_eq!(super::saved_flags::merge(inherited.clone(), &inherited, &config, false), inherited);
    assert!(super::saved_flags::merge(inherited, &settings(&[]), &config, false).is_empty());
}

#[test]
fn a_snapshot_of_another_cluster_is_recognized() {
    let directory = tempfile::tempdir().unwrap();
    let (same, other) = (directory.path().join("same"), directory.path().join("other"));
    let snapshot = Path::new(RELEASED);
    assert!(!has_other_authority(snapshot, &same));

    restore(snapshot, &machine(&same), PLAIN).unwrap();
    assert!(!has_other_authority(snapshot, &same));

    pki::Pki::open(&other.join("pki")).unwrap();
    assert!(has_other_authority(snapshot, &other));
}

/// Makes a new generation of the keys, in which the server token has this password.
async fn rotate_token(data_dir: &Path, password: &str) {
    let keyring = pki::keyring::Keyring::single(data_dir);
    let mut change = keyring.begin(pki::keyring::Wait::Running).await.unwrap();
    change.publish([(pki::SERVER_PASSWORD.to_owned(), Some(password.to_owned()))].into()).await.unwrap();
}

fn join_token(id: &str) -> bytes::Bytes {
    format!("/registry/secrets/kube-system/bootstrap-token-{id}").into()
}

async fn stored_keys(data_dir: &Path) -> Vec<bytes::Bytes> {
    let all = RangeRequest::new(KeyRange::prefix(""));
    let found = with_store(data_dir, async |store| store.range(all).await).await.unwrap();
    found.kvs.iter().map(|kv| kv.key.clone()).collect()
}

/// Saves a snapshot of a new cluster that has the server token `old`, and the join tokens `a`, `b` and `c`.
async fn snapshot_with_tokens(data_dir: &Path) -> PathBuf {
    pki::Pki::open(&data_dir.join("pki")).unwrap();
    rotate_token(data_dir, "old").await;
    with_store(data_dir, async |store| {
        for id in ["a", "b", "c"] {
            store.put(etcd::Put::new(join_token(id), "1".into())).await.unwrap();
        }
        Saver::new(machine(data_dir), store.clone()).write("early").unwrap().path
    })
    .await
}

fn server_password(data_dir: &Path) -> String {
    ServerToken::parse(&std::fs::read_to_string(token::file(data_dir)).unwrap()).unwrap().password
}

#[tokio::test]
async fn ended_tokens_stay_ended_however_often_the_snapshot_is_restored() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path();
    let config = machine(data_dir);
    let snapshot = snapshot_with_tokens(data_dir).await;

    rotate_token(data_dir, "new").await;
    with_store(data_dir, async |store| {
        for id in ["a", "c"] {
            let change = storage::Change::Delete;
            let request =
                storage::WriteRequest { key: join_token(id), expect: storage::Expect::Anything, change };
            store.write(request).await.unwrap();
        }
        store.put(etcd::Put::new(join_token("c"), "another secret".into())).await.unwrap();
    })
    .await;

    let plan = Protections::foresee(&snapshot, &config).describe_credentials();
    assert!(plan[0].ends_with("do not go back: the server token."), "{plan:?}");

    for _ in 0..2 {
        restore(&snapshot, &config, FORCE).unwrap();
        assert_eq!(server_password(data_dir), "new");
        assert_eq!(stored_keys(data_dir).await, [join_token("b")]);
    }

    // The keys that a restore has moved aside still count.
    restore(Path::new(RELEASED), &config, FORCE).unwrap();
    restore(&snapshot, &config, FORCE).unwrap();
    assert_eq!(server_password(data_dir), "new");
}

#[tokio::test]
async fn after_a_purge_a_later_snapshot_still_tells_of_a_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = directory.path();
    let snapshot = snapshot_with_tokens(data_dir).await;
    rotate_token(data_dir, "new").await;
    with_store(data_dir, async |store| Saver::new(machine(data_dir), store.clone()).write("late").unwrap())
        .await;

    for name in ["pki", life::STORE] {
        std::fs::remove_dir_all(data_dir.join(name)).unwrap();
    }
    restore(&snapshot, &machine(data_dir), PLAIN).unwrap();

    assert_eq!(server_password(data_dir), "new");
    assert!(stored_keys(data_dir).await.is_empty());
}
