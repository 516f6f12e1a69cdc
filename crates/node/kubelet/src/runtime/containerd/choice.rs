//! Chooses the shim and the OCI runtime of ordinary pods: the wanted pair if a trial pod runs on it, and otherwise
//! containerd's shim or runc.
//!
//! containerd starts with the best candidate, so it restarts only after a trial has failed. The outcome is recorded in the
//! run directory, and holds until the machine boots or a program or setting changes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cri::Cri;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{Containerd, crun, find_program};
use crate::runtime::snapshotter::OVERLAYFS;
use crate::runtime::trial;

/// The shim that the node should use.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Shim {
    #[default]
    Containerd,
    /// Isopod's, at this absolute path. A restarting containerd drops the containers whose shim's file is missing.
    Isopod(PathBuf),
    /// Isopod's could not be installed, for this reason.
    Unavailable(String),
}

/// What replaces containerd's shim and runc. The default replaces neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Choice {
    pub own_shim: bool,
    pub crun: bool,
}

/// What a node's pods run on, and why.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The default runtime and its shim, as a sentence.
    pub summary: String,
    /// Why Isopod's shim or crun is not used, and what fails on crun.
    pub warnings: Vec<String>,
    choice: Choice,
    /// Of the programs and settings that were tried. `None` if the next start should try again.
    fingerprint: Option<String>,
}

struct Outcome {
    choice: Choice,
    warnings: Vec<String>,
    /// Whether another trial would end the same way.
    is_conclusive: bool,
}

impl Containerd {
    pub(super) fn report_file(&self) -> PathBuf {
        self.state.join("choice.json")
    }

    /// What the node's last start chose. `None` if there is no readable record, which only costs another trial.
    pub fn report(&self) -> Option<Report> {
        serde_json::from_slice(&fs::read(self.report_file()).ok()?).ok()
    }

    fn valid_report(&self) -> Option<Report> {
        self.report().filter(|report| report.fingerprint == Some(self.fingerprint()))
    }

    /// Takes the choice that [`Self::choose`] will most likely make. Call it before containerd starts.
    pub(crate) fn presume_choice(&mut self) {
        self.detect_shim_setting(find_program);
        self.additions.crun_fault = self.additions.crun().and_then(crun::version_fault);

        let recorded = self.valid_report().map(|report| report.choice);
        self.additions.choice = recorded.or(self.candidates().first().copied()).unwrap_or_default();
    }

    /// Runs trial pods below `cgroup_parent` unless their outcome is known, and leaves containerd running with the choice.
    pub(crate) async fn choose(&mut self, cri: &Cri, cgroup_parent: &str) -> Result<()> {
        let report = match self.valid_report() {
            Some(report) => report,
            None => self.choose_by_trial(cri, cgroup_parent).await?,
        };

        for warning in &report.warnings {
            tracing::warn!("while selecting the containerd shim and OCI runtime: {warning}");
        }
        tracing::info!("{}", report.summary);
        Ok(())
    }

    async fn choose_by_trial(&mut self, cri: &Cri, cgroup_parent: &str) -> Result<Report> {
        let Outcome { choice, mut warnings, is_conclusive } = self.run_trials(cri, cgroup_parent).await?;
        self.switch_to(choice).await?;
        if let Shim::Unavailable(cause) = &self.shim {
            warnings.push(format!("containerd's shim is used, as Isopod's cannot be installed: {cause}"));
        }
        if let Some(fault) = &self.additions.crun_fault {
            if self.additions.prefers_crun() {
                warnings.push(format!("runc is used, as {fault}"));
            } else if self.started_program("").is_some_and(|program| crun::is_crun(&program)) {
                warnings.push(fault.clone());
            }
        }

        let fingerprint = is_conclusive.then(|| self.fingerprint());
        let report = Report { summary: self.describe_default(), warnings, choice, fingerprint };
        if let Err(error) = atomic_file::write(&self.report_file(), serde_json::to_vec(&report)?, 0o644) {
            tracing::warn!(%error, file = %self.report_file().display(), "failed to save which containerd shim and OCI runtime were selected; they will be tested again at the next start");
        }
        Ok(report)
    }

    async fn run_trials(&mut self, cri: &Cri, cgroup_parent: &str) -> Result<Outcome> {
        let candidates = self.candidates();
        if let [only] = candidates[..] {
            return Ok(conclude(Some(only), &[]));
        }
        let image = self.configured_sandbox_image();
        if let Err(error) = trial::ensure_image(cri, &image).await {
            return Ok(conclude(None, &[(Choice::default(), error)]));
        }

        let mut failures = Vec::new();
        for choice in candidates {
            self.switch_to(choice).await?;
            let pod = trial::Pod {
                handler: self.trial_handler(),
                shim: self.chosen_shim(),
                image: &image,
                cgroup_parent,
            };
            let tried = trial::run(cri, pod).await;
            tracing::debug!(?choice, ?tried, "ran a trial pod");
            match tried {
                Ok(()) => return Ok(conclude(Some(choice), &failures)),
                Err(error) => failures.push((choice, error)),
            }
        }
        Ok(conclude(None, &failures))
    }

    async fn switch_to(&mut self, choice: Choice) -> Result<()> {
        if std::mem::replace(&mut self.additions.choice, choice) == choice {
            return Ok(());
        }
        self.ensure().await.context("restarting containerd with another shim or runtime")
    }

