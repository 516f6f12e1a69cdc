//! Seeded sequences of what users do to a claim or a host path. After each success the requested files are there, and no
//! content is ever out of reach. A backup is a copy of the directory, and deleted volumes stay beside the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::aside::{self, BringBack, Records, Replaced};
use crate::content::{Contents, Outcome, Sink, read_file};
use crate::listing::{Listing, ROOT};
use crate::occupant::{self, Occupant, SavedPath, Verdict};
use crate::plan::{Comparison, Selection};
use crate::target::Target;
use crate::{DataLocation, client};

/// The contents of files, by their paths.
type Files = BTreeMap<String, String>;

fn files_in(directory: &Path) -> Files {
    let mut files = Files::new();
    let Ok(tree) = Tree::open(directory) else { return files };
    tree.walk(|found| {
        if found.metadata.is_file() {
            files.insert(crate::listing::shown(&found.entry.path), io::read_to_string(found.open()?)?);
        }
        Ok(())
    })
    .unwrap();
    files
}

/// The files of a directory, of which only the first `limit` can be read.
struct Repository<'a> {
    tree: Tree,
    listing: &'a Listing,
    waiting: Vec<usize>,
    limit: usize,
}

impl Contents for Repository<'_> {
    fn announce(&mut self, positions: Vec<usize>) -> io::Result<()> {
        self.waiting = positions;
        Ok(())
    }

    fn copy_next(&mut self, sink: Sink<'_>) -> io::Result<Outcome> {
        self.limit = self.limit.checked_sub(1).ok_or_else(|| io::Error::other("interrupted"))?;
        let record = &self.listing.records[self.waiting.remove(0)];
        read_file(&self.tree.open_file(record.path())?, record.length, sink)
    }
}

impl TestNode {
    /// In memory if possible, because every restore flushes its whole file system.
    fn for_restores(script: &str) -> TestNode {
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let node = TestNode { mounted: vec![root.path().into()], root, ..TestNode::with("") };
        node.shell(script);
        node
    }

    /// Gives a place the files of the directory `backup`. `is_huge` keeps only the changed files, which stored records
    /// may describe.
    fn roll_back(
        &self,
        place: &DataLocation,
        backup: &str,
        paths: &[&str],
        is_huge: bool,
        limit: usize,
    ) -> io::Result<Vec<Replaced>> {
        let backup = self.root().join(backup);
        let list = |like: &Listing| {
            Target::local(&backup, false)?.list_for_comparison(like, &[ROOT.to_vec()], false)
        };
        let saved = list(&list(&Listing::default())?)?;
        let selection =
            Selection { paths: paths.iter().map(PathBuf::from).collect(), remove_extra: paths.is_empty() };
        let (mut wanted, mut tops) = selection.narrow(&saved)?;

        self.ask(|stream| {
            let target = Target::on_node(stream, place.clone(), false)?;
            let mut present = target.list_for_comparison(&wanted, &tops, false)?;
            selection
                .spare_lookalikes(&mut wanted, &mut present, &mut tops, |pair| target.may_be_sqlite(pair))?;

            let remove_extra = selection.remove_extra;
            let mut plan = Comparison {
                wanted: &wanted,
                present: &present,
                tops: &tops,
                remove_extra,
                keeps_root: false,
            }
            .plan_keeping(remove_extra)?;
            plan.keeping.as_mut().unwrap().staying.take_if(|_| is_huge);

            target.apply(
                &plan,
                &wanted,
                &mut Repository { tree: Tree::open(&backup)?, listing: &wanted, waiting: vec![], limit },
            )?;
            target.commit()
        })?;
        self.ask(|stream| client::finish_keeping(stream, place.clone()))
    }

    fn bring_back(&self, place: &DataLocation, name: &str) -> Vec<Replaced> {
        self.ask(|stream| client::bring_back(stream, &request(place, name))).unwrap()
    }
}

fn request(place: &DataLocation, name: &str) -> BringBack {
    BringBack {
        name: name.into(),
        place: place.clone(),
        keeps_source: false,
        refuses_mix: true,
        held: vec![],
    }
}

