//! Finds the settings that a user has written down and that have no effect.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use host::{unit, unit_variables};

use super::{Catalogue, Flags, Input, Origin, Setting, Settings, configuration, mistakes};
use crate::settings::ClusterPaths;

impl Settings {
    /// With the variables that systemd gives to the server or agent, if these are the settings of its cluster.
    pub fn with_unit(&self) -> Result<Settings> {
        if self.is_given("config") || self.paths().run_dir != ClusterPaths::system(None).run_dir {
            return Ok(self.clone());
        }

        let name = if agent::has_joined(&self.paths().data_dir) { unit::AGENT } else { unit::SERVER };
        let catalogue = Catalogue::new();
        let mut input = Input { unit: Vec::new(), ..self.input.clone() };
        for (file, variables) in unit_variables::read(name)? {
            let flags = catalogue.flags_of_variables(|name| Some(variables.get(name.to_str()?)?.into()))?;
            input.unit.extend(flags.into_iter().map(|(flag, values)| Setting {
                flag,
                values,
                file: file.clone(),
            }));

            let misspelt = variables.keys().filter_map(|name| mistakes::of_variable(&catalogue, name));
            input.misspelt_variables.extend(misspelt.map(|mistake| format!("{}: {mistake}", file.display())));
        }
        Ok(Settings::load(input, self.reader))
    }

    /// A sentence for each setting in a configuration file, or among the saved flags, that another source overrides.
    /// Values may be secret.
    pub fn overridden(&self) -> Vec<String> {
        let catalogue = Catalogue::new();
        let saved_file = self.paths().data_dir.join(data_dir::UP_FLAGS);
        let describe = |setting: Setting| {
            let (flag, values) = catalogue.normalize(&setting.flag, &setting.values)?;
            let origin = self.origin(&flag).or_else(|| self.origin(configuration::alternative(&flag)?))?;
            let has_effect = values.iter().all(|value| self.values(&flag).contains(value));

            // A saved flag is meant to be replaced by one that the user passes later.
            let is_from_configuration =
                matches!(origin, Origin::File(file) if file != Path::new(unit::FLAGS));
            let is_replaced = setting.file == saved_file && !is_from_configuration;
            (!has_effect && !is_replaced).then(|| {
                format!("{flag} in {} has no effect, because {origin} overrides it", setting.file.display())
            })
        };

        // A file that cannot be read is in `unread`.
        self.configuration_files()
            .chain([saved_file.clone()])
            .flat_map(|file| configuration::read_one(&file).unwrap_or_default())
            .filter_map(describe)
            .collect()
    }

    /// A sentence for each of the flags `saved` in the data directory that a configuration file will override.
    pub fn lost_at_next_start(&self, saved: &Flags) -> Vec<String> {
        let catalogue = Catalogue::new();
        let mut configured = Settings { entries: Default::default(), ..self.clone() };
        for file in &self.main_files {
            configured.add_files(&catalogue, configuration::read(file, false));
        }

        let describe = |(flag, values): (&String, &Vec<String>)| {
            let origin = configured.origin(flag).filter(|_| configured.values(flag) != values.as_slice())?;
            Some(format!(
                "--{flag} holds only for this start, because {origin} overrides the saved flags. To keep the value, \
                 change or remove {flag} there"
            ))
        };
        saved.iter().filter_map(describe).collect()
    }

    pub fn has_read(&self, configuration_file: &Path) -> bool {
        self.main_files.iter().any(|file| file == configuration_file)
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
