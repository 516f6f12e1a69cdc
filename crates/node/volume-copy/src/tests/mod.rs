//! Real directories, cgroups and GNU tar. `TMPDIR` chooses the file system.

mod exclusions;
mod files;
mod model;
mod share;
mod update_copy;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use parking_lot::Mutex;

use crate::archive::{Entry, Kind};
use crate::client::{Download, Upload};
use crate::freezer::Frozen;
use crate::pack::Packer;
use crate::tree::Tree;
use crate::users::{Control, RemoteUsers};
use crate::{HookOutcome, Images, Node, Placed, Report, Reserve, Users};

/// A node with the volume `v`.
struct TestNode {
    root: tempfile::TempDir,
    cgroups: Vec<PathBuf>,
    mounted: Vec<PathBuf>,
    reserve: Reserve,
    calls: Mutex<Vec<&'static str>>,
    pre_hook: &'static str,
    /// Runs in a thread, because the tests' program cannot be a worker.
    worker: fn(UnixStream, UnixStream) -> io::Result<()>,
}

impl Node for TestNode {
    fn root(&self) -> &Path {
        self.root.path()
    }
    fn locate(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.root().join(path))
    }
    fn place(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.root().join(name))
    }
    fn mounted_paths(&self) -> Vec<PathBuf> {
        self.mounted.clone()
    }
    fn mount_of(&self, volume: &str) -> io::Result<Option<PathBuf>> {
        Ok(self.root().join(volume).canonicalize().ok())
    }
    fn host_path_records(&self) -> PathBuf {
        self.root().join(crate::host_paths::RECORDS)
    }
    fn awaited_path_records(&self) -> PathBuf {
        self.root().join(crate::awaited::RECORDS)
    }
    fn limit(&self, _: &Path, _: u64) {}
    fn reserve(&self, _: u64, _: u64) -> Reserve {
        self.reserve
    }
    fn users(&self, _: &[PathBuf]) -> Box<dyn Users + '_> {
        Box::new(self)
    }
    fn images(&self) -> io::Result<Images> {
        Ok(Images { imported: vec!["own:1".into()], others: vec!["pulled:1".into()], ..Images::default() })
    }
    fn sync_images(&self) -> io::Result<()> {
        Ok(())
    }
    fn ctr(&self) -> Command {
        Command::new("echo")
    }
    fn run_worker(&self, server: UnixStream, kubelet: UnixStream) -> io::Result<()> {
        (self.worker)(server, kubelet)
    }
}

impl Users for &TestNode {
    fn cgroups(&self) -> Vec<PathBuf> {
        self.cgroups.clone()
    }
    fn has_hooks(&self) -> bool {
        !self.pre_hook.is_empty()
    }
    fn run_pre_hooks(&mut self) -> HookOutcome {
        self.calls.lock().push("pre");
        self.shell(self.pre_hook);
        HookOutcome::default()
    }
    fn run_post_hooks(&mut self) -> HookOutcome {
        self.calls.lock().push("post");
        HookOutcome::default()
    }
    fn set_frozen(&mut self, frozen: bool) {
        self.calls.lock().push(if frozen { "freeze" } else { "thaw" });
    }
}

impl TestNode {
    fn with(script: &str) -> TestNode {
        let root = tempfile::tempdir().unwrap();
        let node = TestNode {
            root,
            cgroups: vec![],
            mounted: vec![],
            reserve: Reserve::default(),
            calls: Mutex::default(),
            pre_hook: "",
            worker: crate::worker::work,
        };
        node.shell(&format!("mkdir v; cd v; {script}"));
        node
    }