#[derive(Clone)]
struct Backup {
    name: String,
    generation: usize,
    identity: Option<String>,
}

struct World {
    node: TestNode,
    random: u64,
    is_volume: bool,
    /// Counts how often the claim or directory was made anew.
    generation: usize,
    /// The generations whose files the place may stand for.
    ancestors: BTreeSet<usize>,
    backups: Vec<Backup>,
    /// What the user has written, and not deleted or overwritten.
    precious: BTreeSet<String>,
    /// By name, what can be brought back whole.
    promised: BTreeMap<String, (Files, BTreeSet<usize>)>,
}

impl World {
    fn below(&mut self, limit: usize) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % limit
    }

    fn directory(&self) -> String {
        if self.is_volume { format!("pvc-{}_shop_data", self.generation) } else { "project/data".into() }
    }

    fn path(&self) -> PathBuf {
        self.node.root().join(self.directory())
    }

    fn place(&self) -> DataLocation {
        if self.is_volume { DataLocation::Volume(self.path()) } else { DataLocation::Host(self.path()) }
    }

    fn state(&self) -> (Files, BTreeSet<usize>) {
        (files_in(&self.path()), self.ancestors.clone())
    }

    fn edit(&mut self, writes: bool) {
        let before = files_in(&self.path());
        let file = self.path().join(["a", "b", "c", "d", "d/a", "d/b", "d/e", "d/e/a"][self.below(8)]);
        let _ = fs::remove_dir_all(&file);
        file.ancestors().take(3).for_each(|path| drop(fs::remove_file(path)));

        if writes {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, self.random.to_string()).unwrap();
        }
        self.precious.retain(|content| !before.values().any(|old| old == content));
        self.precious.extend(files_in(&self.path()).into_values());
    }

    fn back_up(&mut self) {
        let name = format!("backup{}", self.backups.len());
        let copy = self.node.root().join(&name);
        fs::create_dir(&copy).unwrap();
        crate::copy_directory(&self.path(), &copy, &[]).unwrap();

        let identity = crate::host_paths::examine(&self.path()).unwrap().identity;
        self.backups.push(Backup { name, generation: self.generation, identity });
    }

    /// The claim is deleted and created again, or the project is installed anew.
    fn recreate(&mut self) {
        if self.is_volume {
            self.promised.insert(self.directory(), self.state());
        } else {
            fs::rename(self.path(), self.node.root().join(format!("pvc-old-disk-{}", self.generation)))
                .unwrap();
        }

        self.generation += 1;
        self.ancestors = [self.generation].into();
        fs::create_dir(self.path()).unwrap();
        self.edit(true);
    }

    fn judge(&self, backup: &Backup) -> Verdict {
        let found = &self.node.ask(|stream| client::find_host_path(stream, &self.path())).unwrap();
        let directory = &self.directory();
        let receipt = Records::of(&self.node).receipt(Path::new(directory)).unwrap();
        let wanted = &format!("pvc-{}", backup.generation);

        occupant::judge(match self.is_volume {
            true => Occupant::Volume {
                wanted,
                backup: Some(&backup.name),
                directory,
                receipt: receipt.as_deref(),
            },
            false => Occupant::HostPath {
                wanted: SavedPath {
                    identity: backup.identity.as_deref(),
                    has_files: true,
                    is_single_file: false,
                },
                found,
                receipt: found.receipt.as_deref(),
                is_in_service: false,
                has_saved_content: false,
            },
        })
    }

    fn restore(&mut self, backup: &Backup) {
        let identity = |world: &World| crate::host_paths::examine(&world.path()).unwrap().identity.unwrap();
        match self.judge(backup) {
            Verdict::Same => return assert!(self.ancestors.contains(&backup.generation), "other files stay"),
            Verdict::Foreign if !self.is_volume => {
                let before = self.state();
                let moved =
                    self.node.ask(|stream| client::move_aside(stream, &self.path(), &identity(self), 0));
                self.promised.insert(aside::name_at(&moved.unwrap().path).unwrap().into(), before);
            }
            _ => {}
        }

        self.roll_back(backup, &[], false);
        let receipt = match self.is_volume {
            true => occupant::volume_receipt(&backup.name, &format!("pvc-{}", backup.generation)),
            false => occupant::path_receipt(backup.identity.as_deref(), &identity(self)),
        };
        self.node.ask(|stream| client::set_receipt(stream, self.place(), &receipt)).unwrap();
        self.ancestors.insert(backup.generation);
        assert_ne!(self.judge(backup), Verdict::Foreign, "a repeated restore would displace its own files");
    }

    fn roll_back(&mut self, backup: &Backup, paths: &[&str], regrets: bool) {
        let before = self.state();
        let mut expected = files_in(&self.node.root().join(&backup.name));
        if let [path] = paths {
            let Some(file) = expected.remove_entry(*path) else { return };
            expected = before.0.clone().into_iter().chain([file]).collect();
        }

        let is_huge = self.below(2) == 0;
        let limit = self.below(4);
        let attempt = |limit| self.node.roll_back(&self.place(), &backup.name, paths, is_huge, limit);
        let kept = attempt(limit).or_else(|_| attempt(usize::MAX)).unwrap();
        assert_eq!(files_in(&self.path()), expected);

        let Some(kept) = kept.first() else { return };
        assert_eq!(kept.is_exact, !is_huge);
        if regrets {
            let displaced = self.bring_back(&kept.name, &before.0);
            self.bring_back(&displaced, &expected);
        } else if kept.is_exact && kept.is_whole {
            self.promised.insert(kept.name.clone(), before);
        }
    }

    /// Returns the name of what has made way.
    fn bring_back(&mut self, name: &str, expected: &Files) -> String {
        let before = files_in(&self.path());
        let limit = self.below(20);
        let steps = AtomicUsize::new(0);
        let proceed = || match steps.fetch_add(1, Ordering::Relaxed) < limit {
            true => Ok(()),
            false => Err(io::Error::other("interrupted")),
        };

        let attempt =
            aside::bring_back::run(&self.node, &request(&self.place(), name), self.path(), &proceed);
        self.check_reach();

        let records = Records::of(&self.node).list().unwrap();
        let made_way = records.iter().find(|replaced| replaced.stage == aside::Stage::Filling);
        if let Some(made_way) = made_way.filter(|_| limit.is_multiple_of(2)) {
            assert_eq!(self.node.bring_back(&self.place(), &made_way.name)[0].name, name);
            assert_eq!(files_in(&self.path()), before, "a return that is given up leaves traces");
        }

        let mut displaced = attempt.unwrap_or_else(|_| self.node.bring_back(&self.place(), name));
        assert_eq!(&files_in(&self.path()), expected);
        displaced.remove(0).name
    }

    /// Undoes the deletion of a claim, or takes back an earlier restore or undo.
    fn undo(&mut self) {
        let position = self.below(self.promised.len().max(1));
        let Some(name) = self.promised.keys().nth(position).cloned() else { return };
        let (files, ancestors) = self.promised.remove(&name).unwrap();

        let before = self.state();
        let displaced = self.bring_back(&name, &files);
        self.promised.insert(displaced, before);
        self.ancestors = ancestors;
        self.ancestors.insert(self.generation);
    }

    /// Backups do not count, because they expire.
    fn check_reach(&self) {
        let mut files = files_in(self.node.root());
        files.retain(|path, _| !path.starts_with("backup"));
        let replaced = Records::of(&self.node).list().unwrap();
        let replaced = replaced.iter().flat_map(|replaced| files_in(&replaced.directory()).into_values());

        let reachable: BTreeSet<String> = files.into_values().chain(replaced).collect();
        assert!(self.precious.is_subset(&reachable), "content is out of reach");
    }
}

