//! How backups and receipts name the file system of a mounted volume: `ADDRESS-DIRECTORY`, and for an NFS share also a
//! `+` before each of its [`volume_copy::HostPathState::witnesses`]. Pure.

const SEPARATOR: &str = "+";

pub fn with_witnesses(base: String, witnesses: &[String]) -> String {
    witnesses.iter().fold(base, |identity, witness| identity + SEPARATOR + witness)
}

/// The part that stays the same while files come and go.
pub fn base(identity: &str) -> &str {
    identity.split_once(SEPARATOR).map_or(identity, |(base, _)| base)
}

/// `None` if one of them has no witnesses.
pub fn have_common_witness(one: &str, other: &str) -> Option<bool> {
    let is_common = |witness: &str| other.split(SEPARATOR).skip(1).any(|known| known == witness);
    (one.contains(SEPARATOR) && other.contains(SEPARATOR))
        .then(|| one.split(SEPARATOR).skip(1).any(is_common))
}
