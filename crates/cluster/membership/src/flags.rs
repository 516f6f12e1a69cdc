//! Compares the servers' cluster-wide flags, and keeps the copy of them that servers of 0.6.0 read.

use anyhow::Result;
use etcd::rpc::Member;

use crate::Settings;
use crate::about::About;
use crate::store::label;

/// The key of the copy, in the store's meta bucket. A server of 0.6.0 exits if its flags differ from the copy.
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

/// Names a server that could not follow a change of the flags, because it runs 0.6.0 or may return to that.
/// With `were_all_upgraded`, a server that does not answer is known to run a later release.
pub fn unfinished_upgrade(servers: &[(String, Option<About>)], were_all_upgraded: bool) -> Option<String> {
    servers.iter().find_map(|(name, about)| match about {
        Some(about) if !about.follows_flags => Some(format!("server {name} runs an earlier release")),
        Some(about) if about.installed.is_some() => Some(format!("server {name} is trying a new release")),
        None if !were_all_upgraded => {
            Some(format!("server {name} does not answer, and may run an earlier release"))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_change_only_if_no_server_runs_0_6_0_or_may_return_to_it() {
        let upgraded = r#"{"version": "0.7.0", "followsFlags": true}"#;
        for (report, were_all_upgraded, want) in [
            (Some(upgraded), false, None),
            (Some(r#"{"version": "0.6.0"}"#), true, Some("server b runs an earlier release")),
            (
                Some(r#"{"installed": "0.6.0", "followsFlags": true}"#),
                true,
                Some("server b is trying a new release"),
            ),
            (None, false, Some("server b does not answer, and may run an earlier release")),
            (None, true, None),
        ] {
            let servers = [("a", Some(upgraded)), ("b", report)]
                .map(|(name, text)| (name.to_owned(), text.map(|text| serde_json::from_str(text).unwrap())));
            assert_eq!(unfinished_upgrade(&servers, were_all_upgraded).as_deref(), want, "{report:?}");
        }
    }
}
