//! The copies from before updates.

use std::io;
use std::os::unix::fs::MetadataExt as _;

use super::TestNode;
use crate::aside::update_copy::{self, UpdateCopy};
use crate::aside::{BringBack, Records, Replaced};
use crate::exclusions::Exclusions;
use crate::{DataLocation, Node as _, client};

const DAY_MILLIS: i64 = 24 * 3600 * 1000;

fn volume() -> DataLocation {
    DataLocation::Volume("v".into())
}

impl TestNode {
    /// Copies `place`, runs `script` before the last pass, and returns the complete copy.
    fn save(&self, place: &DataLocation, excluded: &[&str], script: &str) -> io::Result<Replaced> {
        let excluded = Exclusions(excluded.iter().map(|pattern| pattern.parse().unwrap()).collect());
        self.ask(|stream| {
            let copy = UpdateCopy::begin(stream, place.clone(), excluded, "update".into())?;
            self.shell(script);
            copy.finish()?;
            copy.commit()
        })?;
        Ok(self.kept().pop().unwrap())
    }

    fn restore(&self, files: &Replaced) -> Replaced {
        let request = BringBack {
            name: files.name.clone(),
            place: files.site.place.clone(),
            keeps_source: false,
            refuses_mix: true,
            held: Vec::new(),
        };
        self.ask(|stream| client::bring_back(stream, &request)).unwrap().remove(0)
    }

    fn kept(&self) -> Vec<Replaced> {
        Records::of(self).list().unwrap()
    }

    fn age(&self, copy: &Replaced, days: i64) {
        let (old, new) = (copy.began, copy.began - days * DAY_MILLIS);
        self.shell(&format!("sed -i s/{old}/{new}/ backup-state/replaced-files/*.json"));
    }

    fn leftovers(&self) -> String {
        self.shell("find . -name '*replaced-*' ! -name replaced-files -o -name '*.draft'")
    }
}

#[test]
fn a_copy_has_the_last_changes_and_restores_exactly_that_state() {
    let node = TestNode::with(
        r"mkdir -p dir/sub gone/deep becomes-file; echo a >dir/sub/a; echo b >edited; echo c >gone/deep/c; echo d >becomes-dir
        echo e >linked; ln linked dir/link; echo f >gets-link; ln -s nowhere symlink; mkfifo pipe; truncate -s 20M sparse
        echo g >>sparse; touch becomes-file/h; chmod 2750 dir",
    );
    let attribute = "user.kept";
    rustix::fs::setxattr(node.root().join("v/dir/sub/a"), attribute, b"1", rustix::fs::XattrFlags::empty())
        .unwrap();

    let last_changes = r"cd v; echo more >>edited; rm -r gone becomes-file becomes-dir; touch becomes-file; mkdir becomes-dir
        mv dir moved; echo more >>linked; ln gets-link becomes-dir/link; chmod 600 sparse; echo new >new";
    let copy = node.save(&volume(), &[], last_changes).unwrap();
    let before = node.describe("v");
    assert_eq!(node.describe(&copy.name), before);

    node.shell("cd v; echo migrated >edited; mkdir added; touch added/file; rm new");
    let migrated = node.describe("v");
    let newer = node.restore(&copy);
    assert_eq!(node.describe("v"), before);
    assert!(node.root().join("v/sparse").metadata().unwrap().blocks() < 1000);
    assert_eq!(rustix::fs::getxattr(node.root().join("v/moved/sub/a"), attribute, &mut [0; 1][..]), Ok(1));

    assert_eq!(newer.update, None);
    node.restore(&newer);
    assert_eq!(node.describe("v"), migrated);
}

#[test]
fn the_last_pass_leaves_the_copies_of_unchanged_files_alone() {
    // The times of a file that has just been written prove nothing.
    let node = TestNode::with("echo a >unchanged; echo b >edited; sleep 2.1");
    let script = "ln pvc-replaced-*/unchanged first-copy; echo more >>v/edited";

    let copy = node.save(&volume(), &[], script).unwrap();
    assert_eq!(copy.directory().join("unchanged").metadata().unwrap().nlink(), 2);
    assert_eq!(node.shell("cat pvc-replaced-*/edited"), "b\nmore");
}

#[test]
fn a_copy_returns_by_renaming_whole_directories() {
    let node = TestNode::with("mkdir -p library/album; echo a >library/album/photo");
    let inode = |top: &str| node.root().join(top).join("library/album").metadata().unwrap().ino();
    let copy = node.save(&volume(), &[], "").unwrap();
    let (of_copy, of_place) = (inode(&copy.name), inode("v"));

    let newer = node.restore(&copy);
    assert_eq!([inode("v"), inode(&newer.name)], [of_copy, of_place]);
}

