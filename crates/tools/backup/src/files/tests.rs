//! The whole data path with real restic and FUSE. The node runs in threads of the test.

use std::fs;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;

use nix::mount::{MsFlags, mount};
use parking_lot::Mutex;
use recovery::roots::HostPath;
use recovery::testing::typed;
use recovery::volumes::Volume;
use serde_json::json;
use volume_copy::listing::{Entry, Kind, Record};
use volume_copy::{HookOutcome, Images, Reserve, WRITE_DURATION_MAX};

use super::*;
use crate::catalog::Catalog;
use crate::index::{self, Index, SavedPath};
use crate::lineage::Lineage;

/// The index and the volume of backups in each format. Its key is cheap to derive, which makes restic start quickly.
const RELEASED: &[u8] = include_bytes!("../../released/repository.tar");

const ODD_FILES: &str = r"long=$(printf 'x%.0s' {1..200}); mkdir -p $long/$long empty a a-b; echo a >$long/$long/$'odd\n\xff'
    echo b >file; ln file $long/hard; ln -s /nowhere out; mkfifo pipe; mknod gone c 0 0; : >nothing; seq 400000 >a/large
    for name in '*' '[a' 'b\' 'c,d' é è; do echo $RANDOM >a-b/$name; done; truncate -s 9M sparse; echo e >>sparse
    chown -h 3000000:70 file out .; chmod 4750 file; chmod 2770 .; touch -d '1960-01-01 00:00:00.25' nothing";

struct TestNode {
    directory: PathBuf,
    /// The cgroup of a pod, and its process.
    pod: Mutex<Option<(PathBuf, Child)>>,
    /// One for each freeze, after which it runs.
    scripts: Mutex<Vec<&'static str>>,
    reserve: Mutex<Reserve>,
}

fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("bash");
    command.args(["-ec", script]).current_dir(directory);
    command.envs([
        ("RESTIC_REPOSITORY", "repository"),
        ("RESTIC_PASSWORD", "secret"),
        ("RESTIC_CACHE_DIR", "cache"),
    ]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

impl volume_copy::Node for TestNode {
    fn root(&self) -> &Path {
        &self.directory
    }
    fn locate(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.directory.join(path))
    }
    fn place(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.directory.join(name))
    }
    fn mounted_paths(&self) -> Vec<PathBuf> {
        vec![self.directory.join("v")]
    }
    fn host_path_records(&self) -> PathBuf {
        self.directory.join("admitted")
    }
    fn awaited_path_records(&self) -> PathBuf {
        self.directory.join("awaited")
    }
    fn limit(&self, _: &Path, _: u64) {}
    fn reserve(&self, _: u64, _: u64) -> Reserve {
        *self.reserve.lock()
    }
    fn users(&self, _: &[PathBuf]) -> Box<dyn volume_copy::Users + '_> {
        Box::new(self)
    }
    fn images(&self) -> io::Result<Images> {
        Ok(Images::default())
    }
    fn sync_images(&self) -> io::Result<()> {
        Ok(())
    }
    fn ctr(&self) -> Command {
        Command::new("false")
    }
    fn run_worker(&self, server: UnixStream, kubelet: UnixStream) -> io::Result<()> {
        volume_copy::worker::work(server, kubelet)
    }
}

impl volume_copy::Users for &TestNode {
    fn cgroups(&self) -> Vec<PathBuf> {
        self.pod.lock().iter().map(|(cgroup, _)| cgroup.clone()).collect()
    }
    fn has_hooks(&self) -> bool {
        false
    }
    fn run_pre_hooks(&mut self) -> HookOutcome {
        HookOutcome::default()
    }
    fn run_post_hooks(&mut self) -> HookOutcome {
        HookOutcome::default()
    }
    fn set_frozen(&mut self, frozen: bool) {
        if let Some(script) = self.scripts.lock().pop_if(|_| !frozen) {
            shell(&self.directory, script);
        }
    }
}

/// A node with the volume `v`, and a repository.
struct Setup {
    node: Arc<TestNode>,
    restic: Restic,
    root: Root,
    kept_free: u64,
    /// What the last backup had to upload.
    measured: Mutex<Vec<u64>>,
    requests: Mutex<Vec<std::thread::JoinHandle<io::Result<()>>>>,
    directory: tempfile::TempDir,
}

struct Saved(Backup, Content);

