//! Which versions of Isopod may run in one cluster: servers of adjacent minor versions, and nodes of the servers' or the
//! one before. Others are reported and not refused, because a server that is refused may cost the quorum.

use k8s_openapi::api::coordination::v1::Lease;
use serde::{Deserialize, Serialize};

use crate::about::About;

/// On a node's Lease: its [`Running`] as JSON.
pub const ANNOTATION: &str = "isopod.io/release";
/// On the Node of each server.
pub const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// Always true in [`ANNOTATION`], and read only by 0.7.0, whose health check otherwise hides the node's failed attempts.
const REPORTS_ATTEMPTS: &str = "reportsAttempts";
const ADVICE: &str = "Upgrade the servers first, one minor version at a time";

/// The release that a machine runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Running {
    /// With the commit, unless it is a development build.
    pub version: String,
    /// While that release is on trial: the version of the installed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed: Option<String>,
}

impl Running {
    /// The value of [`ANNOTATION`] for a node that runs this program.
    pub fn annotation(&self) -> String {
        let mut fields = serde_json::json!(self);
        fields[REPORTS_ATTEMPTS] = true.into();
        fields.to_string()
    }

    /// What a node publishes in its Lease. If another kubelet takes the node over, the annotation stays, but the Lease
    /// loses its `acquireTime`.
    pub fn of_lease(lease: &Lease) -> Option<Running> {
        lease.spec.as_ref()?.acquire_time.as_ref()?;
        serde_json::from_str(lease.metadata.annotations.as_ref()?.get(ANNOTATION)?).ok()
    }
}

/// Major and minor version.
pub type Release = (u32, u32);

fn release(version: &str) -> Option<Release> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Isopod's version in one of Kubernetes such as `v1.37.0+isopod.0.8.0`; `None` for upstream's programs.
pub fn within(kubernetes: &str) -> Option<&str> {
    // The first release has no number there.
    Some(kubernetes.split_once("+isopod")?.1.strip_prefix('.').unwrap_or("0.1.0"))
}

fn is_same_or_next(older: Release, newer: Release) -> bool {
    let (major, minor) = older;
    [older, (major, minor.saturating_add(1)), (major.saturating_add(1), 0)].contains(&newer)
}

/// Why a server of this version must not run beside this one.
pub fn skew_of_server(version: &str) -> Option<String> {
    let own = env!("CARGO_PKG_VERSION");
    let a = release(own)?;
    let b = release(version)?;
    (!is_same_or_next(a.min(b), a.max(b)))
        .then(|| format!("version {version} is too far from {own}. {ADVICE}"))
}

/// Why a node must not run with a server, by the versions of Kubernetes that they report.
pub fn skew_of_node(kubelet: &str, server: &str) -> Option<String> {
    let node = within(kubelet)?;
    let server = within(server)?;
    (!is_same_or_next(release(node)?, release(server)?))
        .then(|| format!("a node of version {node} is not supported with a server of {server}. {ADVICE}"))
}

/// Like [`skew_of_node`], but a server's own node may also be ahead of the server that answers, as in every upgrade.
pub fn skew_of_machine(kubelet: &str, is_server: bool, server: &str) -> Option<String> {
    let is_next_server = is_server && skew_of_node(server, kubelet).is_none();
    skew_of_node(kubelet, server).filter(|_| !is_next_server)
}

/// Says why some server may still run a release before `oldest`, now or after a failed trial. `None` means that every
/// server has installed `oldest` or a later release, and that none is on trial.
///
/// `servers` comes from [`crate::flags::servers`]. A server without a replicated store passes its own [`About`].
pub fn unfinished_upgrade_to(oldest: Release, servers: &[(String, Option<About>)]) -> Option<String> {
    servers.iter().find_map(|(name, about)| {
        let Some(about) = about else {
            return Some(format!("server {name} does not answer, and may run an earlier release"));
        };
        if about.installed.is_some() {
            return Some(format!("server {name} is trying a new release"));
        }

        let is_upgraded = about.version.as_deref().and_then(release).is_some_and(|runs| runs >= oldest);
        (!is_upgraded).then(|| format!("server {name} runs an earlier release"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_finished_once_every_server_has_installed_the_release() {
        let upgraded = r#"{"version": "0.8.0+abc"}"#;
        for (report, want) in [
            (Some(upgraded), None),
            (Some(r#"{"version": "0.10.1"}"#), None),
            (Some(r#"{"version": "1.0.0"}"#), None),
            (Some(r#"{"version": "0.7.9"}"#), Some("server b runs an earlier release")),
            (Some("{}"), Some("server b runs an earlier release")),
            (Some(r#"{"version": "0.8.0", "installed": "0.7.0"}"#), Some("server b is trying a new release")),
            (None, Some("server b does not answer, and may run an earlier release")),
        ] {
            let servers = [("a", Some(upgraded)), ("b", report)]
                .map(|(name, text)| (name.to_owned(), text.map(|text| serde_json::from_str(text).unwrap())));
            assert_eq!(unfinished_upgrade_to((0, 8), &servers).as_deref(), want, "{report:?}");
        }
    }

    #[test]
    fn a_published_release_counts_until_another_kubelet_renews_the_lease() {
        let mut lease: Lease = serde_json::from_value(serde_json::json!({
            "metadata": {"annotations": {"isopod.io/release": r#"{"version":"0.5.0+abc","installed":"0.4.0"}"#}},
            "spec": {"acquireTime": "2027-01-01T00:00:00.000000Z"}}))
        .unwrap();
        let published = Running { version: "0.5.0+abc".into(), installed: Some("0.4.0".into()) };
        assert_eq!(Running::of_lease(&lease), Some(published));

        lease.spec = Some(Default::default());
        assert_eq!(Running::of_lease(&lease), None);
    }

    #[test]
    fn a_published_release_has_the_mark_that_0_7_0_needs() {
        let annotation = Running { version: "0.8.0".into(), installed: None }.annotation();
        assert!(annotation.contains(r#""reportsAttempts":true"#), "{annotation}");
    }

    #[test]
    fn a_node_is_as_new_as_its_server_or_one_minor_version_older() {
        for (node, server, is_supported) in [
            ("+isopod.0.2.1", "+isopod.0.2.0", true),
            ("+isopod", "+isopod.0.2.0", true),
            ("+isopod.0.9.0", "+isopod.1.0.0", true),
            ("", "+isopod.0.9.0", true),
            ("+isopod", "+isopod.0.3.0", false),
            ("+isopod.0.2.0", "+isopod.0.1.0", false),
        ] {
            let skew = skew_of_node(&format!("v1.36.2{node}"), &format!("v1.36.2{server}"));
            assert_eq!(skew.is_none(), is_supported, "{node} {server}");
        }
    }

    #[test]
    fn servers_are_at_most_one_minor_version_apart() {
        let (major, minor) = release(env!("CARGO_PKG_VERSION")).unwrap();
        let is_supported = |ahead: u32| skew_of_server(&format!("{major}.{}.0+abc", minor + ahead)).is_none();
        assert_eq!([0, 1, 2].map(is_supported), [true, true, false]);
    }
}