    fn shell(&self, script: &str) -> String {
        let output = Command::new("bash").args(["-ec", script]).current_dir(self.root()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn ask<T>(&self, client: impl FnOnce(UnixStream) -> T) -> T {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let answer = std::thread::scope(|scope| {
            scope.spawn(|| crate::serve(theirs, self));
            client(ours)
        });
        assert!(crate::clean_up(self.root()).is_empty(), "a work directory is left");
        answer
    }

    fn read<const N: usize>(&self, names: [&str; N]) -> [(Vec<u8>, Report); N] {
        self.ask(|stream| {
            let mut download = download_volumes(stream, &names, vec![]).unwrap();
            names.map(|_| {
                let mut archive = Vec::new();
                let mut reader = download.next_archive().unwrap().content;
                reader.read_to_end(&mut archive).unwrap();
                (archive, reader.report().unwrap().clone())
            })
        })
    }

    fn write(&self, name: &str, mut archive: impl Read) -> io::Result<Placed> {
        self.ask(|stream| Upload { name, bytes: 0, capacity: 0 }.send(stream, &mut archive))
    }

    fn describe(&self, name: &str) -> String {
        let list =
            "find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort; find . -type f -exec cksum {} + | sort";
        self.shell(&format!("cd {name}; {list}"))
    }
}

/// A shell script in a cgroup of its own.
struct Workload {
    cgroup: PathBuf,
    process: Child,
}

impl Workload {
    /// The hierarchies with a freezer, of either version.
    fn hierarchies() -> impl Iterator<Item = &'static Path> {
        let all = ["/sys/fs/cgroup", "/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified"].map(Path::new);
        all.into_iter().filter(|path| prerequisites::root() && path.join("cgroup.procs").exists())
    }

    fn start(hierarchy: &Path, node: &mut TestNode, script: &str) -> Workload {
        let cgroup = hierarchy.join(format!("volume-copy{}", node.root().file_name().unwrap().display()));
        fs::create_dir(&cgroup).unwrap();
        let process = Command::new("bash").args(["-c", script]).current_dir(node.root()).spawn().unwrap();
        fs::write(cgroup.join("cgroup.procs"), process.id().to_string()).unwrap();
        node.cgroups = vec![cgroup.clone()];
        Workload { cgroup, process }
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_dir(&self.cgroup);
    }
}

const WAIT: fixtures::Wait = fixtures::Wait::seconds(30).pausing_millis(5, 5);

fn download_volumes(stream: UnixStream, names: &[&str], known: Vec<u64>) -> io::Result<Download> {
    let places = names.iter().map(|name| crate::DataLocation::Volume(name.into())).collect();
    Download::places(stream, places, known, Vec::new())
}

#[test]
fn owners_modes_links_attributes_and_holes_survive_here_and_in_gnu_tar() {
    if !prerequisites::root() {
        return;
    }
    let node = TestNode::with(
        r"long=$(printf 'x%.0s' {1..200}); mkdir -p $long/$long empty; echo a >$long/$long/$'odd\n\xff'; echo b >file
        ln file $long/hard; echo c >../outside; ln -s $PWD/../outside out; ln -s $long/$long far; mkfifo pipe; mknod gone c 0 0
        truncate -s 20M sparse hole; echo d | dd of=sparse bs=1M seek=7 conv=notrunc; echo e >>sparse; : >nothing
        chown -h 3000000:70 file out .; chmod 4750 file; chmod 2770 .; touch -d '1960-01-01 00:00:00.25' nothing",
    );
    let attribute = "user.a=b%3D";
    rustix::fs::setxattr(node.root().join("v/file"), attribute, b"1\n\0", rustix::fs::XattrFlags::empty())
        .unwrap();
    let outside = node.shell("stat -c '%u %a %z' outside");

    let [(archive, report)] = node.read(["v"]);
    node.write("ours", &archive[..]).unwrap();
    fs::write(node.root().join("v.tar"), &archive).unwrap();
    node.shell("mkdir gnu; tar -xpf v.tar -C gnu --numeric-owner --xattrs --xattrs-include='*'");

    assert_eq!(report, Report::default());
    assert_eq!(node.shell("stat -c '%u %a %z' outside"), outside);
    for copy in ["ours", "gnu"] {
        assert_eq!(node.describe(copy), node.describe("v"), "{copy}");
        let copy = node.root().join(copy);
        assert!(fs::metadata(copy.join("sparse")).unwrap().blocks() < 1000);
        let mut value = [9; 3];
        rustix::fs::getxattr(copy.join("file"), attribute, &mut value[..]).unwrap();
        assert_eq!(&value, b"1\n\0");
    }
}

#[test]
fn a_mount_in_a_volume_is_left_out_even_from_the_same_file_system() {
    if !prerequisites::root() {
        return;
    }
    let node =
        TestNode::with("mkdir inner ../other; echo secret >../other/file; mount --bind ../other inner");
    let [(archive, report)] = node.read(["v"]);
    node.shell("umount v/inner");

    assert_eq!(report.notes, ["the mount point ./inner was left out"]);
    assert!(!String::from_utf8_lossy(&archive).contains("secret"));
}

#[test]
fn a_directory_that_becomes_a_link_during_the_walk_is_not_followed() {
    let node = TestNode::with("mkdir d ../other; touch d/file ../other/file");
    let walked = Tree::open(&node.root().join("v")).unwrap().walk(|found| {
        assert_ne!(found.entry.path, b"./d/file");
        if found.entry.path == b"./d" {
            node.shell("rm -r v/d; ln -s ../other v/d");
        }
        Ok(())
    });
    walked.unwrap();
}

#[test]
fn no_archive_reaches_outside_its_volume() {
    let node = TestNode::with("echo kept >file");
    let before = node.describe("v");
    let owner = fs::metadata(node.root()).unwrap();
    let victim = node.root().join("v").display().to_string();
    let link = |target: &str| ("./link".to_owned(), Kind::Symlink(format!("{victim}{target}").into()));
    for entries in [
        vec![("./../../../v/new".to_owned(), Kind::File)],
        vec![(format!("{victim}/new"), Kind::File)],
        vec![("./..".to_owned(), Kind::Directory)],
        vec![link(""), ("./link/new".to_owned(), Kind::File)],
        vec![link(""), ("./link".to_owned(), Kind::Directory)],
        vec![link("/file"), ("./link".to_owned(), Kind::File)],
        vec![link(""), ("./hard".to_owned(), Kind::HardLink("./link/file".into()))],
        vec![("./hard".to_owned(), Kind::HardLink("./../../../v/file".into()))],
    ] {
        let mut archive = Vec::new();
        let mut packer = Packer::new(&mut archive);
        for (path, kind) in std::iter::once((".".to_owned(), Kind::Directory)).chain(entries.clone()) {
            let (uid, gid) = (owner.uid(), owner.gid());
            let entry =
                Entry { path: path.into(), kind, mode: 0o777, uid, gid, modified: (0, 0), xattrs: vec![] };
            packer.add(&entry, None).unwrap();
        }
        packer.finish().unwrap();

        assert!(node.write("new", &archive[..]).is_err(), "{entries:?}");
        assert_eq!(node.describe("v"), before);
    }
}

#[test]
fn a_volume_appears_whole_or_not_at_all_and_replaces_nothing() {
    let mut node = TestNode::with("echo a >a; echo b >b; mkdir ../old; echo kept >../old/a");
    let [(archive, _)] = node.read(["v"]);

    for length in (0..=archive.len() - 1024).step_by(256) {
        assert!(node.write("new", &archive[..length]).is_err(), "{length}");
    }
    let unreadable = File::open(node.root()).unwrap();
    assert!(node.write("new", archive.chain(unreadable)).is_err());
    assert!(node.write("old", &archive[..]).unwrap().existed);
    node.reserve.bytes = u64::MAX;
    assert!(node.write("new", &archive[..]).unwrap_err().to_string().contains("not enough space"));

    assert_eq!(node.shell("ls; cat old/*"), "old\nv\nkept");
}

#[test]
fn an_archive_that_lacks_a_piece_fails_its_check() {
    let [(mut archive, _)] = TestNode::with("seq 9999 >a; seq 9999 >b").read(["v"]);
    crate::check_archive(&mut &archive[..]).unwrap();

    archive.drain(8192..16384);
    assert!(crate::check_archive(&mut &archive[..]).is_err());
}

#[test]
fn the_volumes_of_a_pod_are_copied_as_of_one_instant() {
    for hierarchy in Workload::hierarchies() {
        let mut node = TestNode::with("mkdir ../w; touch z{1..300}");
        let _writer = Workload::start(hierarchy, &mut node, "while :; do echo >>v/log; echo >>w/log; done");
        WAIT.block_until("the log", || node.root().join("w/log").exists());

        let [(first, report), (second, _)] = node.read(["v", "w"]);
        node.write("v2", &first[..]).unwrap();
        node.write("w2", &second[..]).unwrap();

        let length = |path: &str| fs::metadata(node.root().join(path)).unwrap().len();
        assert_eq!(report.inconsistent, None);
        assert!((length("w2/log")..=length("w2/log") + 1).contains(&length("v2/log")));
        assert_eq!(*node.calls.lock(), ["pre", "freeze", "thaw", "post"]);
        WAIT.block_until("the log to grow", || length("w/log") > length("w2/log") + 1);
    }
}

#[test]
fn without_a_freezer_a_copy_is_made_and_marked() {
    for reserved in [u64::MAX, 0] {
        let mut node = TestNode::with("echo a >a");
        node.cgroups = vec![node.root().join("no-cgroup")];
        node.reserve.bytes = reserved;

        let [(archive, report)] = node.read(["v"]);
        node.reserve.bytes = 0;
        node.write("copy", &archive[..]).unwrap();

        assert!(report.inconsistent.unwrap().contains("could not be frozen"));
        assert_eq!(node.describe("copy"), node.describe("v"));
        assert_eq!(node.calls.lock().last(), Some(&"post"));
    }
}

#[test]
fn a_freeze_ends_at_its_limit_with_its_process_and_at_the_next_start() {
    for hierarchy in Workload::hierarchies() {
        let mut node = TestNode::with("mkdir -p ../.copies/work");
        let _workload = Workload::start(hierarchy, &mut node, "exec sleep 100");
        let work_dir = node.root().join(".copies/work");
        for (seconds, event) in [(2, "limit"), (90, "death"), (90, "start")] {
            let mut frozen = Frozen::new(&node.cgroups, Duration::from_secs(seconds), &work_dir).unwrap();
            match event {
                "death" => frozen.abandon(),
                "start" => drop(crate::clean_up(node.root())),
                _ => {}
            }
            WAIT.block_until("the thaw", || !frozen.holds());
        }
    }
}

#[test]
fn a_worker_that_dies_leaves_no_pod_frozen_and_no_post_hook_owed() {
    let mut node = TestNode::with("");
    node.worker = |_, kubelet| {
        let mut users = RemoteUsers(Control::new(kubelet));
        users.0.receive::<crate::worker::Job>()?;
        users.run_pre_hooks()?;
        users.set_frozen(true)
    };

    node.ask(|stream| assert!(download_volumes(stream, &["v"], vec![]).unwrap().next_archive().is_err()));
    assert_eq!(*node.calls.lock(), ["pre", "freeze", "thaw", "post"]);
}

#[test]
fn a_known_archive_is_left_out_until_a_file_changes() {
    let mut node = TestNode::with("echo first >file");
    let read = |node: &TestNode, known: Option<u64>| {
        node.ask(|stream| {
            let mut download = download_volumes(stream, &["v"], Vec::from_iter(known)).unwrap();
            let archive = download.next_archive().unwrap();
            (archive.fingerprint, io::read_to_string(archive.content).unwrap())
        })
    };
    std::thread::sleep(crate::WRITE_DURATION_MAX);
    let (known, _) = read(&node, None);
    let is_reusable = Tree::open(node.root()).unwrap().tracks_mapped_writes().unwrap();

    for cgroups in [vec![], vec![node.root().join("no-cgroup")]] {
        node.cgroups = cgroups;
        let (fingerprint, content) = read(&node, known);
        assert_eq!((fingerprint == known, content.is_empty()), (is_reusable, is_reusable));
    }

    // The change comes after the node has first looked, and keeps the length and the time of modification.
    node.pre_hook = "touch -r v/file time; echo later >v/file; touch -r time v/file";
    let (fingerprint, content) = read(&node, known);
    assert!(fingerprint != known && content.contains("later"));
}

#[test]
fn zeros_in_place_of_a_header_are_not_the_end_of_an_archive() {
    let node = TestNode::with("echo a >a; echo b >b");
    let [(mut archive, _)] = node.read(["v"]);
    let last_header = archive.chunks(512).rposition(|block| block.starts_with(b"./PaxHeaders")).unwrap();
    archive[last_header * 512..][..1024].fill(0);

    assert!(node.write("new", &archive[..]).unwrap_err().to_string().contains("damaged"));
}

#[test]
fn only_imported_images_are_exported() {
    let node = TestNode::with("");
    let export = |name: &str| {
        node.ask(|stream| {
            io::read_to_string(Download::images(stream, vec![name.into()])?.next_archive()?.content)
        })
    };

    assert_eq!(export("own:1").unwrap(), "images export - own:1\n");
    assert!(export("pulled:1").is_err() && export("--help").is_err());
}

const RELEASED_ARCHIVE: &[u8] = include_bytes!("../../released/volume.tar");
const RELEASED_END: &str =
    r#"{"end":{"inconsistent":null,"inUse":false,"frozenMillis":0,"failedHooks":[],"notes":[]}}"#;

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind][..], &(payload.len() as u32).to_be_bytes()[..], payload].concat()
}

