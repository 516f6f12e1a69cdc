use std::path::Path;

use jiff::Timestamp;
use pki::Pki;
use pki::keyring::{Keyring, Wait};
use wall_clock::schedule::Recurring;

use super::*;
use crate::testing::{MockService, OK, error_response, flags_of, machine};

/// A saver for a new store, in the directory `store` of the data directory.
fn saver(data_dir: &Path, store: &str, flags: &str) -> Arc<Saver> {
    let config = Config { flags: flags_of(flags), ..machine(data_dir) };
    Pki::open(&config.pki_dir()).unwrap();

    let disk = Arc::new(etcd::Directory::open(&data_dir.join(store)).unwrap());
    let engine = Engine::open(disk, etcd::Options { sync: false, ..etcd::Options::default() }).unwrap();
    Arc::new(Saver::new(config, engine))
}

async fn put(saver: &Saver, key: &'static str, value: String) {
    saver.engine.put(etcd::Put::new(key.into(), value.into())).await.unwrap();
}

fn marker(saver: &Saver) -> Marker {
    Marker::read(&saver.config.data_dir).unwrap().unwrap()
}

const WAIT: fixtures::Wait = fixtures::Wait::seconds(60);

#[tokio::test]
async fn a_snapshot_that_was_missed_while_the_server_was_off_is_made_up_for_once() {
    let directory = tempfile::tempdir().unwrap();
    let saver = saver(directory.path(), "etcd", "");
    let restart = || ScheduledSnapshots::resume(saver.clone()).unwrap();
    let is_due = async |now| restart().due(now).await.unwrap().unwrap() <= now;

    let began = Timestamp::now();
    assert!(!is_due(began).await, "a new server has missed nothing");
    assert!(is_due(began + Duration::from_secs(13 * 3600)).await, "it misses its first snapshot");

    let stored = serde_json::from_str(r#"{"scheduledUntil": 1577836800}"#).unwrap();
    records::update(&saver.config, |marker| marker.snapshots = stored);
    assert!(is_due(began).await);

    restart().run().await.unwrap();
    assert_eq!(list(&saver.config.directory()).unwrap().len(), 1);
    assert!(!is_due(began).await);
}

#[tokio::test]
async fn the_first_start_of_another_version_saves_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let saver = saver(directory.path(), "etcd", "");
    let saved_at_start = async || {
        saver.save_if_upgraded().await.unwrap();
        let saved = list(&saver.config.directory()).unwrap();
        saved.iter().for_each(|saved| std::fs::remove_file(&saved.path).unwrap());
        saved.len()
    };

    assert_eq!(saved_at_start().await, 0, "a new cluster");
    put(&saver, "a", "1".into()).await;
    assert_eq!(saved_at_start().await, 0, "the same version");

    for earlier in [None, Some("0.1.0".to_owned())] {
        Marker::update(directory.path(), |marker| marker.version = earlier).unwrap();
        assert_eq!((saved_at_start().await, saved_at_start().await), (1, 0));
    }
}

#[test]
fn no_key_changes_between_the_store_and_the_keys_of_a_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let config = machine(directory.path());
    Pki::open(&config.pki_dir()).unwrap();

    let is_locked = || std::fs::File::open(config.pki_dir()).unwrap().try_lock().is_err();
    let (was_locked, entries) = archive::capture(&config, true, is_locked).unwrap();
    assert!(was_locked && entries.contains_key(Path::new("pki/ca.key")));
}

#[tokio::test]
async fn no_snapshot_is_saved_while_a_key_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    let config = machine(directory.path());
    Pki::open(&config.pki_dir()).unwrap();
    let keyring = Keyring::single(directory.path());
    let mut change = keyring.begin(Wait::All).await.unwrap();
    change.publish([("secrets.key".to_owned(), Some("key".to_owned()))].into()).await.unwrap();
    archive::capture(&config, true, || ()).unwrap();

    std::fs::remove_file(config.pki_dir().join("secrets.key")).unwrap();
    let error = archive::capture(&config, true, || ()).unwrap_err();
    assert!(error.to_string().contains("secrets.key is missing"), "{error}");
}

