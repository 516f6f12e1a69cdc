//! The feature gates of the control plane that bear on security. Isopod behaves as with their defaults, and refuses to start
//! with another value.

use crate::accepted::{Unsupported, boolean};

const ALWAYS_ON: &[&str] = &[
    "AllBeta",
    "AllowParsingUserUIDFromCertAuth",
    "AllowServiceExternalIPs",
    "AnonymousAuthConfigurableEndpoints",
    "AuthorizeNodeWithSelectors",
    "AuthorizePodWebsocketUpgradeCreatePermission",
    "AuthorizeWithSelectors",
    "ConstrainedImpersonation",
    "DRAAdminAccess",
    "EnvFiles",
    "HostnameOverride",
    "ImageVolume",
    "MutatingAdmissionPolicy",
    "PodTopologyLabelsAdmission",
    "ProcMountType",
    "RemoteRequestHeaderUID",
    "RotateKubeletServerCertificate",
    "ServiceAccountNodeAudienceRestriction",
    "ServiceAccountTokenJTI",
    "ServiceAccountTokenNodeBinding",
    "ServiceAccountTokenNodeBindingValidation",
    "ServiceAccountTokenPodNodeInfo",
    "StrictIPCIDRValidation",
    "StructuredAuthenticationConfiguration",
    "TokenRequestServiceAccountUIDValidation",
    "UserNamespacesSupport",
];

const ALWAYS_OFF: &[&str] = &[
    "AllAlpha",
    "AllowDNSOnlyNodeCSR",
    "AllowInsecureKubeletCertificateSigningRequests",
    "AllowUnsafeMalformedObjectDeletion",
    "ClusterTrustBundleProjection",
    "CrossNamespaceVolumeDataSource",
    "ManifestBasedAdmissionControlConfig",
    "PodCertificateRequest",
    "UserNamespacesHostNetworkSupport",
];

/// The names and values in a list such as `A=true,kube:B=false`; `None` for a value that is no boolean.
pub(crate) fn parse(list: &str) -> impl DoubleEndedIterator<Item = (&str, Option<bool>)> {
    list.split(',').map(str::trim).filter(|gate| !gate.is_empty()).map(|gate| {
        let (name, value) = gate.split_once('=').unwrap_or((gate, ""));
        let value = Some(value.trim()).filter(|value| !value.is_empty());
        (name.trim().trim_start_matches("kube:"), value.and_then(boolean))
    })
}

pub(crate) fn check(list: &str) -> Result<(), Unsupported> {
    parse(list).try_for_each(|(name, value)| match value {
        None => Err(Unsupported(format!("{name} without true or false"))),
        Some(value) if (if value { ALWAYS_OFF } else { ALWAYS_ON }).contains(&name) => {
            Err(Unsupported(format!("{name}={value}")))
        }
        Some(_) => Ok(()),
    })
}
