//! Counts the checks and answers of a host or a pod range, and derives its standing. Pure.

/// Together with the missed ping before them, these checks take two seconds.
pub const CHECKS_TO_SILENCE: u32 = 7;
/// After so many failed checks, the other nodes get a hint. With one, each brief delay would make them all look.
const CHECKS_TO_HINT: u32 = 2;
/// In how many rounds a silent node must answer before it gets traffic again.
const ANSWERS_TO_RETURN: u32 = 3;
/// The same after a reboot, or if it fell silent within [`RELAPSE_WITHIN`] rounds of its last return, as with a loose
/// cable.
const ANSWERS_TO_RETURN_SLOWLY: u32 = 40;
const RELAPSE_WITHIN: u64 = 240;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// It has never answered, so its silence means nothing: a firewall may drop all probes.
    #[default]
    Unproven,
    Answering,
    Silent,
}

#[derive(Clone, Default)]
pub struct Tally {
    pub standing: Standing,
    pub awaits_answer: bool,
    /// Checks since the last answer.
    pub failed_checks: u32,
    /// Rounds with an answer since it became silent.
    pub answers: u32,
    pub returns_slowly: bool,
    last_answer: u64,
    last_return: Option<u64>,
}

impl Tally {
    /// A check counts only if both a ping and a handshake were sent, because a firewall may drop either kind.
    pub fn note_check(&mut self, sent_both_kinds: bool) {
        self.failed_checks = self.failed_checks.saturating_add(sent_both_kinds.into());
        self.awaits_answer = true;
    }

    pub fn note_answer(&mut self, round: u64) {
        self.awaits_answer = false;
        self.failed_checks = 0;

        match self.standing {
            Standing::Unproven => self.standing = Standing::Answering,
            Standing::Silent if self.last_answer != round => {
                self.answers += 1;
                let needed = if self.returns_slowly { ANSWERS_TO_RETURN_SLOWLY } else { ANSWERS_TO_RETURN };
                if self.answers >= needed {
                    self.last_return = Some(round);
                    self.standing = Standing::Answering;
                }
            }
            _ => {}
        }
        self.last_answer = round;
    }

    pub fn judge(&mut self, round: u64) {
        if self.standing != Standing::Unproven && self.failed_checks >= CHECKS_TO_SILENCE {
            if self.standing == Standing::Answering {
                self.returns_slowly = self.last_return.is_some_and(|last| round - last < RELAPSE_WITHIN);
            }
            self.standing = Standing::Silent;
            self.answers = 0;
        }
    }

    /// Whether it counts as answering, but has failed a whole check.
    pub fn is_suspect(&self) -> bool {
        self.standing == Standing::Answering && self.failed_checks > 0
    }

    /// Whether it used to answer, and has failed enough checks for a hint.
    pub fn is_failing(&self) -> bool {
        self.standing != Standing::Unproven && self.failed_checks >= CHECKS_TO_HINT
    }

    /// Whether it is silent, and has not begun to return.
    pub fn is_mute(&self) -> bool {
        self.standing == Standing::Silent && self.answers == 0
    }

    /// The number of failed checks, if the standing may be about to change.
    pub fn doubt(&self) -> Option<u32> {
        let is_in_doubt = match self.standing {
            Standing::Unproven => false,
            Standing::Answering => self.awaits_answer,
            Standing::Silent => self.answers > 0,
        };
        is_in_doubt.then_some(self.failed_checks)
    }
}
