//! Records how far a list of steps has got, in either direction.
//!
//! A step is recorded after it has run. So it may run again, and may be undone although it ran only in part or not at all.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::files;

const FILE: &str = "journal.json";
const FORMAT: u32 = 1;

pub trait Executor<Step> {
    /// Returns the steps that could not be listed before, which run next.
    async fn run(&self, step: &Step) -> Result<Vec<Step>>;
    async fn undo(&self, step: &Step) -> Result<()>;
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checklist<Facts, Step> {
    #[serde(skip)]
    file: PathBuf,
    format: u32,
    pub facts: Facts,
    steps: Vec<Step>,
    /// How many steps are complete. While reverting, how many remain to be undone.
    position: usize,
    pub is_reverting: bool,
}

impl<Facts: Serialize + DeserializeOwned, Step: Serialize + DeserializeOwned> Checklist<Facts, Step> {
    pub fn create(directory: &Path, facts: Facts, steps: Vec<Step>) -> Result<Self> {
        let file = directory.join(FILE);
        let journal = Checklist { file, format: FORMAT, facts, steps, position: 0, is_reverting: false };
        journal.save()?;
        Ok(journal)
    }

    pub fn open(directory: &Path) -> Result<Option<Self>> {
        let file = directory.join(FILE);
        let Some(text) = pki::files::read(&file)? else { return Ok(None) };

        let unreadable = || format!("{} is damaged, or from a later release of Isopod", file.display());
        let journal: Self = serde_json::from_str(&text).with_context(unreadable)?;
        ensure!(journal.format == FORMAT && journal.position <= journal.steps.len(), unreadable());
        Ok(Some(Checklist { file, ..journal }))
    }

    fn save(&self) -> Result<()> {
        files::write(&self.file, serde_json::to_vec_pretty(self)?, 0o600)
    }

    pub fn remaining(&self) -> &[Step] {
        &self.steps[self.position..]
    }

    /// The steps that may have had an effect.
    pub fn begun(&self) -> &[Step] {
        let count = if self.is_reverting { self.position } else { self.position + 1 };
        &self.steps[..count.min(self.steps.len())]
    }

    pub async fn advance(&mut self, executor: &impl Executor<Step>) -> Result<()> {
        ensure!(
            !self.is_reverting,
            "an undo of the adoption has begun. Finish it with isopod adopt --revert"
        );
        while let Some(step) = self.steps.get(self.position) {
            let further = executor.run(step).await?;
            self.position += 1;
            self.steps.splice(self.position..self.position, further);
            self.save()?;
        }
        Ok(())
    }

    pub async fn revert(&mut self, executor: &impl Executor<Step>) -> Result<()> {
        self.position = self.begun().len();
        self.is_reverting = true;
        self.save()?;

        while let Some(step) = self.begun().last() {
            executor.undo(step).await?;
            self.position -= 1;
            self.save()?;
        }
        Ok(())
    }
}
