//! Fits restic into the memory that the machine has left. `volume_copy::background` stops it if that is not enough.

use std::path::Path;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::SMALL_PACKS;

/// With fewer bytes available, restic saves memory at the cost of time. That takes a backup from 150 MiB to 50.
const SCARCE: u64 = 512 << 20;
/// What restic should leave to others, and what it needs to derive its key.
const LEFT_TO_OTHERS: u64 = 72 << 20;
const HEAP_MIN: u64 = 48 << 20;
/// Enough for the packs that restic has not uploaded yet.
pub const TEMPORARY_BYTES: u64 = 128 << 20;

/// Whether a backup should save memory at the cost of time.
pub fn is_memory_scarce() -> bool {
    volume_copy::background::available_memory().is_some_and(|available| available < SCARCE)
}

/// The variables for a machine with so many bytes of memory available.
pub fn variables(available: u64) -> Vec<(&'static str, String)> {
    // Near this limit Go collects garbage more often. It fails nothing.
    let heap = available.saturating_sub(LEFT_TO_OTHERS).max(HEAP_MIN);
    let mut variables = vec![("GOMEMLIMIT", format!("{}MiB", heap >> 20))];

    if available < SCARCE {
        // Each processor and each reader has buffers of its own.
        let thrifty = [("GOMAXPROCS", "1"), ("GOGC", "20"), ("RESTIC_READ_CONCURRENCY", "1"), SMALL_PACKS];
        variables.extend(thrifty.map(|(name, value)| (name, value.to_owned())));
    }
    variables
}

/// Whether restic's temporary files in `directory` would take memory that the machine cannot spare.
pub fn lacks_room_in(directory: &Path, available: u64) -> bool {
    available < SCARCE && statfs(directory).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_is_slowed_down_only_while_memory_is_scarce() {
        for (mebibytes, heap, has_one_processor) in
            [(60, "48MiB", true), (140, "68MiB", true), (1072, "1000MiB", false)]
        {
            let variables = variables(mebibytes << 20);
            assert!(variables.contains(&("GOMEMLIMIT", heap.into())), "{variables:?}");
            assert_eq!(variables.contains(&("GOMAXPROCS", "1".into())), has_one_processor);
        }
    }
}
