//! Tells whether anything has written to a place since it was saved, or since it got the saved files.

use std::collections::BTreeMap;

use anyhow::Result;
use volume_copy::listing::{Listing, ROOT};

use super::{Destination, Files};

impl Files<'_> {
    /// Whether the destination has exactly the saved files, apart from the excluded ones.
    ///
    /// This goes by names, lengths and modification times, which a restore sets too. It reads no file, because a
    /// volume of terabytes must not delay a restore that does not write to it.
    pub fn are_unchanged_in(&self, destination: &Destination<'_>) -> Result<bool> {
        let saved = self.listing()?;
        let target = self.open(destination)?;
        let top = target.single_file.clone().unwrap_or_else(|| ROOT.to_vec());
        // Nothing is wanted, so no checksums are computed.
        let present = target.list_for_comparison(&Listing::default(), &[top], true)?;

        let (saved, present) = (self.lengths_and_times(&saved), self.lengths_and_times(&present));
        // A single file may have another name behind a link.
        Ok(if self.is_single_file() { saved.values().eq(present.values()) } else { saved == present })
    }

    fn lengths_and_times<'a>(&self, listing: &'a Listing) -> BTreeMap<&'a [u8], (u64, (i64, u32))> {
        let files = listing.files().filter(|(_, file)| !self.content.excluded.covers(file.path()));
        files.map(|(_, file)| (file.path(), (file.length, file.entry.modified))).collect()
    }
}
