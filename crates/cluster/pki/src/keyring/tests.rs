use etcd::{Directory, Engine, Options};
use futures::FutureExt as _;
use storage::{KeyRange, RangeRequest};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::*;
use crate::Pki;

/// A store without members, as an external datastore is.
fn store() -> (TempDir, Arc<dyn Store>) {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(Directory::open(directory.path()).unwrap());
    (directory, Arc::new(Engine::open(disk, Options { sync: false, ..Options::default() }).unwrap()))
}

/// The data directories of servers that have the same keys.
fn machines<const N: usize>() -> [TempDir; N] {
    let machines = [(); N].map(|()| tempfile::tempdir().unwrap());
    let first = machines[0].path().join("pki");
    Pki::open(&first).unwrap();
    for other in &machines[1..] {
        crate::adopt(&other.path().join("pki"), &crate::shared(&first).unwrap()).unwrap();
    }
    machines
}

struct Running {
    keyring: Arc<Keyring>,
    /// The content of the file `x` at each run of the hook.
    seen: Arc<parking_lot::Mutex<Vec<Option<String>>>>,
    shutdown: CancellationToken,
    following: JoinHandle<()>,
}

impl Running {
    async fn start(machine: &TempDir, name: &str, store: &Arc<dyn Store>) -> Result<Running, Error> {
        let keyring = Arc::new(Keyring::shared(machine.path(), name.to_owned(), store.clone(), None).await?);
        let seen = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let path = machine.path().join("pki/x");
        let log = seen.clone();
        keyring.on_change(Box::new(move || {
            log.lock().push(files::read(&path).unwrap());
            async { Ok(()) }.boxed()
        }));

        let shutdown = CancellationToken::new();
        let follower = keyring.clone();
        let stop = shutdown.clone();
        let following = tokio::spawn(async move { follower.follow(stop).await });
        while !keyring.servers().await?.iter().any(|s| s.server.name == name && s.running && s.applied) {
            sleep(POLL_EVERY).await;
        }
        Ok(Running { keyring, seen, shutdown, following })
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.following.await.unwrap();
    }

    async fn set(&self, text: &str) {
        self.keyring.begin(Wait::Running).await.unwrap().publish(x(Some(text))).await.unwrap();
    }
}

fn x(text: Option<&str>) -> Changes {
    [("x".to_owned(), text.map(str::to_owned))].into()
}

fn x_of(machine: &TempDir) -> Option<String> {
    files::read(&machine.path().join("pki/x")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_step_reaches_running_servers_and_stopped_ones_catch_up() {
    let ((_disk, store), [a, b, c]) = (store(), machines());
    let first = Running::start(&a, "a", &store).await.unwrap();
    let second = Running::start(&b, "b", &store).await.unwrap();
    Running::start(&c, "c", &store).await.unwrap().stop().await;
    std::assert_matches!(first.keyring.begin(Wait::All).await.err(), Some(Error::Stopped(name)) if name == "c");

    let mut change = first.keyring.begin(Wait::Running).await.unwrap();
    let mut late = second.keyring.begin(Wait::Running).await.unwrap();
    for step in [Some("one"), None, Some("the secret")] {
        change.publish(x(step)).await.unwrap();
        assert_eq!(second.seen.lock().last().unwrap().as_deref(), step);
    }

    std::assert_matches!(late.publish(x(Some("late"))).await, Err(Error::Overtaken));

    Running::start(&c, "c", &store).await.unwrap();
    assert_eq!(x_of(&c).unwrap(), "the secret");
    assert_eq!(crate::shared(&c.path().join("pki")).unwrap(), crate::shared(&a.path().join("pki")).unwrap());
    for kv in store.range(RangeRequest::new(KeyRange::prefix("/"))).await.unwrap().kvs {
        let value = String::from_utf8_lossy(&kv.value);
        assert!(!value.contains("the secret") && !value.contains("PRIVATE KEY"), "{value}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_left_out_neither_follows_nor_leads() {
    let ((_disk, store), [a, b]) = (store(), machines());
    let first = Running::start(&a, "a", &store).await.unwrap();
    let second = Running::start(&b, "b", &store).await.unwrap();
    std::assert_matches!(first.keyring.leave_out("nobody").await, Err(Error::NoSuchServer(_)));
    first.keyring.leave_out("b").await.unwrap();
    second.keyring.left_out().await;
    let removed = second.keyring.clone();
    second.stop().await;
    first.set("new").await;
    std::assert_matches!(Running::start(&b, "b", &store).await.err(), Some(Error::LeftOut));
    assert_eq!(x_of(&b), None);

    // It still reaches the store, and publishes later generations of its own.
    let records = removed.records.as_ref().unwrap();
    let own = first.keyring.records.as_ref().unwrap().own.clone();
    let mut generation = removed.generation().unwrap();
    let mut files = Changes::new();
    for _ in 0..5 {
        (generation, files) = generation.next(&removed.lock().unwrap(), x(None), vec![own.clone()]).unwrap();
    }

    records.publish(&generation, &files, storage::Expect::Anything).await.unwrap();
    first.keyring.left_out().await;
    assert_eq!(x_of(&a).unwrap(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_goes_back_in_time_does_not_bring_old_keys_back() {
    let ((_disk, store), (_other_disk, restored), [a, b]) = (store(), self::store(), machines());
    let first = Running::start(&a, "a", &store).await.unwrap();
    Running::start(&b, "b", &store).await.unwrap().stop().await;
    first.set("new").await;
    first.stop().await;
    Running::start(&a, "a", &restored).await.unwrap();
    Running::start(&b, "b", &restored).await.unwrap();
    assert_eq!([x_of(&a).unwrap(), x_of(&b).unwrap()], ["new", "new"]);
}

#[tokio::test]
async fn a_published_file_that_is_lost_stops_further_changes() {
    let [a] = machines();
    let keyring = Keyring::single(a.path());
    keyring.begin(Wait::All).await.unwrap().publish(x(Some("kept"))).await.unwrap();
    std::fs::remove_file(a.path().join("pki/x")).unwrap();
    assert!(keyring.begin(Wait::All).await.err().unwrap().to_string().contains("pki/x is missing"));
}
