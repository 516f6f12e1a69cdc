//! Runs a list of steps, and records how far they have come.

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

/// One conversion of stored `Data`.
pub struct Step<Data> {
    /// What the step does, as an imperative, for its errors.
    pub purpose: &'static str,
    pub readers: Readers,
    pub convert: fn(&mut Data) -> Result<Outcome>,
}

/// The releases that can read a step's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// Also the release before the one that added the step. The step runs even during an upgrade's trial, so other code
    /// never meets the old form.
    AlsoEarlier,
    /// Only releases that know the step. It waits for the end of an upgrade's trial, and so do the steps after it.
    OnlyLater,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// Some of the data cannot be converted yet, and does no harm meanwhile. The following steps run, and the next run
    /// begins with this one again.
    Unfinished,
}

/// How far the steps have come, as it is stored with the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// The steps up to this number are done.
    pub done: usize,
    /// A release must know the steps up to this number to use the data.
    pub required: usize,
}

impl Progress {
    /// The progress of data that this release has just created.
    pub fn after<Data>(steps: &[Step<Data>]) -> Progress {
        let last_required = steps.iter().rposition(|step| step.readers == Readers::OnlyLater);
        Progress { done: steps.len(), required: last_required.map_or(0, |index| index + 1) }
    }
}

/// Runs the `steps` that follow the `stored` progress, and calls `record` to store each change of it. Fails without a
/// change if the data requires a step that is not among them.
pub fn run<Data>(
    steps: &[Step<Data>],
    data: &mut Data,
    stored: Progress,
    is_on_trial: bool,
    mut record: impl FnMut(&mut Data, Progress) -> Result<()>,
) -> Result<()> {
    ensure!(
        stored.required <= steps.len(),
        "a later release of Isopod has converted it to a form that this release cannot read (migration {}, and this \
         release knows {}). Use that release",
        stored.required,
        steps.len()
    );

    let mut progress = stored;
    if progress.done > steps.len() {
        // This release writes the forms that the unknown steps convert, so a later release must repeat them.
        progress.done = steps.len();
        record(data, progress)?;
    }

    for (number, step) in (1..).zip(steps).skip(progress.done) {
        if step.readers == Readers::OnlyLater && progress.required < number {
            if is_on_trial {
                break;
            }
            // Recorded first, because an earlier release cannot read half of the result either.
            progress.required = number;
            record(data, progress)?;
        }

        let outcome =
            (step.convert)(data).with_context(|| format!("{} (migration {number})", step.purpose))?;
        if outcome == Outcome::Done && progress.done + 1 == number {
            progress.done = number;
            record(data, progress)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    /// Data that notes the steps which have run on it.
    #[derive(Default)]
    struct Notes {
        steps: String,
        progress: Progress,
        is_in_use: bool,
        is_disk_full: bool,
    }

    const STEPS: &[Step<Notes>] = &[
        Step {
            purpose: "do a",
            readers: Readers::AlsoEarlier,
            convert: |notes| {
                notes.steps.push('a');
                Ok(if notes.is_in_use { Outcome::Unfinished } else { Outcome::Done })
            },
        },
        Step {
            purpose: "do b",
            readers: Readers::OnlyLater,
            convert: |notes| {
                notes.steps.push('b');
                if notes.is_disk_full {
                    bail!("the disk is full");
                }
                Ok(Outcome::Done)
            },
        },
        Step {
            purpose: "do c",
            readers: Readers::AlsoEarlier,
            convert: |notes| {
                notes.steps.push('c');
                Ok(Outcome::Done)
            },
        },
    ];

    impl Notes {
        /// Starts a release that knows the first `known` steps, and returns the steps that it has run.
        fn start(&mut self, known: usize, is_on_trial: bool) -> Result<String> {
            self.steps.clear();
            let stored = self.progress;
            run(&STEPS[..known], self, stored, is_on_trial, |notes, progress| {
                notes.progress = progress;
                Ok(())
            })?;
            Ok(self.steps.clone())
        }
    }

    #[test]
    fn each_step_runs_once_and_in_order() {
        let mut notes = Notes::default();

        assert_eq!(notes.start(3, false).unwrap(), "abc");
        assert_eq!(notes.start(3, false).unwrap(), "");
        assert_eq!(notes.progress, Progress::after(STEPS));
    }

    #[test]
    fn a_trial_stops_before_the_step_that_the_installed_release_cannot_read() {
        let mut notes = Notes::default();

        assert_eq!(notes.start(3, true).unwrap(), "a");
        assert_eq!(notes.start(1, false).unwrap(), "");
        assert_eq!(notes.start(3, false).unwrap(), "bc");
    }

    #[test]
    fn an_interrupted_step_is_repeated_and_already_keeps_earlier_releases_out() {
        let mut notes = Notes { is_disk_full: true, ..Notes::default() };
        assert!(notes.start(3, false).is_err());
        notes.is_disk_full = false;

        assert!(notes.start(1, false).unwrap_err().to_string().contains("a later release"));
        assert_eq!(notes.start(3, false).unwrap(), "bc");
    }

    #[test]
    fn a_step_is_repeated_after_a_release_that_does_not_know_it_has_run() {
        let mut notes = Notes::default();
        notes.start(3, false).unwrap();

        assert_eq!(notes.start(2, false).unwrap(), "");
        assert_eq!(notes.start(3, false).unwrap(), "c");
    }

    #[test]
    fn an_unfinished_step_lets_the_others_run_and_is_tried_again() {
        let mut notes = Notes { is_in_use: true, ..Notes::default() };
        assert_eq!(notes.start(3, false).unwrap(), "abc");
        notes.is_in_use = false;

        assert_eq!(notes.start(3, true).unwrap(), "abc");
        assert_eq!(notes.start(3, false).unwrap(), "");
    }
}
