//! No write to a ledger removes what an earlier one stored, whichever schema its server knows.

use anyhow::{Result, ensure};

use super::Judged;
use crate::object::Object;
use crate::state::Change;

pub fn check(change: &Change<'_>, judged: &mut Judged) -> Result<()> {
    let Some(ledger) = change.new.filter(|new| new.kind == "Ledger") else { return Ok(()) };
    judged.count("ledger entries");

    for entry in change.old.iter().flat_map(|old| old.metadata.annotations.keys()) {
        ensure!(ledger.metadata.annotations.contains_key(entry), "{ledger} lost {entry}");
    }
    check_complete(ledger)
}

/// Every field that an annotation names is set.
pub fn check_complete(ledger: &Object) -> Result<()> {
    for (entry, field) in &ledger.metadata.annotations {
        ensure!(ledger.spec[field] == true, "{ledger} lost the field {field} of {entry}");
    }
    Ok(())
}