#[test]
fn replaced_files_stay_in_a_mounted_volume_and_return_through_another_pods_mount() {
    let node = TestNode::for_restores("mkdir one backup; ln -s one pv; echo new >one/a; echo old >backup/a");
    let place = DataLocation::Mounted("pv".into());
    let replaced = node.roll_back(&place, "backup", &[], false, usize::MAX).unwrap();
    assert_eq!(node.shell("mv one two; ln -sfn two pv; cat pv/a"), "old");

    node.bring_back(&place, &replaced[0].name);
    assert_eq!(node.shell("cat pv/a"), "new");
}

#[test]
fn the_requested_files_return_and_no_content_gets_out_of_reach() {
    for seed in 0..12 {
        let mut world = World {
            node: TestNode::for_restores("mkdir -p pvc-0_shop_data project/data"),
            random: seed,
            is_volume: seed % 2 == 0,
            generation: 0,
            ancestors: [0].into(),
            backups: Vec::new(),
            precious: BTreeSet::new(),
            promised: BTreeMap::new(),
        };
        (0..4).for_each(|_| world.edit(true));
        world.back_up();

        for step in 0..40 {
            let chosen = world.below(world.backups.len());
            let backup = &world.backups[chosen].clone();
            let action = world.below(12);
            println!("seed {seed}, step {step}: action {action}");

            match action {
                0..=3 => world.edit(action > 0),
                4 => world.back_up(),
                5 => world.recreate(),
                6 => world.restore(backup),
                7 | 8 => world.roll_back(backup, &[], action == 8),
                9 => world.roll_back(backup, &["a"], true),
                _ => world.undo(),
            }
            world.check_reach();
        }
    }
}

