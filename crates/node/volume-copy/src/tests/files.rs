//! Transfers file by file, from a [`Source`] to a [`Target`].

use std::os::fd::AsRawFd;

use super::*;
use crate::content::{Contents, Outcome};
use crate::listing::{Change, Listing, Record};
use crate::mirror::Mirror;
use crate::source::Source;
use crate::staging::Staging;
use crate::target::Target;
use crate::tracked::{Pass, Tracked};
use crate::watch::Allowance;
use crate::{DataLocation, WRITE_DURATION_MAX, priority};

impl TestNode {
    pub(super) fn open<T>(&self, client: impl FnOnce(&Source, &mut [Listing]) -> T) -> T {
        self.ask(|stream| {
            let (source, mut listings) =
                Source::open(stream, vec![DataLocation::Volume("v".into())]).unwrap();
            client(&source, &mut listings)
        })
    }

    fn mirror(&self, name: &str) -> Mirror {
        Mirror::new(Target::local(&self.root().join(name), false).unwrap())
    }

    pub(super) fn copy(&self, source: &Source, listing: &Listing, name: &str) -> io::Result<Placed> {
        let mut mirror = self.mirror(name);
        mirror.update(listing, &mut source.contents(0, listing))?;
        mirror.commit()
    }

    fn start_pod(&mut self, script: &str) -> Option<Workload> {
        Some(Workload::start(Workload::hierarchies().next()?, self, script))
    }
}

fn outcome_of(source: &Source, listing: &Listing, path: &str) -> Outcome {
    let mut contents = source.contents(0, listing);
    contents.announce(vec![listing.position(path.as_bytes()).unwrap()]).unwrap();
    contents.copy_next(&mut |_| Ok(())).unwrap()
}

const FILES: &str = "mkdir -p a/b c turned ../in/deep; echo x >../in/deep/file
    for f in same shrunk grown punched gone moved linked shared a/b/file c/file turned/file; do seq 99999 >$f; done
    ln shared ../outside";
const CHANGES: &str = "cd v; touch -r same ../time; echo x | dd of=same conv=notrunc; touch -r ../time same
    truncate -s 5 shrunk; echo x >>grown; fallocate -p -o 8192 -l 65536 punched; rm gone; echo x >new; mv moved there
    mv a swap; mv c a; mv swap c; echo x >>c/b/file; mv ../in .; ln linked second; echo x >>second
    echo x >>../outside; rm ../outside; rm -r turned; ln -s a turned; chmod 700 .";

#[test]
fn a_capture_sees_every_kind_of_change_and_none_that_follows() {
    let node = TestNode::with(FILES);
    std::thread::sleep(WRITE_DURATION_MAX);

    node.open(|source, listings| {
        node.shell(CHANGES);
        assert_eq!(source.capture(listings, true).unwrap().inconsistent, None);
        let expected = node.describe("v");
        node.shell("echo late >>v/grown; rm v/new");

        node.copy(source, &listings[0], "copy").unwrap();
        assert_eq!(node.describe("copy"), expected);
    });
}

#[test]
fn trees_share_the_limit_on_watches_and_one_beyond_it_still_shows_its_changes() {
    let node = TestNode::with("mkdir -p first/a second/a third");
    let pass = Pass { makes_copies: false, is_still: false, writers: Some(&[].into()), proceed: &|| Ok(()) };
    let allowance = Allowance::new(3.into());
    let mut trees = ["v/first", "v/second", "v/third"].map(|name| {
        let tree = Tree::open(&node.root().join(name)).unwrap();
        let staging = Staging::new(&Err("no disk".into()), 1);
        let mut tracked = Tracked::new(tree, staging, allowance.clone()).unwrap();
        tracked.update(&pass, &mut |_| Ok(())).unwrap();
        tracked
    });
    assert_eq!(trees.each_ref().map(|tree| tree.watch_error.is_some()), [false, true, false]);

    node.shell("touch v/second/a/new");
    let mut listing = Listing::default();
    let mut receive = |change| {
        listing.apply(change);
        Ok(())
    };
    trees[1].update(&pass, &mut receive).unwrap();
    assert!(listing.position(b"./a/new").is_some());
}

