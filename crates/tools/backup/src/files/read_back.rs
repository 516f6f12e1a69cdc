//! Proves that backups restore: each night, another share of their files is read as a restore would read it.

use anyhow::Result;
use volume_copy::listing::Listing;

use super::Files;
use super::extract::BYTES_PER_FILE;
use crate::catalog::Backup;
use crate::index::{Index, ReadBack};
use crate::restic::Restic;

const NIGHTS: u64 = 30;
/// A smaller root takes fewer nights, and a larger one more.
const SHARE_BYTES: std::ops::RangeInclusive<u64> = 32 << 20..=4 << 30;

/// `turn` counts the earlier read-backs that succeeded, so a damaged share is read again until it is repaired.
/// Without it, all files are read.
pub fn read_back(restic: &Restic, backup: &Backup, index: &Index, turn: Option<u64>) -> ReadBack {
    let mut outcome = ReadBack { turn: turn.unwrap_or_default(), ..ReadBack::default() };
    let roots = index.contents().count() as u64;

    for (number, (label, content)) in (0..).zip(index.contents()) {
        let files = content.tree.as_ref().map_or(0, |tree| tree.files);
        let shares = shares(content.bytes + files * BYTES_PER_FILE);
        let turn = match turn.map(|turn| turn_of_root(turn, number, roots, shares)) {
            Some(None) => continue,
            own => own.flatten(),
        };

        if let Err(error) = read_share(&Files { restic, backup, content }, turn, &mut outcome) {
            outcome.damaged.push(format!("{label}: {error:#}"));
        }
    }
    outcome
}

/// The root's own turn, or `None` if it is left out tonight. Each root costs a call of restic, so roots take turns as
/// far as that still reads all their `shares` within [`NIGHTS`]. At least one root is read each night.
pub(super) fn turn_of_root(turn: u64, number: u64, roots: u64, shares: u64) -> Option<u64> {
    let interval = (NIGHTS / shares).clamp(1, roots);
    (turn % interval == number % interval || turn % roots == number).then_some(turn / interval)
}

fn read_share(files: &Files<'_>, turn: Option<u64>, outcome: &mut ReadBack) -> Result<()> {
    // An archive can only be read whole, so it is read as seldom as each file of a tree.
    if files.content.tree.is_none() {
        if turn.is_none_or(|turn| turn.is_multiple_of(shares(files.content.bytes))) {
            files.check()?;
            outcome.files += 1;
            outcome.bytes += files.content.bytes;
        }
        return Ok(());
    }

    let listing = files.listing()?;
    let share = match turn {
        Some(turn) => share(&listing, turn),
        None => listing.files().map(|(position, _)| position).collect(),
    };
    outcome.files += share.len() as u64;
    outcome.bytes += share.iter().map(|position| listing.records[*position].length).sum::<u64>();
    files.refuse_damage(&files.check_some(&listing, share)?)
}

fn shares(bytes: u64) -> u64 {
    bytes.div_ceil(bytes.div_ceil(NIGHTS).clamp(*SHARE_BYTES.start(), *SHARE_BYTES.end())).max(1)
}

/// Neighbouring files, which lie together in the repository too.
pub(super) fn share(listing: &Listing, turn: u64) -> Vec<usize> {
    let total = listing.files().map(|(_, file)| file.length + BYTES_PER_FILE).sum();
    let shares = shares(total);

    let mut before = 0;
    let chosen = listing.files().filter(|(_, file)| {
        let share = before / total.div_ceil(shares);
        before += file.length + BYTES_PER_FILE;
        share == turn % shares
    });
    chosen.map(|(position, _)| position).collect()
}