#[test]
fn excluded_files_are_not_copied_and_stay_through_each_restore() {
    let node = TestNode::with("mkdir cache; echo old >cache/file; echo old >data");
    let copy = node.save(&volume(), &["cache/file"], "").unwrap();
    assert!(!copy.directory().join("cache/file").exists());

    node.shell("echo new >v/cache/file; echo new >v/data");
    let newer = node.restore(&copy);
    assert_eq!(node.shell("cat v/cache/file v/data"), "new\nold");
    node.restore(&newer);
    assert_eq!(node.shell("cat v/cache/file v/data"), "new\nnew");
}

#[test]
fn host_paths_single_files_and_mounted_volumes_return_too() {
    let mut node = TestNode::with("mkdir data; echo old | tee data/file single");
    let top = node.root().canonicalize().unwrap().join("v");
    node.mounted = vec![top.clone()];

    for (place, file, holder) in [
        (DataLocation::Host(top.join("data")), "v/data/file", top.parent().unwrap()),
        (DataLocation::Host(top.join("single")), "v/single", top.parent().unwrap()),
        (DataLocation::Mounted("v".into()), "v/single", &top),
    ] {
        let copy = node.save(&place, &[], &format!("echo last >new; mv new {file}")).unwrap();
        assert_eq!(copy.holder, holder);

        node.shell(&format!("echo migrated >{file}"));
        node.restore(&copy);
        assert_eq!(node.shell(&format!("cat {file}")), "last", "{place:?}");
    }
}

#[test]
fn a_refused_discarded_or_interrupted_copy_leaves_nothing() {
    let mut node = TestNode::with("echo a >a");
    let begin = |stream| UpdateCopy::begin(stream, volume(), Exclusions::default(), "update".into());

    node.ask(|stream| begin(stream)?.discard()).unwrap();
    assert_eq!(node.leftovers(), "");
    node.ask(|stream| begin(stream)?.finish()).unwrap();
    assert_eq!(node.leftovers(), "");

    node.reserve.bytes = u64::MAX;
    let refusal = node.save(&volume(), &[], "").unwrap_err().to_string();
    assert!(refusal.contains("not enough space"), "{refusal}");
    assert_eq!((node.leftovers().as_str(), node.kept().len()), ("", 0));
}

#[test]
fn the_draft_of_a_killed_kubelet_is_erased() {
    let node = TestNode::with("echo a >a");
    node.save(&volume(), &[], "").unwrap();
    node.shell("cd backup-state/replaced-files; for file in *.json; do mv $file ${file%json}draft; done");

    assert!(!update_copy::clean_up(&node).unwrap());
    assert_eq!(node.leftovers(), "");
}

#[test]
fn a_place_keeps_three_copies_for_thirty_days_unless_its_disk_is_nearly_full() {
    let mut node = TestNode::with("echo a >a");
    let copies: Vec<Replaced> = (0..4).map(|_| node.save(&volume(), &[], "").unwrap()).collect();
    let names = |copies: &[Replaced]| copies.iter().map(|copy| copy.name.clone()).collect::<Vec<_>>();
    let first_and_last_two = [names(&copies[..1]), names(&copies[2..])].concat();
    assert_eq!(names(&node.kept()), first_and_last_two, "the first copy of the day outlasts later attempts");

    node.age(&copies[0], 30);
    node.age(&copies[2], 29);
    assert!(update_copy::clean_up(&node).unwrap());
    assert_eq!(names(&node.kept()), names(&copies[2..]));

    node.reserve.bytes = u64::MAX;
    update_copy::clean_up(&node).unwrap();
    assert_eq!(names(&node.kept()), names(&copies[3..]));
    assert_eq!(node.leftovers(), format!("./{}", copies[3].name));
}

#[test]
fn the_first_stored_form_of_a_copy_is_read() {
    let stored = r#"{"name":"replaced-1","site":{"place":{"host":"/srv/a"},"path":"/srv/a","isFile":false},
        "holder":"/srv","began":1,"bytes":2,"isWhole":true,"isExact":true,"receipt":null,"expires":false,
        "isRetained":false,"stage":"kept","update":"20270109-155106-1f3a.copy2","excluded":["cache"]}"#;

    let copy: Replaced = serde_json::from_str(stored).unwrap();
    assert_eq!(copy.update.as_deref(), Some("20270109-155106-1f3a.copy2"));
    assert!(copy.excluded.covers(b"./cache/file"));
}
