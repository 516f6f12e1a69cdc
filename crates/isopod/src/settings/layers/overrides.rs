//! Finds the settings that a user has written down and that have no effect.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use host::{unit, unit_variables};

use super::{Catalogue, Input, Setting, Settings, configuration};
use crate::settings::ClusterPaths;

impl Settings {
    /// With the variables that systemd gives to the server or agent, if these are the settings of its cluster.
    pub fn with_unit(&self) -> Result<Settings> {
        if self.is_given("config") || self.paths().run_dir != ClusterPaths::system(None).run_dir {
            return Ok(self.clone());
        }

        let name = if agent::has_joined(&self.paths().data_dir) { unit::AGENT } else { unit::SERVER };
        let catalogue = Catalogue::new();
        let mut unit = Vec::new();
        for (file, variables) in unit_variables::read(name)? {
            let flags = catalogue.flags_of_variables(|name| Some(variables.get(name.to_str()?)?.into()))?;
            unit.extend(flags.into_iter().map(|(flag, values)| Setting { flag, values, file: file.clone() }));
        }
        Ok(Settings::load(Input { unit, ..self.input.clone() }, self.reader))
    }

    /// A sentence for each setting in a configuration file that another source overrides. Values may be secret.
    pub fn overridden(&self) -> Vec<String> {
        let catalogue = Catalogue::new();
        let describe = |setting: Setting| {
            let (flag, values) = catalogue.normalize(&setting.flag, &setting.values)?;
            let origin = self.origin(&flag).or_else(|| self.origin(configuration::alternative(&flag)?))?;
            let has_effect = values.iter().all(|value| self.values(&flag).contains(value));
            (!has_effect).then(|| {
                format!("{flag} in {} has no effect, because {origin} overrides it", setting.file.display())
            })
        };

        // A file that cannot be read is in `unread`.
        self.configuration_files()
            .flat_map(|file| configuration::read_one(&file).unwrap_or_default())
            .filter_map(describe)
            .collect()
    }

    /// The configuration files that were edited after a time.
    pub fn edited_since(&self, time: SystemTime) -> Vec<PathBuf> {
        let is_newer =
            |file: &Path| file.metadata().and_then(|file| file.modified()).is_ok_and(|edited| edited > time);
        self.configuration_files().filter(|file| is_newer(file)).collect()
    }

    fn configuration_files(&self) -> impl Iterator<Item = PathBuf> {
        self.main_files.iter().flat_map(|file| configuration::files(file, false).unwrap_or_default())
    }
}
