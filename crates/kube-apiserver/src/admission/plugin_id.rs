//! Numbers for admission plugins, so that a write need not look up each one's switch and metrics by name.

use super::DEFAULT_PLUGINS;

/// Plugins that run only if they are enabled.
const OPTIONAL_PLUGINS: &[&str] = &["OwnerReferencesPermissionEnforcement"];
pub(super) const PLUGIN_COUNT: usize = DEFAULT_PLUGINS.len() + OPTIONAL_PLUGINS.len();

#[derive(Clone, Copy)]
pub(super) struct PluginId(pub(super) usize);

impl PluginId {
    pub(super) const fn name(self) -> &'static str {
        match self.0.checked_sub(DEFAULT_PLUGINS.len()) {
            None => DEFAULT_PLUGINS[self.0],
            Some(optional) => OPTIONAL_PLUGINS[optional],
        }
    }
}

/// For constants, where an unknown name fails to compile.
pub(super) const fn id(name: &str) -> PluginId {
    let mut id = PluginId(0);
    // `==` is not available in constants.
    while !id.name().eq_ignore_ascii_case(name) {
        id.0 += 1;
    }
    id
}
