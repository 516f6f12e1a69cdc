//! The identity by which backups and receipts (the records of past restores) name the file system of a mounted volume.
//! It has the form `ADDRESS-DIRECTORY`. For an NFS share, each of the [`volume_copy::HostPathState::witnesses`] follows
//! after a `+`. A witness is a value that one of the share's entries has, and that a rebuilt share lacks. Pure.

const SEPARATOR: &str = "+";

/// Makes a file system's identity from its `base` and its witnesses (values that tell an NFS share from a rebuilt
/// share).
pub fn with_witnesses(base: String, witnesses: &[String]) -> String {
    witnesses.iter().fold(base, |identity, witness| identity + SEPARATOR + witness)
}

/// The `ADDRESS-DIRECTORY` part of a file system's identity, without the witnesses. This part stays the same while
/// files come and go.
pub fn base(identity: &str) -> &str {
    identity.split_once(SEPARATOR).map_or(identity, |(base, _)| base)
}

/// Whether two identities of NFS shares have a witness (a value that no other directory has) in common, which proves
/// that they name the same share. `None` if either identity has no witnesses.
pub fn have_common_witness(one: &str, other: &str) -> Option<bool> {
    let is_common = |witness: &str| other.split(SEPARATOR).skip(1).any(|known| known == witness);
    (one.contains(SEPARATOR) && other.contains(SEPARATOR))
        .then(|| one.split(SEPARATOR).skip(1).any(is_common))
}
