//! Volume setup failures and their `FailedMount` events.

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    /// Finding a claim's persistent volume and checking that the pod may use it.
    Resolve,
    /// Waiting for an attachment. It has no event: the attach-detach controller reports failures to attach.
    Attach,
    SetUp,
}

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("the volume is not attached yet")]
    NotAttached,
    #[error("{0}")]
    Other(String),
}

impl SetupError {
    pub fn step(&self) -> Step {
        match self {
            SetupError::NotAttached => Step::Attach,
            SetupError::Other(_) => Step::SetUp,
        }
    }
}

impl From<String> for SetupError {
    fn from(message: String) -> SetupError {
        SetupError::Other(message)
    }
}

impl From<&str> for SetupError {
    fn from(message: &str) -> SetupError {
        SetupError::Other(message.to_owned())
    }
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
    let mut unattached = vec![];
    for Failure { volume, step, mounted, message } in failures {
        if !mounted {
            unmounted.push(volume.as_str());
        }
        match step {
            Step::SetUp => {
                messages.push(format!("MountVolume.SetUp failed for volume {volume:?} : {message}"))
            }
            Step::Attach => unattached.push(volume.as_str()),
            Step::Resolve if *mounted => {}
            Step::Resolve => {
                unresolved.push(volume.as_str());
                causes.push(message.as_str());
            }
        }
    }
    if !unresolved.is_empty() {
        unmounted.sort_unstable();
        unattached.sort_unstable();
        unresolved.sort_unstable();
        messages.push(format!(
            "Unable to attach or mount volumes: unmounted volumes=[{}], unattached volumes=[{}], failed to process volumes=[{}]: {}",
            unmounted.join(" "),
            unattached.join(" "),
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

    #[test]
    fn waiting_for_an_attachment_has_no_event() {
        let failures = [("a", SetupError::NotAttached.step()), ("b", Step::Resolve)]
            .map(|(name, step)| Failure { volume: name.into(), step, mounted: false, message: "why".into() });
        assert!(event_messages(&failures[..1]).is_empty());
        assert!(event_messages(&failures)[0].contains("unattached volumes=[a]"));
        assert_eq!(SetupError::from("why").step(), Step::SetUp);
    }
}
