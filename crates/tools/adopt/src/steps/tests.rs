//! Runs a journal of format 1, which every later release must read. The steps on files are the real ones.

use std::cell::Cell;
use std::time::Duration;

use anyhow::ensure;

use super::*;
use crate::config::Config;
use crate::testing::{TestHost, machine};

type Checklist = crate::journal::Checklist<context::Facts, Step>;

const OLD_FILES: [(&str, &str); 5] = [
    ("k3s/registries.yaml", "mirrors"),
    ("k3s/storage/pvc-1/rows", "first"),
    ("k3s/storage/pvc-2/rows", "second"),
    ("kubelet/pods/u/volumes/kubernetes.io~empty-dir/cache/file", "cached"),
    ("k3s-killall.sh", "original"),
];
const NEW_FILES: [(&str, &str); 6] = [
    ("etc/registries.yaml", "mirrors"),
    ("data/volumes/pvc-1/rows", "first"),
    ("data/volumes/pvc-2/rows", "second"),
    ("data/kubelet/pods/u/volumes/kubernetes.io~empty-dir/cache/file", "cached"),
    ("data/etcd/log", "objects"),
    ("k3s-killall.sh", "replaced"),
];

struct Trial {
    root: tempfile::TempDir,
    config: Config,
    old_runs: Cell<bool>,
    isopod_runs: Cell<bool>,
    /// How many more beginnings and ends of steps the command lives to see.
    lifetime: Cell<usize>,
}

impl Trial {
    fn new() -> Trial {
        let root = machine(
            &[&OLD_FILES[..], &[("data/adoption/journal.json", include_str!("journal-1.json"))]].concat(),
        );
        let config = Config {
            data_dir: root.path().join("data"),
            run_dir: root.path().join("run"),
            kubeconfig: root.path().join("kubeconfig"),
            consent: terminal::Consent::YES,
            join: None,
            overrides: Default::default(),
            ignored: Vec::new(),
            timeout: Duration::ZERO,
        };
        Trial { root, config, old_runs: true.into(), isopod_runs: false.into(), lifetime: 0.into() }
    }

    fn journal(&self) -> Checklist {
        Checklist::open(&self.config.work_dir()).unwrap().unwrap()
    }

    fn context(&self) -> Context<'_> {
        Context { config: &self.config, host: &TestHost, facts: self.journal().facts }
    }

    /// Returns whether the command has finished.
    async fn command(&self, reverts: bool, lifetime: usize) -> bool {
        self.lifetime.set(lifetime);
        let outcome =
            if reverts { self.journal().revert(self).await } else { self.journal().advance(self).await };
        outcome.inspect_err(|error| assert_eq!(format!("{error:#}"), "killed")).is_ok()
    }

    fn has(&self, (name, text): &(&str, &str)) -> bool {
        files::read_text(&self.root.path().join(name)).unwrap() == *text
    }

    /// Whichever cluster runs, or could be started, has all its files.
    fn check_and_age(&self) -> Result<()> {
        assert!(!self.old_runs.get() || OLD_FILES.iter().all(|file| self.has(file)));
        if self.isopod_runs.get() || crate::check_may_start(&self.config.data_dir).is_ok() {
            assert!(NEW_FILES.iter().all(|file| self.has(file)));
        }

        ensure!(self.lifetime.get() > 0, "killed");
        self.lifetime.set(self.lifetime.get() - 1);
        Ok(())
    }

    async fn assert_reverts(&self) {
        assert!(self.command(true, usize::MAX).await);
        assert!(self.old_runs.get() && !self.isopod_runs.get());
        assert!(OLD_FILES.iter().all(|file| self.has(file)) && !NEW_FILES.iter().any(|file| self.has(file)));
    }
}

impl Executor<Step> for Trial {
    async fn run(&self, step: &Step) -> Result<Vec<Step>> {
        self.check_and_age()?;
        let mut further = Vec::new();
        match step {
            Step::StopUnit { .. } => self.old_runs.set(false),
            Step::Start => self.isopod_runs.set(true),
            Step::ImportStore => files::write(&self.config.data_dir.join("etcd/log"), "objects", 0o600)?,
            Step::Write { .. }
            | Step::Copy { .. }
            | Step::ClaimDataDir
            | Step::MoveVolumes
            | Step::Move { .. }
            | Step::HandOver => further = self.context().run(step).await?,
            _ => {}
        }
        self.check_and_age().map(|()| further)
    }

    async fn undo(&self, step: &Step) -> Result<()> {
        self.check_and_age()?;
        match step {
            Step::StopUnit { .. } => self.old_runs.set(true),
            Step::Start => self.isopod_runs.set(false),
            _ => self.context().undo(step).await?,
        }
        self.check_and_age()
    }
}

#[tokio::test]
async fn an_adoption_that_is_killed_at_any_step_resumes() {
    for lifetime in 0.. {
        let trial = Trial::new();
        let has_finished = trial.command(false, lifetime).await;
        assert!(trial.command(false, usize::MAX).await && trial.isopod_runs.get() && !trial.old_runs.get());
        crate::check_may_start(&trial.config.data_dir).unwrap();
        if has_finished {
            break;
        }
    }
}

#[tokio::test]
async fn an_adoption_that_is_killed_at_any_step_reverts() {
    for lifetime in 0.. {
        let trial = Trial::new();
        let has_finished = trial.command(false, lifetime).await;
        trial.assert_reverts().await;
        if has_finished {
            break;
        }
    }
}

#[tokio::test]
async fn a_revert_that_is_killed_at_any_step_resumes_and_cannot_turn_around() {
    for lifetime in 0.. {
        let trial = Trial::new();
        trial.command(false, usize::MAX).await;
        let has_finished = trial.command(true, lifetime).await;
        assert!(trial.journal().advance(&trial).await.unwrap_err().to_string().contains("--revert"));
        trial.assert_reverts().await;
        if has_finished {
            break;
        }
    }
}

#[test]
fn the_released_record_of_a_replaced_encryption_is_read() {
    let stored = include_str!("journal-1.json").replace(
        r#""proxies""#,
        r#""replacedEncryption": "/k3s/server/cred/encryption-config.json", "proxies""#,
    );
    let journal: Checklist = serde_json::from_str(&stored).unwrap();
    assert_eq!(journal.facts.replaced_encryption, Some("/k3s/server/cred/encryption-config.json".into()));
}

#[test]
fn the_released_list_of_pulled_images_is_read() {
    let trial = Trial::new();
    let stored = "sha256:01 hub.test/web:1\nsha256:01 hub.test/web@sha256:02";
    std::fs::write(trial.config.work_dir().join("pulled-images.txt"), stored).unwrap();
    images::record_pulls(&trial.context()).unwrap();

    let records =
        image_sources::access::ImageAccess::open(&trial.config.data_dir.join("kubelet"), Default::default())
            .unwrap();
    for (id, name, is_imported) in
        [("sha256:01", "hub.test/web:1", false), ("sha256:03", "hub.test/own:1", true)]
    {
        let image = cri::api::Image { id: id.into(), repo_tags: vec![name.into()], ..Default::default() };
        assert_eq!(records.is_imported_as(name, &image), is_imported, "{name}");
    }
}
