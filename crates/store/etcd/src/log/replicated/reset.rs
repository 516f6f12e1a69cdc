//! Recovery from the loss of a quorum: one member continues alone.

use raft::eraftpb::HardState;
use storage::Error;

use super::Log;
use crate::checkpoint::{self, Mark, Position};
use crate::command::Command;
use crate::members::{self, Record};
use crate::raft_log::Kept;
use crate::raft_log::codec::{self, EntryContent};

impl Log {
    /// Makes this the cluster's only member. Nothing changes on disk until one checkpoint holds the result.
    pub(super) fn force_new(&mut self, member: u64) -> Result<(), Error> {
        let failed = |e: std::io::Error| Error::Unavailable(format!("make this the only member: {e}"));
        let kept = self.kept.take().unwrap_or_default();
        let before = members::all(self.shared.state.read().meta());
        self.apply_whole_log(&kept)?;
        let term = kept.term(self.index).unwrap_or(kept.hard.term).max(1);
        self.file.sync().map_err(failed)?;
        let header = {
            let mut state = self.shared.state.write();
            let now = members::all(state.meta());
            let others = || before.iter().chain(&now).filter(|record| record.id != member);
            let own = now.iter().chain(&before).find(|record| record.id == member).cloned();
            let mut changes: members::Changes =
                others().flat_map(|other| members::removal(other.id)).collect();
            // A learner, or a member that the others had removed, votes from now on.
            changes.extend(members::readmission(&Record {
                id: member,
                learner: false,
                ..own.unwrap_or_default()
            }));
            state.apply(Command::Meta { expect: None, changes }, &self.shared.files);
            for alarm in state.alarms().clone() {
                state.apply(Command::Alarm { alarm, raised: false }, &self.shared.files);
            }
            if others().next().is_some() {
                // The others may have been ahead, and clients may have seen their revisions.
                let revision = crate::leap::revision_after(state.revision());
                state.leap_to(revision);
            }
            let header = state.header();
            state.pin(header.compacted);
            header
        };
        let hard = HardState { term: kept.hard.term.max(term), commit: self.index, ..HardState::default() };
        let position = Position {
            index: self.index,
            revision: header.revision,
            file: self.file_number,
            offset: self.file_len,
            mark: Some(Mark { term, newest_term: hard.term, vote: 0 }),
        };
        let written = checkpoint::write(&*self.shared.disk, &self.shared.state, position, &header);
        self.shared.state.read().unpin(header.compacted);
        self.checkpoint_bytes = written.map_err(failed)?;
        self.checkpoint = Some(position);
        self.kept = Some(Kept { hard, before: (self.index, term), ..Kept::default() });
        // Publishes the new revision and alarms.
        self.apply_commands(Vec::new());
        tracing::warn!(
            member = format!("{member:x}"),
            "etcd's membership was reset; this is the only member of the cluster now"
        );
        Ok(())
    }

    /// Applies the entries that are not known to be committed. A commit is recorded only with the next entry, so the
    /// last acknowledged write is among them; to the writers of the others, either outcome is valid.
    fn apply_whole_log(&mut self, kept: &Kept) -> Result<(), Error> {
        while let Some(placed) = kept.placed(self.index + 1) {
            let data = placed.read(&self.shared.files)?;
            let content = codec::decode(placed.kind, &data, (placed.file, u64::from(placed.offset)), true);
            self.index += 1;
            match content
                .ok_or_else(|| Error::Corrupt(format!("entry {} of the log is malformed", self.index)))?
            {
                EntryContent::Nothing => {}
                EntryContent::Command { command, .. } | EntryContent::Members { command, .. } => {
                    self.apply_commands(vec![(command, None)]);
                }
            }
        }
        Ok(())
    }
}