#[test]
fn a_rollback_without_room_for_both_changes_nothing_and_names_the_way_on() {
    let mut node = TestNode::for_restores("mkdir v saved; echo new >v/a; echo old >saved/a");
    node.reserve.bytes = u64::MAX;

    let error = node.roll_back(&DataLocation::Volume("v".into()), "saved", &[], false, 9).unwrap_err();
    assert!(error.to_string().ends_with("--overwrite"), "{error}");
    assert_eq!(node.shell("cat v/a"), "new");
}

#[test]
fn a_file_that_is_edited_between_two_attempts_is_kept_too() {
    let node = TestNode::for_restores("mkdir v saved; echo first >v/a; echo old | tee saved/a saved/b");
    let place = DataLocation::Volume("v".into());
    node.roll_back(&place, "saved", &[], false, 1).unwrap_err();
    node.shell("echo second >v/a");

    let kept = node.roll_back(&place, "saved", &[], false, 9).unwrap();
    let contents: Vec<String> =
        kept.iter().flat_map(|kept| files_in(&kept.directory()).into_values()).collect();
    assert_eq!(contents, ["first\n", "second\n"]);
}

#[test]
fn only_a_real_log_makes_way_for_a_database() {
    for (log, left) in [("dear diary", "work\nwork-journal"), (r"\xd9\xd5\x05\xf9", "work")] {
        let node = TestNode::for_restores(&format!(
            "mkdir v saved; printf %512s a >saved/work; echo b >v/work; printf '{log}' >v/work-journal"
        ));
        node.roll_back(&DataLocation::Volume("v".into()), "saved", &["work"], false, 9).unwrap();
        assert_eq!(node.shell("ls v"), left);
    }
}

#[test]
fn only_the_agreed_file_is_moved_aside_and_no_backup_sees_it_there() {
    let node = TestNode::for_restores("mkdir project; echo first >project/.env; touch project/other");
    let file = node.root().join("project/.env");
    let move_aside = |identity: &str| node.ask(|stream| client::move_aside(stream, &file, identity, 0));
    assert!(move_aside("another").is_err());

    let moved = move_aside(&crate::host_paths::examine(&file).unwrap().identity.unwrap()).unwrap();
    assert!(files_in(&node.root().join("project")).keys().eq(["other"]));

    node.shell("echo second >project/.env");
    let displaced = node.bring_back(&DataLocation::Host(file.clone()), aside::name_at(&moved.path).unwrap());
    assert_eq!(node.shell("cat project/.env project/.isopod-replaced/*/files/.env"), "first\nsecond");

    node.ask(|stream| client::erase_replaced(stream, &displaced[0].name)).unwrap();
    assert_eq!(node.shell("LC_ALL=C ls -A project"), ".env\nother");
}

