//! Checks that all members hold the same data. They apply the same entries, so any difference is corruption.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::json;
use storage::Error;

use crate::{Alarm, AlarmKind, Engine};

/// Compares this member's data with that of the others at one revision, and returns the members that differ from the
/// majority. Members that are behind or do not answer are left out.
pub async fn differing(engine: &Engine) -> Result<Vec<u64>, Error> {
    engine.linearize().await?;
    let revision = engine.current_revision();
    let own = engine.answer(json!({ "hash": revision })).await?;
    let mut answers = engine.ask_others(&json!({ "hash": revision })).await;
    answers.push(own);
    // Hashes of members that have compacted differently cannot be compared.
    let mut groups: HashMap<(i64, u64), Vec<u64>> = HashMap::new();
    for answer in &answers {
        let number = |name: &str| answer[name].as_u64();
        if let (Some(hash), Some(compacted), Some(member)) =
            (number("hash"), answer["compacted"].as_i64(), number("member"))
        {
            groups.entry((compacted, hash)).or_default().push(member);
        }
    }
    let mut differ = Vec::new();
    for ((compacted, hash), members) in &groups {
        let most =
            groups.iter().filter(|((c, h), _)| c == compacted && h != hash).map(|(_, m)| m.len()).max();
        if most.is_some_and(|most| most >= members.len()) {
            differ.extend(members);
        }
    }
    differ.sort_unstable();
    Ok(differ)
}

/// While this member leads, compares every `interval` and raises the alarm for members that differ.
pub async fn run(engine: Engine, interval: Duration) {
    if interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(interval).await;
        if !engine.is_replicated() || !engine.leads() {
            continue;
        }
        match differing(&engine).await {
            Ok(members) => {
                for member in members {
                    tracing::error!(
                        member = format!("{member:x}"),
                        "an etcd member's data differs from the other members' data; raising the CORRUPT \
                         alarm"
                    );
                    let alarm = Alarm { member, kind: AlarmKind::Corrupt };
                    if let Err(error) = engine.set_alarm(alarm, true).await {
                        tracing::warn!(
                            member = format!("{member:x}"),
                            %error,
                            "failed to raise the CORRUPT alarm for the etcd member"
                        );
                    }
                }
            }
            Err(error) => tracing::warn!(
                %error,
                "failed to compare the etcd members' data in the periodic corruption check"
            ),
        }
    }
}
