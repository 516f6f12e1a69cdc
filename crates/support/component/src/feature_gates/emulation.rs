//! The flag `--emulated-version`.

use std::str::FromStr;

use apimachinery::version::Minor;

/// The version of Kubernetes whose APIs and gate defaults a component is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EmulatedVersion(pub Minor);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Isopod can emulate only Kubernetes {} and {}", Minor::PREVIOUS, Minor::CURRENT)]
pub struct InvalidVersion;

/// Upstream's syntax: `1.36` or `kube=1.36`. A patch version, as in `1.36.2`, makes no difference.
impl FromStr for EmulatedVersion {
    type Err = InvalidVersion;

    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        let version = match text.split_once('=') {
            None if text.is_empty() => return Ok(EmulatedVersion::default()),
            None => text,
            Some((component, version)) if component.trim() == "kube" => version,
            Some(_) => return Err(InvalidVersion),
        };

        let minor = version.trim().trim_start_matches('v').strip_prefix("1.").ok_or(InvalidVersion)?;
        let minor = minor.split_once('.').map_or(minor, |(minor, _)| minor).parse().ok().map(Minor);
        let supported = Minor::PREVIOUS..=Minor::CURRENT;
        minor.filter(|minor| supported.contains(minor)).map(EmulatedVersion).ok_or(InvalidVersion)
    }
}
