//! Flags that select and configure admission plugins.

use std::path::PathBuf;

use crate::admission::{DEFAULT_PLUGINS, PluginSettings, Selection};
use crate::security;

#[derive(Clone, Debug, clap::Args)]
pub struct AdmissionFlags {
    /// Admission plugins to run besides the default ones
    #[arg(long, value_delimiter = ',', value_name = "PLUGINS")]
    pub enable_admission_plugins: Vec<String>,
    /// Default admission plugins not to run
    #[arg(long, value_delimiter = ',', value_name = "PLUGINS")]
    pub disable_admission_plugins: Vec<String>,
    /// The only admission plugins to run (deprecated)
    #[arg(long, hide = true, value_delimiter = ',')]
    #[arg(conflicts_with_all = ["enable_admission_plugins", "disable_admission_plugins"])]
    pub admission_control: Vec<String>,
    /// Admission plugin configuration file (`apiserver.config.k8s.io` AdmissionConfiguration)
    #[arg(long, value_name = "FILE")]
    pub admission_control_config_file: Option<PathBuf>,
}

impl AdmissionFlags {
    pub(super) fn apply(&self, security: &mut security::Config) -> anyhow::Result<()> {
        let (enable, disable) = match self.admission_control.as_slice() {
            [] => (self.enable_admission_plugins.clone(), self.disable_admission_plugins.clone()),
            only => {
                let others =
                    DEFAULT_PLUGINS.iter().map(|name| (*name).to_owned()).filter(|name| !only.contains(name));
                (only.to_vec(), others.collect())
            }
        };
        let settings = self.admission_control_config_file.as_deref().map(PluginSettings::read).transpose()?;
        security.plugins = settings.unwrap_or_default();
        Selection::new(&enable, &disable, &security.plugins.configured)?;
        (security.enable_admission_plugins, security.disable_admission_plugins) = (enable, disable);
        Ok(())
    }
}
