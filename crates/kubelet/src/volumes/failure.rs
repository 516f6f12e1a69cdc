//! Volume setup failures and their `FailedMount` events.

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    /// Finding a claim's persistent volume and checking that the pod may use it.
    Resolve,
    SetUp,
}

/// Why a volume could not be set up or refreshed.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    pub volume: String,
    pub step: Step,
    /// An earlier setup succeeded.
    pub mounted: bool,
    pub message: String,
}

/// One message per failed setup, and one for all unresolved claims that keep the pod from starting.
pub fn event_messages(failures: &[Failure]) -> Vec<String> {
    let (mut messages, mut unmounted, mut unresolved, mut causes) = (vec![], vec![], vec![], vec![]);
    for Failure { volume, step, mounted, message } in failures {
        if !mounted {
            unmounted.push(volume.as_str());
        }
        match step {
            Step::SetUp => {
                messages.push(format!("MountVolume.SetUp failed for volume {volume:?} : {message}"))
            }
            Step::Resolve if *mounted => {}
            Step::Resolve => {
                unresolved.push(volume.as_str());
                causes.push(message.as_str());
            }
        }
    }
    if !unresolved.is_empty() {
        unmounted.sort_unstable();
        unresolved.sort_unstable();
        messages.push(format!(
            "Unable to attach or mount volumes: unmounted volumes=[{}], unattached volumes=[], failed to process volumes=[{}]: {}",
            unmounted.join(" "),
            unresolved.join(" "),
            causes.join("; ")
        ));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresolved_claims_share_one_event() {
        let failures =
            [("c", Step::Resolve, true), ("b", Step::SetUp, false), ("a", Step::Resolve, false)].map(
                |(name, step, mounted)| Failure { volume: name.into(), step, mounted, message: "why".into() },
            );
        assert!(event_messages(&failures[..1]).is_empty());
        assert_eq!(
            event_messages(&failures),
            [
                r#"MountVolume.SetUp failed for volume "b" : why"#,
                "Unable to attach or mount volumes: unmounted volumes=[a b], unattached volumes=[], failed to process volumes=[a]: why",
            ]
        );
    }
}
