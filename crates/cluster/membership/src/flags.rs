//! Compares the servers' cluster-wide flags, and keeps a copy of the cluster's that a member can read without a quorum.

use anyhow::Result;
use etcd::rpc::Member;

use crate::Settings;
use crate::about::About;
use crate::store::label;

/// The key of the copy, in the store's meta bucket. During a trial, a server of 0.7.0 takes its flags from it.
const COPY: &str = "isopod/settings";

/// The flag that a joining server of any release takes from the cluster.
pub const INHERITED: &str = "flannel-backend";

/// Names both values of each flag that differs. Flags that only one side knows belong to another release.
pub fn differences(cluster: &Settings, server: &Settings) -> Option<String> {
    let show = |value: &str| if value.is_empty() { "not set".to_owned() } else { value.to_owned() };
    let differences: Vec<String> = server
        .iter()
        .filter_map(|(name, own)| Some((name, own, cluster.get(name).filter(|theirs| *theirs != own)?)))
        .map(|(name, own, theirs)| {
            format!("--{name} is {} on this server and {} in the cluster", show(own), show(theirs))
        })
        .collect();
    (!differences.is_empty()).then(|| differences.join("; "))
}

/// The copy of the cluster's values, as far as this member has applied it. Empty in a new cluster.
pub fn read_copy(member: &Member) -> Settings {
    let value = member.engine.meta_get(COPY.as_bytes());
    value.and_then(|value| serde_json::from_slice(&value).ok()).unwrap_or_default()
}

/// Replaces the copy, unless it has these values already.
pub async fn write_copy(member: &Member, values: &Settings) -> Result<()> {
    if read_copy(member) != *values {
        let change = (COPY.into(), Some(serde_json::to_vec(values)?.into()));
        // Without an expected version, the write cannot be refused.
        let _ = member.engine.meta_write(None, vec![change]).await?;
    }
    Ok(())
}

/// Each server by its name, with its report if it answers.
pub async fn servers(member: &Member) -> Vec<(String, Option<About>)> {
    let reports = member.engine.reports().await;
    let about = |id| reports.iter().find(|report| report.member == id).map(About::of);
    member.engine.members().iter().map(|record| (label(record), about(record.id))).collect()
}

/// Names a server that is on trial. A change of the flags waits for its end, because it restarts the servers.
pub fn on_trial(servers: &[(String, Option<About>)]) -> Option<&str> {
    let is_on_trial = |about: &About| about.installed.is_some();
    servers.iter().find(|(_, about)| about.as_ref().is_some_and(is_on_trial)).map(|(name, _)| name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_reports_another_installed_release_is_on_trial() {
        let installed = r#"{"version": "0.8.0"}"#;
        for (report, want) in [
            (Some(installed), None),
            (Some(r#"{"version": "0.8.0", "installed": "0.7.0"}"#), Some("b")),
            (None, None),
        ] {
            let servers = [("a", Some(installed)), ("b", report)]
                .map(|(name, text)| (name.to_owned(), text.map(|text| serde_json::from_str(text).unwrap())));
            assert_eq!(on_trial(&servers), want, "{report:?}");
        }
    }
}
