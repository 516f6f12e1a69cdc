//! The names of the admission plugins, and which of them run.

use std::fmt;

/// Plugins that run unless they are disabled.
pub const DEFAULT_PLUGINS: &[&str] = &[
    "NamespaceLifecycle",
    "LimitRanger",
    "ServiceAccount",
    "NodeRestriction",
    "TaintNodesByCondition",
    "PodSecurity",
    "Priority",
    "DefaultTolerationSeconds",
    "DefaultStorageClass",
    "StorageObjectInUseProtection",
    "PodGroupProtection",
    "PersistentVolumeClaimResize",
    "RuntimeClass",
    "CertificateApproval",
    "CertificateSigning",
    "ClusterTrustBundleAttest",
    "CertificateSubjectRestriction",
    "DefaultIngressClass",
    "PodTopologyLabels",
    "PodGroupWorkloadExists",
    "NodeDeclaredFeatureValidator",
    "JobValidation",
    "PodResizeValidator",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
    "ResourceQuota",
];

/// Plugins that run only if they are enabled.
pub(crate) const OPTIONAL_PLUGINS: &[&str] = &[
    "AlwaysAdmit",
    "AlwaysDeny",
    "AlwaysPullImages",
    "DenyServiceExternalIPs",
    "EventRateLimit",
    "ExtendedResourceToleration",
    "ImagePolicyWebhook",
    "LimitPodHardAntiAffinityTopology",
    "NamespaceAutoProvision",
    "NamespaceExists",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
    "PodTolerationRestriction",
];
pub(super) const PLUGIN_COUNT: usize = DEFAULT_PLUGINS.len() + OPTIONAL_PLUGINS.len();

/// A plugin's number, so that a write need not look up its switch and metrics by name.
#[derive(Clone, Copy)]
pub(super) struct PluginId(pub(super) usize);

impl PluginId {
    pub(super) const fn name(self) -> &'static str {
        match self.0.checked_sub(DEFAULT_PLUGINS.len()) {
            None => DEFAULT_PLUGINS[self.0],
            Some(optional) => OPTIONAL_PLUGINS[optional],
        }
    }

    fn find(name: &str) -> Result<PluginId, SelectionError> {
        let found = (0..PLUGIN_COUNT).map(PluginId).find(|id| id.name() == name);
        found.ok_or_else(|| SelectionError::Unknown(name.to_owned()))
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

/// Why the plugins cannot run as they were selected and configured.
#[derive(Debug, PartialEq, Eq)]
pub enum SelectionError {
    Unknown(String),
    EnabledAndDisabled(String),
    ConfiguredButOff(String),
    NotConfigured(&'static str),
}

impl fmt::Display for SelectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, why) = match self {
            SelectionError::Unknown(name) => (name.as_str(), "is unknown"),
            SelectionError::EnabledAndDisabled(name) => (name.as_str(), "is both enabled and disabled"),
            SelectionError::ConfiguredButOff(name) => {
                (name.as_str(), "is configured but not enabled; see --enable-admission-plugins")
            }
            SelectionError::NotConfigured(name) => {
                (*name, "needs an entry in --admission-control-config-file")
            }
        };
        write!(f, "admission plugin {name:?} {why}")
    }
}

impl std::error::Error for SelectionError {}

/// The plugins that run.
#[derive(Debug)]
pub(crate) struct Selection([bool; PLUGIN_COUNT]);

impl Selection {
    /// `configured` are the plugins that have a configuration.
    pub(crate) fn new(
        enable: &[String],
        disable: &[String],
        configured: &[String],
    ) -> Result<Selection, SelectionError> {
        let mut on: [bool; PLUGIN_COUNT] = std::array::from_fn(|i| i < DEFAULT_PLUGINS.len());
        for name in enable.iter().chain(disable).filter(|name| !name.is_empty()) {
            if enable.contains(name) && disable.contains(name) {
                return Err(SelectionError::EnabledAndDisabled(name.clone()));
            }
            on[PluginId::find(name)?.0] = enable.contains(name);
        }
        let selection = Selection(on);
        for name in configured {
            if !selection.has(PluginId::find(name)?) {
                return Err(SelectionError::ConfiguredButOff(name.clone()));
            }
        }
        for plugin in [const { id("EventRateLimit") }, const { id("ImagePolicyWebhook") }] {
            if selection.has(plugin) && !configured.iter().any(|name| name == plugin.name()) {
                return Err(SelectionError::NotConfigured(plugin.name()));
            }
        }
        Ok(selection)
    }

    pub(super) fn has(&self, plugin: PluginId) -> bool {
        self.0[plugin.0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_that_cannot_be_honoured_names_the_plugin() {
        let names = |list: &str| list.split(',').map(str::to_owned).collect::<Vec<_>>();
        for (enable, disable, configured, want) in [
            ("AlwaysPulImages", "", "PodSecurity", "\"AlwaysPulImages\" is unknown"),
            ("", "PodSecurityPolicy", "PodSecurity", "\"PodSecurityPolicy\" is unknown"),
            ("Priority", "Priority", "PodSecurity", "\"Priority\" is both enabled and disabled"),
            ("", "", "EventRateLimit", "\"EventRateLimit\" is configured but not enabled"),
            ("", "PodSecurity", "PodSecurity", "\"PodSecurity\" is configured but not enabled"),
            ("ImagePolicyWebhook", "", "PodSecurity", "\"ImagePolicyWebhook\" needs an entry"),
        ] {
            let error = Selection::new(&names(enable), &names(disable), &names(configured)).unwrap_err();
            assert!(error.to_string().contains(want), "{error}");
        }
        let selection = Selection::new(&names("AlwaysDeny,"), &names("Priority"), &[]).unwrap();
        let on = ["AlwaysDeny", "Priority", "PodSecurity", "AlwaysAdmit"].map(|name| selection.has(id(name)));
        assert_eq!(on, [true, false, true, false]);
    }
}
