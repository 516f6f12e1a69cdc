//! What members say about their own health.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use storage::Error;

use crate::{AlarmKind, Engine};

/// A member's answer when it is asked for its state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    pub member: u64,
    /// The index of the last entry applied.
    pub applied: Option<u64>,
    /// The size of its files.
    pub bytes: Option<u64>,
    /// Why it cannot do its work.
    pub trouble: Option<String>,
    /// What the embedding program adds with [`Engine::describe`].
    pub about: Value,
}

impl Report {
    fn parse(answer: &Value) -> Option<Report> {
        Some(Report {
            member: answer["member"].as_u64()?,
            applied: answer["applied"].as_u64(),
            bytes: answer["bytes"].as_u64(),
            trouble: answer["trouble"].as_str().map(str::to_owned),
            about: answer["about"].clone(),
        })
    }
}

impl Engine {
    /// Registers the source of [`Report::about`].
    pub fn describe(&self, about: impl Fn() -> Value + Send + Sync + 'static) {
        let _ = self.shared.about.set(Box::new(about));
    }

    /// The reports of this member and of the others that respond.
    pub async fn reports(&self) -> Vec<Report> {
        let mut answers = self.ask_others(&json!({ "here": true, "report": true })).await;
        answers.push(self.report().await);
        answers.iter().filter_map(Report::parse).collect()
    }

    pub(super) async fn report(&self) -> Value {
        json!({
            "member": self.shared.member.load(Ordering::Relaxed),
            "applied": self.applied_index(),
            "bytes": self.size().bytes,
            "trouble": self.fault().await.map(|error| error.to_string()),
            "about": self.shared.about.get().map(|about| about()),
        })
    }

    /// What keeps this member from doing its work, other than the lack of a quorum.
    pub(crate) async fn fault(&self) -> Option<Error> {
        if let Some(error) = self.write_failure().await {
            return Some(error);
        }
        if self.shared.no_space.load(Ordering::Relaxed) {
            return Some(Error::NoSpace);
        }
        self.is_damaged().then(|| Error::Corrupt("this member's files are damaged".into()))
    }

    /// Whether this member has found damage in its files, or differs from a member that is intact.
    pub fn is_damaged(&self) -> bool {
        if *self.found_damage().borrow() > 0 {
            return true;
        }
        // Two members that differ both have the alarm, and one of them is right.
        self.has_corrupt_alarm(self.shared.member.load(Ordering::Relaxed))
            && self.members().iter().any(|record| !self.has_corrupt_alarm(record.id))
    }

    pub(crate) fn has_corrupt_alarm(&self, member: u64) -> bool {
        self.alarms().iter().any(|alarm| alarm.member == member && alarm.kind == AlarmKind::Corrupt)
    }
}