fn message(json: &str) -> Vec<u8> {
    frame(b'm', json.as_bytes())
}

/// Runs a client against a node that sends these frames.
fn answered<T>(frames: &[Vec<u8>], client: impl FnOnce(UnixStream) -> T) -> T {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    theirs.write_all(&frames.concat()).unwrap();
    client(ours)
}

#[test]
fn the_released_requests_and_archives_are_served() {
    if !prerequisites::root() {
        return;
    }
    let node = TestNode::with("");
    let ask = |frames: &[Vec<u8>]| {
        node.ask(|mut stream| {
            stream.write_all(&frames.concat()).unwrap();
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).unwrap();
            String::from_utf8_lossy(&answer).into_owned()
        })
    };

    let write = message(r#"{"write":{"name":"old","bytes":1,"capacity":0}}"#);
    let answer = ask(&[write, frame(b'd', RELEASED_ARCHIVE), message(RELEASED_END)]);
    assert!(answer.contains(r#""ready""#) && answer.contains(r#"/old","existed":false}}"#), "{answer}");
    assert_eq!(
        node.shell(
            "cd old; test -p pipe; cat link; tail -c +1048577 sparse; stat -c '%u %g %a %h %.2Y' hard"
        ),
        "rows\nend\n70 71 4750 2 1700000000.25"
    );

    assert!(ask(&[message(r#"{"find":{"path":"old"}}"#)]).contains(r#"{"found":{"exists":true}}"#));
    let answer = ask(&[message(r#"{"readPlaces":{"places":[{"volume":"old"}],"known":[]}}"#)]);
    for part in [r#"{"begin":{"bytes":"#, "SCHILY.xattr.user.a%3Db=1\n\0", RELEASED_END] {
        assert!(answer.contains(part), "{part}");
    }
}

#[test]
fn the_released_answers_are_understood() {
    let frames = [
        message(r#""working""#),
        message(r#"{"begin":{"bytes":7}}"#),
        frame(b'd', b"tar"),
        message(RELEASED_END),
    ];
    answered(&frames, |stream| {
        let mut download = download_volumes(stream, &["v"], vec![1]).unwrap();
        let archive = download.next_archive().unwrap();
        assert_eq!((archive.bytes, archive.fingerprint), (7, None));
        assert_eq!(io::read_to_string(archive.content).unwrap(), "tar");
    });

    let refusal = message(r#"{"unknownRequest":{"version":2}}"#);
    assert_eq!(answered(&[refusal], crate::client::images).unwrap_err().kind(), io::ErrorKind::Unsupported);
}

#[test]
fn a_node_neither_names_another_directory_nor_controls_the_terminal() {
    let upload = |stream| Upload { name: "v", bytes: 0, capacity: 0 }.send(stream, &mut io::empty());
    assert!(answered(&[message(r#"{"placed":{"path":"/volumes/v","existed":true}}"#)], upload).is_ok());
    assert!(answered(&[message(r#"{"placed":{"path":"/pki","existed":true}}"#)], upload).is_err());
    assert_eq!(answered(&[message(r#"{"failed":"a\u001b[2J"}"#)], upload).unwrap_err().to_string(), "a [2J");
}