#[test]
fn a_mirror_gets_only_the_changes_and_appears_at_the_end() {
    let node = TestNode::with(&format!("{FILES}; head -c 20M /dev/zero >photo"));
    std::thread::sleep(WRITE_DURATION_MAX);

    node.open(|source, listings| {
        let mut mirror = node.mirror("copy");
        node.shell("echo x >>v/gone");
        mirror.update(&listings[0], &mut source.contents(0, &listings[0])).unwrap();

        node.shell(&format!("test ! -e copy; {CHANGES}"));
        source.capture(listings, false).unwrap();
        assert!(mirror.update(&listings[0], &mut source.contents(0, &listings[0])).unwrap() < 10 << 20);
        mirror.commit().unwrap();
    });
    assert_eq!(node.describe("copy"), node.describe("v"));
}

#[test]
fn a_write_through_a_mapping_is_seen_although_it_causes_no_event() {
    let mut node = TestNode::with("mkdir d; echo 0 >d/mapped; mkfifo ../go");
    let Some(pod) = node.start_pod("read <go; exec sleep 100 3<>v/d/mapped") else { return };
    let file = File::options().read(true).write(true).open(node.root().join("v/d/mapped")).unwrap();
    // SAFETY: a new mapping of an open file.
    let page = unsafe {
        libc::mmap(std::ptr::null_mut(), 1, libc::PROT_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0)
    };
    assert_ne!(page, libc::MAP_FAILED);
    // SAFETY: the page stays mapped, and the file is not truncated.
    let write_mapped = |byte| unsafe { page.cast::<u8>().write_volatile(byte) };
    write_mapped(b'a');
    std::thread::sleep(WRITE_DURATION_MAX);

    // This process writes in the place of the pod, which opens the file only after it was listed.
    node.open(|source, listings| {
        node.shell("echo >go");
        WAIT.block_until("the pod's program", || {
            fs::read_to_string(format!("/proc/{}/comm", pod.process.id())).unwrap() == "sleep\n"
        });
        source.catch_up(listings).unwrap();
        write_mapped(b'b');
        assert_eq!(source.capture(listings, true).unwrap().inconsistent, None);
        write_mapped(b'c');
        node.copy(source, &listings[0], "copy").unwrap();
    });
    assert_eq!(node.shell("cat copy/d/mapped"), "b");

    let inode = file.metadata().unwrap().ino();
    drop(file);
    fs::write(node.root().join("cgroup.procs"), std::process::id().to_string()).unwrap();
    assert!(crate::writers::find(&[node.root().to_owned()]).unwrap().contains(&inode));
}

#[test]
fn a_full_disk_keeps_a_small_database_consistent_and_a_late_change_of_another_file_is_reported() {
    let mut node = TestNode::with("seq 999999 >photo; echo 1 >table");
    node.reserve.bytes = u64::MAX;
    std::thread::sleep(WRITE_DURATION_MAX);

    node.open(|source, listings| {
        node.shell("echo 2 >>v/table");
        source.capture(listings, true).unwrap();
        let expected = node.describe("v");
        assert_eq!(node.shell("echo 3 >>v/table; find .copies -type f"), "");
        node.copy(source, &listings[0], "copy").unwrap();
        assert_eq!(node.describe("copy"), expected);

        for (change, outcome) in [("echo >>v/photo", Outcome::Changed), ("rm v/photo", Outcome::Lost)] {
            node.shell(change);
            assert_eq!(outcome_of(source, &listings[0], "./photo"), outcome);
            std::assert_matches!(source.checksums(0, &listings[0], &[1, 2]).unwrap()[..], [None, Some(_)]);
            assert!(node.copy(source, &listings[0], "torn").is_err());
        }
    });
    assert_eq!(node.shell("LC_ALL=C ls -A"), ".copies\ncopy\nv");
}