#[tokio::test]
async fn a_missed_upload_is_made_after_a_restart_unless_its_file_was_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let refusal = error_response(403, "AccessDenied");
    let service = MockService::start(&[&refusal, &refusal, OK]).await;
    let first =
        saver(directory.path(), "etcd", &format!("--s3 {} --etcd-disable-snapshots", service.flags()));

    let deleted = first.clone().save_and_upload("deleted".into()).await.unwrap();
    std::fs::remove_file(deleted.snapshot.path).unwrap();
    let missed = first.clone().save_and_upload("missed".into()).await.unwrap();
    assert!(missed.upload_failure.is_some() && marker(&first).snapshot_failure.is_some());

    let restarted = Arc::new(Saver::new(first.config.clone(), first.engine.clone()));
    tokio::spawn(restarted.run(CancellationToken::new()));
    WAIT.until("the uploads", async || marker(&first).snapshots.pending_uploads.is_empty()).await;

    assert_eq!(marker(&first).snapshot_failure, None);
    std::assert_matches!(&service.requests()[2..], [request] if request.starts_with("PUT /b/missed-"));
}

#[tokio::test]
async fn a_late_upload_does_not_hide_that_a_newer_snapshot_has_failed() {
    let directory = tempfile::tempdir().unwrap();
    let service = MockService::start(&[&error_response(403, "AccessDenied"), OK]).await;
    let saver =
        saver(directory.path(), "etcd", &format!("--s3 {} --etcd-disable-snapshots", service.flags()));
    saver.clone().save_and_upload("missed".into()).await.unwrap();
    records::failure(&saver.config, "the disk is full".into(), None);

    tokio::spawn(saver.clone().run(CancellationToken::new()));
    WAIT.until("the uploads", async || marker(&saver).snapshots.pending_uploads.is_empty()).await;
    assert_eq!(marker(&saver).snapshot_failure.as_deref(), Some("the disk is full"));
}

#[tokio::test]
async fn the_snapshots_of_an_emptied_cluster_do_not_replace_the_last_good_one() {
    let directory = tempfile::tempdir().unwrap();
    let full = saver(directory.path(), "full", "--etcd-snapshot-retention 1");
    let emptied = saver(directory.path(), "emptied", "--etcd-snapshot-retention 1");
    put(&full, "/registry/deployments/shop/web", "{}".into()).await;
    put(&emptied, "/registry/configmaps/default/kube-root-ca.crt", "{}".into()).await;
    full.save_scheduled().await;
    let good = list(&full.config.directory()).unwrap().remove(0);

    for _ in 0..2 {
        // File names have whole seconds.
        let second = Timestamp::now().as_second();
        WAIT.until("the next second", async || Timestamp::now().as_second() > second).await;
        emptied.save_scheduled().await;
    }

    let left = list(&full.config.directory()).unwrap();
    assert!(left.len() == 2 && left.contains(&good), "{left:?}");
}

#[tokio::test]
async fn retention_spares_the_snapshots_from_before_the_cluster_was_created() {
    let directory = tempfile::tempdir().unwrap();
    let saver = saver(directory.path(), "etcd", "--etcd-snapshot-retention 1");
    let namespace = r#"{"metadata": {"creationTimestamp": "2020-06-01T00:00:00Z"}}"#;
    put(&saver, "/registry/namespaces/kube-system", namespace.into()).await;

    std::fs::create_dir(saver.config.directory()).unwrap();
    let [before, after] = ["20200101", "20210101"].map(|day| {
        let path = saver.config.directory().join(format!("scheduled-n-{day}-000000.tar.gz"));
        std::fs::write(&path, "").unwrap();
        path
    });

    saver.save_scheduled().await;
    assert!(before.exists() && !after.exists());
}

#[tokio::test]
async fn a_cluster_that_is_emptied_right_after_an_upgrade_keeps_a_scheduled_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let full = saver(directory.path(), "full", "");
    put(&full, "/registry/deployments/shop/web", "{}".into()).await;
    let good = full.config.directory().join("scheduled-n-20200101-000000.tar.gz");
    std::fs::create_dir(full.config.directory()).unwrap();
    std::fs::write(&good, "").unwrap();

    full.save_if_upgraded().await.unwrap();
    saver(directory.path(), "emptied", "--etcd-snapshot-retention 1").save_scheduled().await;
    assert!(good.exists());
}

#[tokio::test]
async fn uploads_stay_queued_while_the_snapshot_directory_is_not_mounted() {
    let directory = tempfile::tempdir().unwrap();
    let saver = saver(directory.path(), "etcd", "");
    records::update(&saver.config, |marker| marker.snapshots.pending_uploads.push("a.tar.gz".into()));

    assert!(futures::FutureExt::now_or_never(saver.uploads.run()).is_none());
    assert_eq!(marker(&saver).snapshots.pending_uploads, ["a.tar.gz"]);
}
