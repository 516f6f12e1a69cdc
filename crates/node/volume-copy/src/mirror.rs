//! Copies volumes from one node to another: most of it while their pods run, and the last changes once they are stopped.

use std::io;

use crate::content::Contents;
use crate::listing::{Listing, ROOT, shown};
use crate::plan::Comparison;
use crate::protocol::Placed;
use crate::target::Target;

/// A new volume, and what it holds so far.
pub struct Mirror {
    target: Target,
    present: Listing,
    /// A file that changed before the last update could read it.
    missed: Option<String>,
}

impl Mirror {
    pub fn new(target: Target) -> Mirror {
        Mirror { target, present: Listing::default(), missed: None }
    }

    /// Sends what differs from the last update, and returns how many bytes that were.
    pub fn update(&mut self, wanted: &Listing, contents: &mut dyn Contents) -> io::Result<u64> {
        let tops = &[ROOT.to_vec()];
        let plan = Comparison { wanted, present: &self.present, tops, remove_extra: true, keeps_root: false }
            .plan()?;
        let missed = self.target.apply(&plan, wanted, contents)?;

        self.missed = missed.first().map(|position| shown(wanted.records[*position].path()));
        self.present.clone_from(wanted);
        // An older file may have stayed under such a name, so the next update must replace or remove it.
        for position in missed {
            let record = &mut self.present.records[position];
            record.version = crate::stamp::random();
            record.is_linked = false;
            record.allocated = 0;
        }
        Ok(plan.changes.bytes)
    }

    /// Makes the volume appear, provided that the last update got every file.
    pub fn commit(self) -> io::Result<Placed> {
        match self.missed {
            Some(path) => Err(io::Error::other(format!("{path} is unreadable or still changing"))),
            None => self.target.commit(),
        }
    }
}