impl Setup {
    fn with(script: &str) -> Option<Setup> {
        if !prerequisites::root() || !prerequisites::program("restic") {
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let restic = crate::restic::tests::restic(path.join("repository").to_str().unwrap(), path);
        if !Path::new("/dev/fuse").exists() {
            prerequisites::kernel_lacks("FUSE");
            return None;
        }

        tar::Archive::new(RELEASED).unpack(path).unwrap();
        shell(path, &format!("echo secret >password; mkdir v repository/locks; cd v; set -f; {script}"));
        let node = TestNode {
            directory: path.into(),
            pod: Mutex::default(),
            scripts: Mutex::default(),
            reserve: Mutex::default(),
        };
        let root = Root::Volume(Volume(typed(json!({"metadata": {"name": "pvc-1"},
            "spec": {"local": {"path": "v"}, "claimRef": {"namespace": "test", "name": "data"}}}))));
        Some(Setup {
            node: Arc::new(node),
            restic,
            root,
            kept_free: 0,
            measured: Mutex::default(),
            requests: Mutex::default(),
            directory,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn shell(&self, script: &str) -> String {
        shell(self.directory.path(), script)
    }

    fn describe(&self, name: &str) -> String {
        let list =
            "find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort; find . -type f -exec cksum {} + | sort";
        self.shell(&format!("cd {name}; {list}"))
    }

    fn start_pod(&self) {
        let hierarchies = ["/sys/fs/cgroup", "/sys/fs/cgroup/freezer"].map(Path::new);
        let hierarchy = hierarchies.iter().find(|path| path.join("cgroup.procs").exists()).unwrap();
        let cgroup =
            hierarchy.join(format!("backup{}", self.directory.path().file_name().unwrap().display()));
        fs::create_dir(&cgroup).unwrap();
        let process = Command::new("sleep").arg("300").spawn().unwrap();
        fs::write(cgroup.join("cgroup.procs"), process.id().to_string()).unwrap();
        *self.node.pod.lock() = Some((cgroup, process));
    }

    fn connect(&self) -> Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        let node = self.node.clone();
        self.requests.lock().push(std::thread::spawn(move || volume_copy::serve(theirs, &*node)));
        Ok(ours)
    }

    fn save(&self) -> Saved {
        self.save_through(&|| self.connect()).unwrap()
    }

    fn save_through(&self, connect: &dyn Fn() -> Result<UnixStream>) -> Result<Saved> {
        let backup = &Backup::begin(Lineage::original("test"), jiff::Timestamp::now());
        let content = self.save_as(backup, connect, 0, None)?;
        Ok(Saved(self.stored(backup), content))
    }

    fn save_as(
        &self,
        backup: &Backup,
        connect: &dyn Fn() -> Result<UnixStream>,
        room_in_index: usize,
        turn: Option<u64>,
    ) -> Result<Content> {
        let catalog = Catalog::read(&self.restic)?;
        let earlier = &Earlier::new(&catalog);
        let roots = std::slice::from_ref(&self.root);
        Ok(Group {
            restic: &self.restic,
            backup,
            backup_of: &|_| backup.clone(),
            earlier,
            room_in_index,
            turn,
            roots,
            excluded: &[],
            connect,
            check_undisturbed: &|| Ok(()),
            admit: &|bytes| {
                *self.measured.lock() = bytes;
                Ok(())
            },
            kept_free: self.kept_free,
        }
        .save()?
        .remove(0))
    }

    /// Makes a finished backup, whose index has the content as `edit` leaves it.
    fn back_up(&self, room_in_index: usize, turn: Option<u64>, edit: impl FnOnce(&mut Content)) -> Saved {
        let backup = &Backup::begin(Lineage::original("test"), jiff::Timestamp::now());
        let mut content = self.save_as(backup, &|| self.connect(), room_in_index, turn).unwrap();
        edit(&mut content);

        let host = self.root.location();
        let index =
            Index { format: index::FORMAT, paths: vec![SavedPath { host, content }], ..Index::default() };
        self.restic
            .save_whole(index::FILE, &backup.index_tags(&index), &serde_json::to_vec(&index).unwrap())
            .unwrap();

        let stored = self.stored(backup);
        let content = stored.index(&self.restic).unwrap().paths.remove(0).content;
        Saved(stored, content)
    }

    fn stored(&self, backup: &Backup) -> Backup {
        Catalog::read(&self.restic).unwrap().0.into_iter().find(|other| other.name == backup.name).unwrap()
    }

    fn files<'a>(&'a self, Saved(backup, content): &'a Saved) -> Files<'a> {
        Files { restic: &self.restic, backup, content }
    }

    fn restore(&self, saved: &Saved, to: &str, paths: &[&str], remove_extra: bool) -> Result<Changes> {
        let selection = Selection { paths: paths.iter().map(PathBuf::from).collect(), remove_extra };
        self.files(saved).restore(&Destination::Local(&self.path(to)), &selection)
    }

    fn create(&self, saved: &Saved, name: &str, allows_damage: bool) -> Result<Tally> {
        let upload = Upload { name, bytes: 0, capacity: 0 };
        Ok(self.files(saved).create_volume(&|| self.connect(), &upload, allows_damage)?.1)
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.requests.lock().drain(..).for_each(|request| drop(request.join()));
        if let Some((cgroup, mut process)) = self.node.pod.lock().take() {
            let _ = process.kill().and_then(|()| process.wait()).and_then(|_| fs::remove_dir(cgroup));
        }
    }
}

impl Saved {
    fn sent_bytes(&self) -> u64 {
        self.1.tree.as_ref().unwrap().sent_bytes
    }
}

/// Later mounts of this thread, and of the threads and processes that it starts, are seen by no other.
fn enter_mount_namespace() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
}

#[test]
fn owners_links_holes_attributes_and_odd_names_survive_here_and_in_stock_restic() {
    let Some(setup) = Setup::with(ODD_FILES) else { return };
    // Restic cannot put this name into a tar archive, so its dump breaks off there.
    let attribute = "user.a=b";
    rustix::fs::setxattr(setup.path("v/sparse"), attribute, b"1\n\0", rustix::fs::XattrFlags::empty())
        .unwrap();
    let saved = setup.save();

    setup.create(&saved, "volume", false).unwrap();
    setup.restore(&saved, "local", &[], false).unwrap();
    setup.shell("restic restore latest --tag claim=test/data --target out; mv out/test_data_* stock");

    for copy in ["volume", "local", "stock"] {
        assert_eq!(setup.describe(copy), setup.describe("v"), "{copy}");
        let mut value = [9; 3];
        rustix::fs::getxattr(setup.path(copy).join("sparse"), attribute, &mut value[..]).unwrap();
        assert_eq!(&value, b"1\n\0");
    }
    setup.shell("test $(stat -c %b volume/sparse) -lt 100");

    let some =
        setup.restore(&saved, "some", &["a-b/*", "a-b/[a", r"/a-b/b\", "./a-b/é", "file"], false).unwrap();
    assert_eq!((some.added.count, some.damaged.count), (5, 0));
    assert_eq!(setup.shell("find some -type f | wc -l"), "5");
    assert!(setup.restore(&saved, "some", &["../v"], false).is_err());
}

#[test]
fn spooled_changes_make_an_exact_tree_although_the_files_have_changed_again() {
    let script = "mkdir many old gone; seq 300 | split -l 1 - many/; echo a >old/a; echo b >gone/b; echo c >gone-not; \
        echo 1 >db; echo d >linked; ln linked split; echo e >owned";
    let Some(setup) = Setup::with(script) else { return };
    // The times of a file that has just been written prove nothing, so it would be sent again.
    std::thread::sleep(WRITE_DURATION_MAX);
    let Saved(first, content) = setup.save();
    let (restic, root, directory) = (&setup.restic, &setup.root, &setup.path("spool"));
    let catalog = Catalog::read(restic).unwrap();
    let earlier = &Earlier::new(&catalog);

    setup.shell("mkdir spool; cd v; echo 2 >db; echo f >>gone/b; echo g >>gone-not; chown 7 owned; cp -p split s; mv s split");
    let spool = Spool::new(restic, earlier, &first, root, Exclusions::default(), directory).unwrap();
    let spooler = Spooler::watch(setup.connect().unwrap(), vec![spool]).unwrap();
    setup.shell(
        "cd v; echo 3 >db; mv old new; rm -r gone many/ab; truncate -s 1M sparse; ln many/ac hard; : >empty",
    );
    spooler.finish().unwrap();

    let expected = setup.describe("v");
    setup.shell("rm -r v/*; echo migrated >v/db");
    let backup = &Backup::begin(Lineage::original("test"), jiff::Timestamp::now());
    let spooled = Spooled { directory, root, earlier, base: &first };
    let [_interrupted, content] =
        [(); 2].map(|()| save_spooled(restic, &spooled, backup, 0, content.clone()).unwrap());

    let saved = Saved(setup.stored(backup), content);
    assert!(saved.sent_bytes() < (1 << 20) + 100, "unchanged files were sent");
    setup.restore(&saved, "restored", &[], false).unwrap();
    setup.shell("restic restore latest --tag claim=test/data --target out; mv out/test_data_* stock");
    for copy in ["restored", "stock"] {
        assert_eq!(setup.describe(copy), expected, "{copy}");
    }
}

#[test]
fn only_changed_files_are_sent_again() {
    let script = "mkdir many; seq 4200 | split -l 1 - many/; head -c 40M /dev/zero >large; echo first >same; ln large hard";
    let Some(setup) = Setup::with(script) else { return };
    std::thread::sleep(WRITE_DURATION_MAX);
    setup.save();

    setup.shell(
        "touch -r v/same time; echo later >v/same; touch -r time v/same; echo new >v/new; rm v/many/ab",
    );
    let saved = setup.save();
    assert_eq!(saved.sent_bytes(), 10);
    setup.create(&saved, "copy", false).unwrap();
    assert_eq!(setup.describe("copy"), setup.describe("v"));
}

#[test]
fn files_with_new_versions_are_sent_only_if_their_content_differs() {
    let Some(setup) = Setup::with("seq 9999 >photo; ln photo hard; ln photo parted; echo first >table")
    else {
        return;
    };
    setup.save();

    // A copy changes all versions.
    setup.shell(
        "mv v old; cp -a old v; chown -R 70 v; echo later >v/table; touch -r old/table v/table
        rm v/parted; echo own >v/parted",
    );
    let saved = setup.save();
    assert_eq!(saved.sent_bytes(), 10);

    setup.create(&saved, "copy", false).unwrap();
    setup.shell("restic restore latest --tag claim=test/data --target out; mv out/test_data_* stock");
    for copy in ["copy", "stock"] {
        assert_eq!(setup.describe(copy), setup.describe("v"), "{copy}");
    }
}

#[test]
fn a_short_listing_needs_no_snapshot_and_each_kind_is_the_parent_of_the_other() {
    let Some(setup) = Setup::with("seq 999 >old") else { return };
    setup.save();

    for (number, (room_in_index, snapshots)) in [(9999, 2), (9999, 2), (99, 3)].into_iter().enumerate() {
        setup.shell(&format!("echo new >v/{number}"));
        let saved = setup.back_up(room_in_index, None, |_| {});
        assert_eq!((saved.sent_bytes(), saved.0.snapshots.len()), (4, snapshots));

        setup.restore(&saved, "copy", &[], true).unwrap();
        setup.shell("diff -r v copy");
    }
}

#[test]
fn a_write_that_left_no_new_times_is_saved_after_a_reboot_or_when_its_share_is_due() {
    let Some(setup) = Setup::with("echo rows >db; ln db hard; seq 99 >photo") else { return };
    std::thread::sleep(WRITE_DURATION_MAX);

    for (has_rebooted, turn) in [(true, None), (false, Some(0))] {
        // No test can set a file's times back, so the saved checksum changes in place of the file.
        setup.back_up(9999, None, |content| {
            let embedded = content.tree.as_mut().unwrap().listing.as_mut().unwrap();
            let mut listing = Listing::default();
            let mut inodes = Vec::new();
            let falsify = |mut record: Record, inode| {
                record.identity ^= u64::from(has_rebooted);
                if record.is_linked {
                    record.checksum = Some([0; 32]);
                }
                listing.records.push(record);
                inodes.push(inode);
            };
            embedded.read(falsify).unwrap();

            let mut bytes = Vec::new();
            stored_listing::write(&listing, &inodes, &mut bytes).unwrap();
            *embedded = stored_listing::Embedded::new(bytes);
        });

        let saved = setup.back_up(9999, turn, |_| {});
        assert_eq!((saved.sent_bytes(), setup.files(&saved).check().unwrap().count), (10, 0));
    }
}

#[test]
fn a_restic_that_can_omit_device_numbers_stores_none() {
    let Some(setup) = Setup::with("echo a >a") else { return };
    let snapshot = setup.save().1.tree.unwrap().snapshot;

    let snapshot: serde_json::Value =
        setup.shell(&format!("restic -q cat snapshot {snapshot}")).parse().unwrap();
    let top = setup.shell(&format!("restic -q cat blob {}", snapshot["tree"]));
    let can_omit = setup.shell("restic features || true").contains("device-id");
    assert_eq!(top.contains("device_id"), !can_omit, "{top}");
}

#[test]
fn a_file_that_changes_after_the_freeze_leads_to_a_later_instant_or_a_marked_copy() {
    let Some(setup) = Setup::with("echo 1 >a; echo 1 >b; echo 1 >c") else { return };
    setup.start_pod();
    setup.node.reserve.lock().bytes = u64::MAX;
    std::thread::sleep(WRITE_DURATION_MAX);

    *setup.node.scripts.lock() = vec!["echo 2 >v/a; rm v/b; echo 2 >v/d"];
    let saved = setup.save();
    assert_eq!((&saved.1.report.inconsistent, saved.0.snapshots.len()), (&None, 2));
    setup.restore(&saved, "later", &[], false).unwrap();
    assert_eq!(setup.describe("later"), setup.describe("v"));

    // This file fits neither on the disk nor into memory. Before the last round, it rests until it counts as unchanged.
    setup.shell("truncate -s 33M v/large");
    *setup.node.scripts.lock() = vec!["rm v/large", "echo >>v/large; sleep 3", "echo >>v/large"];
    let saved = setup.save();
    let why = saved.1.report.inconsistent.as_ref().unwrap();
    assert!(why.contains("not enough space"), "{why}");
    setup.restore(&saved, "marked", &[], false).unwrap();
    assert_eq!(setup.shell("ls marked"), "a\nc\nd");
}

#[test]
fn a_restore_in_place_does_what_its_comparison_says_and_leaves_equal_files_alone() {
    let script = "mkdir d ../outside; for f in equal edited gone mode d/file linked; do echo old >$f; done; ln linked second";
    let Some(setup) = Setup::with(script) else { return };
    setup.shell("mv v inner; mkdir v; mv inner v");
    let expected = setup.describe("v/inner");
    let saved = setup.save();
    let untouched = setup.shell(
        "cd v/inner; echo new >edited; rm -r gone d second; chmod 600 mode; ln -s ../../outside d; cp -p linked second
        mkdir extra; echo new >extra/file; stat -c '%i %z' equal",
    );

    let before = setup.describe("v");
    let planned =
        setup.files(&saved).compare(&Destination::Local(&setup.path("v")), &Selection::default()).unwrap();
    assert!(setup.restore(&saved, "v", &["inner/d/file"], false).is_err());
    assert_eq!(setup.describe("v"), before);
    assert!(!planned.newer.to_string().contains("extra"));
    assert_eq!(planned.added.to_string(), "inner/d/file, inner/gone");
    assert_eq!(planned.replaced.to_string(), "inner/d, inner/edited, inner/mode, inner/second");
    assert_eq!((planned.extra.to_string(), planned.equal), ("inner/extra/file".into(), 2));

    assert_eq!(setup.restore(&saved, "v", &[], false).unwrap(), planned);
    setup.restore(&saved, "v", &["inner/d"], true).unwrap();
    setup.shell("test -e v/inner/extra/file; rmdir outside");
    setup.restore(&saved, "v", &[], true).unwrap();
    assert_eq!(setup.describe("v/inner"), expected);
    assert_eq!(setup.shell("stat -c '%i %z' v/inner/equal"), untouched);
}

#[test]
fn a_file_is_restored_on_a_disk_without_room_for_two() {
    let Some(setup) = Setup::with("head -c 3M /dev/urandom >database") else { return };
    let saved = setup.save();
    enter_mount_namespace();
    setup.shell("mkdir disk; mount -t tmpfs -o size=4M none disk; head -c 3M /dev/zero >disk/other");

    let refusal = setup.restore(&saved, "disk", &[], false).unwrap_err();
    assert!(refusal.to_string().contains("3 MB more must be free"), "{refusal}");
    setup.shell("mv disk/other disk/database");
    setup.restore(&saved, "disk", &[], false).unwrap();
    setup.shell("cmp disk/database v/database; umount disk");
}

const PHOTOS: &str = "for n in {10..29}; do head -c 100K /dev/urandom >$n.jpg; done";
const LARGEST_PACK: &str = "$(ls -S repository/data/*/* | head -1)";

#[test]
fn damage_costs_only_the_file_that_it_touches_and_the_read_back_names_it() {
    let Some(setup) = Setup::with(PHOTOS) else { return };
    let saved = setup.save();
    let host = HostPath { node: "a".into(), path: "/v".into() };
    let index = Index { paths: vec![SavedPath { host, content: saved.1.clone() }], ..Index::default() };
    let intact = read_back(&setup.restic, &saved.0, &index, Some(0));
    assert_eq!((intact.files, intact.damaged.len()), (20, 0));

    setup.shell(&format!("echo damage | dd of={LARGEST_PACK} bs=1K seek=550 conv=notrunc"));
    let damaged = setup.create(&saved, "rest", true).unwrap();
    assert_eq!(setup.shell("diff -rq v rest || true"), format!("Only in v: {damaged}"));
    assert!(setup.create(&saved, "whole", false).is_err() && !setup.path("whole").exists());
    for turn in [Some(1), None] {
        assert!(read_back(&setup.restic, &saved.0, &index, turn).damaged[0].ends_with(&damaged.names[0]));
    }

    setup.shell(&format!("echo kept >rest/{damaged}"));
    let changes = setup.restore(&saved, "rest", &[], true).unwrap();
    assert_eq!((&changes.damaged, changes.bytes), (&damaged, 0));
    for (path, count) in [(damaged.names[0].as_str(), 1), ("29.jpg", 0)] {
        let selection = Selection { paths: vec![path.into()], remove_extra: false };
        assert_eq!(setup.files(&saved).check_selected(&selection).unwrap().count, count);
    }
    assert_eq!(setup.shell(&format!("cat rest/{damaged}")), "kept");
}

#[test]
fn a_database_keeps_its_logs_if_the_saved_one_is_damaged() {
    let Some(setup) = Setup::with("head -c 900K /dev/urandom >db; echo saved | tee db-wal other") else {
        return;
    };
    let saved = setup.save();
    setup.shell(&format!("echo damage | dd of={LARGEST_PACK} bs=1K seek=550 conv=notrunc"));
    setup.shell(r"mkdir live; printf 'SQLite format 3\0live\n' | tee live/{db,db-shm,db-wal,other}");

    for paths in [&["db", "other"][..], &[]] {
        let changes = setup.restore(&saved, "live", paths, paths.is_empty()).unwrap();
        assert_eq!(changes.damaged.names, ["db", "db-wal"]);
        assert_eq!(setup.shell("cd live; grep -ahoE 'live|saved' db* other | xargs"), "live live live saved");
    }
}

#[test]
fn after_the_loss_of_a_pack_other_files_restore_and_the_next_backup_is_whole() {
    let Some(setup) = Setup::with("head -c 900K /dev/urandom >15.lost") else { return };
    std::thread::sleep(WRITE_DURATION_MAX);
    setup.save();
    let pack = setup.shell(&format!("echo {LARGEST_PACK}; cd v; {PHOTOS}"));
    let saved = setup.save();

    // Release 0.14 cannot repair snapshots.
    for step in [&format!("rm {pack}; restic rebuild-index"), "restic repair snapshots --forget || true"] {
        setup.shell(step);
        let saved = Saved(setup.stored(&saved.0), saved.1.clone());
        assert_eq!(setup.files(&saved).check().unwrap().to_string(), "15.lost", "{step}");
    }

    setup.create(&setup.save(), "copy", false).unwrap();
    assert_eq!(setup.describe("copy"), setup.describe("v"));
}

#[test]
fn a_connection_that_breaks_leaves_no_snapshot_and_is_not_blamed_on_the_repository() {
    let Some(setup) = Setup::with(PHOTOS) else { return };
    let breaking = || {
        let node = setup.connect()?;
        let (ours, relay) = UnixStream::pair()?;
        std::thread::spawn(move || {
            std::thread::scope(|scope| {
                scope.spawn(|| io::copy(&mut &relay, &mut &node));
                io::copy(&mut (&node).take(1 << 20), &mut &relay).unwrap();
                relay.shutdown(std::net::Shutdown::Both).unwrap();
            })
        });
        Ok(ours)
    };

    let before = setup.shell("ls repository/snapshots");
    let error = setup.save_through(&breaking).err().unwrap();
    assert_eq!(format!("{error:#}"), "the connection between server and node broke");
    assert_eq!(setup.shell("ls repository/snapshots"), before);
}

#[test]
fn restoring_a_mode_spares_a_hard_link_outside_the_volume_and_keeps_those_inside() {
    let Some(setup) = Setup::with("mkdir d; cd d; echo a >film; echo b >one; ln one two; chmod 644 film one")
    else {
        return;
    };
    let saved = setup.save();
    let before = setup.describe("v/d");
    setup.shell("ln v/d/film outside; ln v/d/one third; chmod 600 outside third");

    setup.restore(&saved, "v", &[], true).unwrap();

    assert_eq!(setup.describe("v/d"), before);
    assert_eq!(setup.shell("stat -c %a outside third"), "600\n600");
}

#[test]
fn restored_files_count_as_unchanged_until_something_writes_to_them() {
    let Some(setup) = Setup::with("mkdir d; echo 1 >d/version") else { return };
    let saved = setup.save();
    let is_unchanged =
        |name: &str| setup.files(&saved).are_unchanged_in(&Destination::Local(&setup.path(name))).unwrap();
    assert!(is_unchanged("v") && !is_unchanged("absent"));

    for write in ["echo 2 >copy/d/version", "touch copy/new", "rm copy/d/version"] {
        setup.restore(&saved, "copy", &[], true).unwrap();
        assert!(is_unchanged("copy"), "before {write}");

        setup.shell(write);
        assert!(!is_unchanged("copy"), "{write}");
    }
}

#[test]
fn only_changed_files_are_measured_and_an_upload_fails_only_if_it_really_does_not_fit() {
    let Some(mut setup) = Setup::with("head -c 12M /dev/zero >compressible") else { return };
    enter_mount_namespace();
    setup.shell("mv repository old; mkdir repository; mount -t tmpfs -o size=8M none repository; cp -a old/* repository");
    setup.kept_free = 4 << 20;
    std::thread::sleep(WRITE_DURATION_MAX);
    let saved = setup.save();
    assert_eq!(*setup.measured.lock(), [12 << 20]);

    let free = setup.restic.free_bytes().unwrap();
    // The first would leave too little free, and the second fills the disk.
    for mebibytes in [5, 12] {
        setup.shell(&format!("head -c {mebibytes}M /dev/urandom >v/film"));
        let error = setup.save_through(&|| setup.connect()).err().unwrap();
        assert!(crate::restic::is_repository_full(&error), "{error:#}");
        assert_eq!(*setup.measured.lock(), [mebibytes << 20]);

        let failed = Catalog::read(&setup.restic).unwrap().0.pop().filter(|last| last.name != saved.0.name);
        setup.shell("mkdir -p repository/data/00; head -c 200K /dev/zero >repository/data/00/00-tmp-1");
        setup.restic.remove_stale_locks().unwrap();
        setup.restic.forget(&failed.iter().flat_map(|backup| &backup.snapshots).collect::<Vec<_>>()).unwrap();
        setup.restic.discard_failed_uploads(|| false).unwrap();
        assert!(setup.restic.free_bytes().unwrap() > free - (100 << 10));
    }

    assert_eq!(setup.files(&saved).check().unwrap().count, 0);
    setup.shell("umount repository");
}

#[test]
fn the_data_of_an_interrupted_upload_is_not_stored_again() {
    let Some(setup) = Setup::with(PHOTOS) else { return };
    let kilobytes = || setup.shell("du -sk repository/data | cut -f1").parse::<u64>().unwrap();
    setup.shell("cp -a repository before");
    setup.save();
    setup.shell("rm -r repository/{index,snapshots}; mv before/{index,snapshots} repository");
    let uploaded = kilobytes();

    setup.restic.index_uploaded_data().unwrap();
    setup.create(&setup.save(), "copy", false).unwrap();
    assert!(kilobytes() < uploaded + 500);
    assert_eq!(setup.describe("copy"), setup.describe("v"));
}

#[test]
fn a_backup_waits_while_another_process_has_locked_the_repository() {
    let Some(setup) = Setup::with("echo a >a") else { return };
    // This command takes an exclusive lock, and then waits for the new password.
    let script = "mkfifo new; restic key passwd --new-password-file new >/dev/null 2>&1 & echo $!";
    let holder = setup.shell(script);
    let is_locked = || Ok(!setup.restic.run(&["list", "--no-lock", "locks"])?.is_empty());
    recovery::wait::wait_until("restic has its lock", std::time::Duration::from_secs(60), is_locked).unwrap();

    std::thread::scope(|scope| {
        let saving = scope.spawn(|| setup.save());
        std::thread::sleep(std::time::Duration::from_secs(3));
        let has_waited = !saving.is_finished();
        setup.shell(&format!("kill -KILL {holder}; rm repository/locks/*"));

        assert!(has_waited);
        assert_eq!(saving.join().unwrap().sent_bytes(), 2);
    });
}

#[test]
fn a_server_without_fuse_saves_archives() {
    let Some(setup) = Setup::with(ODD_FILES) else { return };
    enter_mount_namespace();
    setup.shell("mount --bind /dev/null /dev/fuse");

    let saved = setup.save();

    assert!(saved.1.tree.is_none() && saved.1.report.notes[0].contains("FUSE"));
    setup.restore(&saved, "restored", &[], false).unwrap();
    assert_eq!(setup.describe("restored"), setup.describe("v"));
}

#[test]
fn a_single_file_is_saved_and_restored_without_its_neighbours() {
    let Some(mut setup) = Setup::with("echo old >a,b.conf; echo private >other") else { return };
    setup.root =
        Root::Host(HostPath { node: "a".into(), path: setup.path("v/a,b.conf").display().to_string() });
    let mut saved = setup.save();
    saved.1.is_single_file = true;
    assert_eq!(saved.sent_bytes(), 4);

    setup.shell("echo new >v/a,b.conf; chmod 711 v");
    setup.restore(&saved, "v/a,b.conf", &[], true).unwrap();
    setup.restore(&saved, "new/name", &[], true).unwrap();
    assert_eq!(setup.shell("cat v/* new/name; stat -c %a v"), "old\nprivate\nold\n711");
}

#[test]
fn the_backups_of_every_released_format_restore() {
    let Some(setup) = Setup::with("") else { return };
    let mut formats = Vec::new();
    for backup in Catalog::read(&setup.restic).unwrap().0 {
        let mut index = backup.index(&setup.restic).unwrap();
        formats.push(index.format);
        let saved = Saved(backup, index.volumes.remove(0).content);

        setup.create(&saved, "whole", false).unwrap();
        setup.restore(&saved, "some", &["hard"], false).unwrap();
        let found = setup.shell(
            "cd whole; test -p pipe; cat link ../some/*; tail -c +1048577 sparse; stat -c '%u %g %a %h %.2Y' hard
            cd ..; rm -r whole some",
        );
        assert_eq!(found, "rows\nrows\nend\n70 71 4750 2 1700000000.25");
    }
    assert_eq!(formats, [1, 2, 2, 3]);
}

fn listing_of(paths: impl IntoIterator<Item = String>, length: u64) -> Listing {
    let mut listing = Listing::default();
    for path in paths {
        let entry = Entry {
            path: path.into(),
            kind: Kind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            modified: (0, 0),
            xattrs: vec![],
        };
        listing.records.push(Record { length, ..Record::of(entry) });
    }
    listing
}

#[test]
fn thirty_nights_read_back_every_file_once() {
    let listing = listing_of((1000..2000).map(|number| format!("./{number}")), 5 << 20);
    assert!((30..60).flat_map(|turn| read_back::share(&listing, turn)).eq(0..1000));
    assert!(read_back::share(&listing, 7).len() < 40);
}

#[test]
fn small_volumes_take_turns_and_all_are_read_back_within_thirty_nights() {
    for turn in 0..30 {
        assert_eq!((0..8).filter_map(|number| read_back::turn_of_root(turn, number, 8, 1)).count(), 1);
    }

    for (roots, shares) in [(4, 1), (8, 4), (8, 7), (8, 30), (100, 2)] {
        let turns = (45..75).filter_map(|turn| read_back::turn_of_root(turn, 3, roots, shares));
        let read: std::collections::BTreeSet<u64> = turns.map(|turn| turn % shares).collect();
        assert_eq!(read.len() as u64, shares);
    }
}

#[test]
fn after_a_reboot_only_open_files_and_the_last_changed_ones_are_read_again() {
    let mut listing = listing_of((100..160).map(|number| format!("./{number}")), 1 << 30);
    let mut parent = parent::Parent::default();
    for (number, file) in (0..).zip(&mut listing.records) {
        file.allocated = file.length;
        file.changed = number;
        parent.add(&Record { is_open: number == 3, ..file.clone() }, number);
    }
    let parent = parent.of_snapshot(String::new());
    listing.records[5].is_open = true;
    assert!(parent.suspects(&listing, &[]).is_empty());

    listing.records.iter_mut().for_each(|file| file.identity += 1);
    assert_eq!(parent.suspects(&listing, &[]), [3, 5, 58, 59]);
}

#[test]
fn few_patterns_select_a_range_of_files() {
    let listing = listing_of((1000..2000).map(|number| format!("./{number}")), 1);
    let patterns = extract::patterns(&listing, &(99..310).collect::<Vec<_>>());
    assert_eq!(patterns.join(&b' '), b"/1099* /11* /12* /130*");
}