    /// The best comes first, and the default last.
    pub(super) fn candidates(&self) -> Vec<Choice> {
        let all = [(true, true), (false, true), (true, false), (false, false)];
        let is_possible = |choice: &Choice| {
            (!choice.own_shim || self.may_use_own_shim())
                && (!choice.crun || self.additions.prefers_crun() && self.additions.crun_fault.is_none())
        };
        all.into_iter().map(|(own_shim, crun)| Choice { own_shim, crun }).filter(is_possible).collect()
    }

    fn fingerprint(&self) -> String {
        let mut plain = self.clone();
        plain.additions.choice = Choice::default();
        let config = plain.config(OVERLAYFS).ok();

        let mut programs =
            Vec::from_iter(["containerd", "runc", "crun"].into_iter().filter_map(find_program));
        if let Shim::Isopod(path) = &self.shim {
            programs.push(path.clone());
        }
        let versions = Vec::from_iter(programs.iter().map(|path| file_version(path)));
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();

        let facts = format!(
            "{:?}",
            (config, self.additions.prefers_crun(), &self.shim, self.candidates(), versions, boot)
        );
        hex::encode(Sha256::digest(facts))
    }
}

/// Changes when the file is replaced or written, or gets another mode or label.
fn file_version(path: &Path) -> Option<(u64, i64, i64)> {
    path.metadata().ok().map(|metadata| (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
}

/// A part is blamed only if the same pod ran without it.
fn conclude(passed: Option<Choice>, failures: &[(Choice, trial::Error)]) -> Outcome {
    let Some(choice) = passed else {
        let warning = failures.last().map(|(_, error)| {
            format!("containerd's defaults are used until the next start, as no trial pod ran: {error}")
        });
        return Outcome {
            choice: Choice::default(),
            warnings: Vec::from_iter(warning),
            is_conclusive: false,
        };
    };

    let explain = |(failed, error): &(Choice, trial::Error)| {
        if *failed == (Choice { own_shim: true, ..choice }) {
            Some(format!("containerd's shim is used, as a trial pod failed on Isopod's: {error}"))
        } else if *failed == (Choice { crun: true, ..choice }) {
            Some(format!("runc is used, as a trial pod failed on crun: {error}"))
        } else {
            None
        }
    };
    Outcome {
        choice,
        warnings: failures.iter().filter_map(explain).collect(),
        is_conclusive: !failures.iter().any(|(_, error)| error.is_transient()),
    }
}

#[cfg(test)]
mod tests {
    use cri::CriError;

    use super::*;

    const BOTH: Choice = Choice { own_shim: true, crun: true };
    const SHIM: Choice = Choice { own_shim: true, crun: false };
    const CRUN: Choice = Choice { own_shim: false, crun: true };
    const NEITHER: Choice = Choice { own_shim: false, crun: false };

    #[test]
    fn only_the_part_that_made_a_trial_fail_is_blamed() {
        let cases: [(&[Choice], Option<Choice>, &[&str]); 5] = [
            (&[], Some(BOTH), &[]),
            (&[BOTH, CRUN], Some(SHIM), &["on crun: 0"]),
            (&[BOTH], Some(CRUN), &["on Isopod's: 0"]),
            (&[BOTH, SHIM, CRUN], Some(NEITHER), &["on Isopod's: 1", "on crun: 2"]),
            (&[BOTH, SHIM, CRUN, NEITHER], None, &["no trial pod ran: 3"]),
        ];
        for (failed, passed, endings) in cases {
            let errors = (0..).map(|n| trial::Error::from(CriError::Failed(n.to_string())));
            let outcome = conclude(passed, &Vec::from_iter(failed.iter().copied().zip(errors)));

            assert_eq!(outcome.choice, passed.unwrap_or(NEITHER));
            assert_eq!(outcome.is_conclusive, passed.is_some());
            assert_eq!(outcome.warnings.len(), endings.len(), "{:?}", outcome.warnings);
            for (warning, ending) in outcome.warnings.iter().zip(endings) {
                assert!(warning.ends_with(ending), "{warning}");
            }
        }
    }

    #[test]
    fn a_trial_that_timed_out_is_repeated_at_the_next_start() {
        assert!(!conclude(Some(NEITHER), &[(SHIM, CriError::Timeout(String::new()).into())]).is_conclusive);
    }

    #[test]
    fn a_recorded_choice_holds_until_the_shim_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let shim = directory.path().join(super::super::OWN_SHIM);
        fs::write(&shim, "old").unwrap();
        let mut containerd = crate::Config::new("n", "/d", directory.path()).containerd;
        containerd.shim = Shim::Isopod(shim.clone());
        let record = serde_json::json!({
            "summary": "", "warnings": [], "choice": {"own_shim": false, "crun": false},
            "fingerprint": containerd.fingerprint(),
        });
        atomic_file::replace(&containerd.report_file(), record.to_string().as_bytes()).unwrap();

        containerd.presume_choice();
        assert_eq!(containerd.additions.choice, NEITHER);

        atomic_file::replace(&shim, b"new").unwrap();
        containerd.presume_choice();
        assert_eq!(containerd.additions.choice, SHIM);
    }
}