#[test]
fn a_post_hook_waits_for_the_upload_only_if_its_dump_has_no_copy() {
    for (reserved, last_call) in [(0, "post"), (u64::MAX, "thaw")] {
        let mut node = TestNode::with("");
        let Some(_pod) = node.start_pod("exec sleep 100") else { return };
        node.pre_hook = "truncate -s 40M v/dump";
        node.reserve.bytes = reserved;

        node.open(|source, listings| {
            let mut report = source.capture(listings, true).unwrap();
            assert_eq!(outcome_of(source, &listings[0], "./dump"), Outcome::Intact);
            assert_eq!(node.calls.lock().last(), Some(&last_call));

            source.release(&mut report).unwrap();
            assert_eq!(*node.calls.lock(), ["pre", "freeze", "thaw", "post"]);
        });
    }
}

#[test]
fn a_node_reads_at_low_priority_only_for_a_server_that_has_one() {
    static WAS_LOW: Mutex<Vec<bool>> = Mutex::new(Vec::new());
    let mut node = TestNode::with("");
    let Some(_pod) = node.start_pod("exec sleep 100") else { return };
    node.worker = |server, kubelet| {
        let outcome = crate::worker::work(server, kubelet);
        WAS_LOW.lock().push(priority::is_low());
        outcome
    };

    for prepare in [|| (), priority::lower] {
        let capture = |stream| {
            prepare();
            let (source, mut listings) =
                Source::open(stream, vec![DataLocation::Volume("v".into())]).unwrap();
            source.capture(&mut listings, true).unwrap();
        };
        priority::raised(|| node.ask(capture));
    }
    assert_eq!(*WAS_LOW.lock(), [false, true]);
}

#[test]
fn a_host_path_is_served_only_if_a_pod_mounts_it_or_once_did() {
    let mut node = TestNode::with("echo a >file; echo b >beside; mkdir ../other; ln -s ../other link");
    let open = |node: &TestNode, path: &str| {
        let place = DataLocation::Host(node.root().join(path));
        let is_writable = node.ask(|stream| Target::on_node(stream, place.clone(), path == "v/file").is_ok());
        let listed = node.ask(|stream| Some(Source::open(stream, vec![place]).ok()?.1[0].files().count()));
        assert_eq!(is_writable, listed.is_some(), "{path}");
        listed
    };

    node.mounted = vec!["/".into(), node.root().join("v")];
    assert_eq!(["v", "v/file"].map(|path| open(&node, path)), [Some(2), Some(1)]);
    assert_eq!(["other", "v/link", "v/../other"].map(|path| open(&node, path)), [None; 3]);

    node.mounted.clear();
    assert_eq!(["v", "other"].map(|path| open(&node, path)), [Some(2), None]);
}

#[test]
fn a_listing_describes_a_tree_whatever_its_node_sends() {
    let listed = |entries: &[(&str, Kind)]| {
        let mut data = Vec::new();
        for (path, kind) in [&[(".", Kind::Directory)], entries].concat() {
            let entry =
                Entry { path: path.into(), kind, mode: 0, uid: 0, gid: 0, modified: (0, 0), xattrs: vec![] };
            data.push(0);
            Change::Put(Record::of(entry)).write(&mut data).unwrap();
        }
        let opened = message(r#"{"opened":{"in_use":false,"has_hooks":false}}"#);
        answered(&[opened, frame(b'd', &data), message(RELEASED_END)], |stream| {
            Some(Source::open(stream, vec![DataLocation::Volume("v".into())]).ok()?.1[0].records.len())
        })
    };

    for path in [".", "", "/a", "./..", "./a/../../b", "./a//b", "./a/", "./a\0"] {
        assert_eq!(listed(&[(path, Kind::File)]), None, "{path}");
    }
    let link = Kind::Symlink("..".into());
    assert_eq!(listed(&[("./a", Kind::Directory), ("./a/b", Kind::File)]), Some(3));
    assert_eq!(listed(&[("./a", Kind::Directory), ("./a/b", Kind::File), ("./a", link)]), Some(2));
}

#[test]
fn a_file_has_exactly_its_listed_length() {
    let receive = |mut sent: &[u8]| crate::content::receive(&mut sent, 3, &mut |_| Ok(())).ok();
    assert_eq!(receive(b"d\x01ah\x02I"), Some(Outcome::Intact));
    assert_eq!([receive(b"d\x01aI"), receive(b"h\x04I"), receive(b"d\x03abc")], [None; 3]);
}