#[test]
fn a_retained_volume_is_copied_with_its_links_and_stays() {
    let node = TestNode::for_restores("mkdir -p v old/d; echo a >old/d/a; ln old/d/a old/b; ln -s b old/c");
    let request = BringBack { keeps_source: true, ..request(&DataLocation::Volume("v".into()), "old") };

    node.ask(|stream| client::bring_back(stream, &request)).unwrap();
    assert_eq!(node.shell("diff -r old v; stat -c %h v/b"), "2");
}

#[test]
fn erasing_an_abandoned_copy_spares_the_retained_volume() {
    let node = TestNode::for_restores("mkdir v old; echo a >old/a; echo b >v/b");
    let request = BringBack { keeps_source: true, ..request(&DataLocation::Volume("v".into()), "old") };
    let records = Records::of(&node);
    let proceed = || match records.list().unwrap().is_empty() {
        true => Ok(()),
        false => Err(io::Error::other("interrupted")),
    };
    aside::bring_back::run(&node, &request, node.root().join("v"), &proceed).unwrap_err();
    node.shell("rm -r v");

    aside::erase(&node, "old").unwrap();
    assert_eq!(node.shell("cat old/a"), "a");
}

#[test]
fn the_directories_above_a_restored_path_belong_to_the_owner_of_the_home() {
    let node = TestNode::for_restores("mkdir home saved; chown 1234 home || true");

    node.roll_back(&DataLocation::Host(node.root().join("home/apps/shop/data")), "saved", &[], false, 9)
        .unwrap();
    assert_eq!(node.shell("stat -c %u home/apps/shop"), node.shell("stat -c %u home"));
}

#[test]
fn an_interrupted_rollback_that_only_adds_files_can_be_taken_back() {
    let node = TestNode::for_restores("mkdir v saved; echo old | tee saved/a saved/b");
    let place = DataLocation::Volume("v".into());
    node.roll_back(&place, "saved", &[], false, 1).unwrap_err();
    assert_eq!(node.shell("ls v"), "a");

    node.bring_back(&place, &Records::of(&node).list().unwrap()[0].name);
    assert_eq!(node.shell("ls v"), "");
    assert!(node.roll_back(&place, "saved", &[], false, 9).unwrap().is_empty());
}

#[test]
fn a_part_of_a_database_returns_only_while_the_rest_is_as_the_restore_left_it() {
    let node =
        TestNode::for_restores("mkdir v; echo old | tee v/index v/table; cp -a v saved; echo newer >v/index");
    let place = DataLocation::Volume("v".into());
    let kept = node.roll_back(&place, "saved", &[], true, 9).unwrap().remove(0);
    node.shell("echo later >v/table; touch -d '1 minute' v/table");

    let error = node.ask(|stream| client::bring_back(stream, &request(&place, &kept.name))).unwrap_err();
    assert!(error.to_string().contains("table has been written since"), "{error}");

    node.roll_back(&place, "saved", &[], true, 9).unwrap();
    node.bring_back(&place, &kept.name);
    assert_eq!(node.shell("cat v/index v/table"), "newer\nold");
}

#[test]
fn a_return_can_be_given_up_after_any_step() {
    for limit in 0..10 {
        let node =
            TestNode::for_restores("mkdir -p v old/d; echo new | tee v/a v/b; echo old | tee old/a old/d/c");
        let state = || ["v", "old"].map(|name| files_in(&node.root().join(name)));
        let before = state();
        let place = DataLocation::Volume("v".into());
        let steps = AtomicUsize::new(0);
        let proceed = || match steps.fetch_add(1, Ordering::Relaxed) < limit {
            true => Ok(()),
            false => Err(io::Error::other("interrupted")),
        };

        aside::bring_back::run(&node, &request(&place, "old"), node.root().join("v"), &proceed).unwrap_err();
        let records = Records::of(&node).list().unwrap();
        node.bring_back(&place, &records.iter().find(|replaced| replaced.name != "old").unwrap().name);
        assert_eq!(state(), before, "after {limit} steps");
    }
}
