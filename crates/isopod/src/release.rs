//! Which release of Isopod this program is.

/// Isopod's version, with the commit of a release.
pub fn version() -> String {
    match option_env!("ISOPOD_COMMIT") {
        Some(commit) => format!("{}+{commit:.7}", env!("CARGO_PKG_VERSION")),
        None => env!("CARGO_PKG_VERSION").to_owned(),
    }
}
