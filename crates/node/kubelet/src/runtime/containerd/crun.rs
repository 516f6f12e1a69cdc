//! Recognizes a crun that is too old, which a trial pod does not show.

use std::path::Path;
use std::process::Command;

/// The oldest tested release. On 0.17, only root can open `/dev/stdout`, and a missing `workingDir` is not created.
const MINIMUM: [u32; 2] = [1, 8];

pub(super) fn is_crun(program: &str) -> bool {
    Path::new(program).ends_with("crun")
}

/// Says so if the program is too old.
pub(super) fn version_fault(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    version_fault_in(&String::from_utf8_lossy(&output.stdout))
}

fn version_fault_in(printed: &str) -> Option<String> {
    let version = printed.lines().next()?.strip_prefix("crun version ")?;
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());

    let [major, minor] = MINIMUM;
    ([numbers.next()?, numbers.next()?] < MINIMUM)
        .then(|| format!("crun {version} is too old for some pods. Install crun {major}.{minor} or later"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_before_the_minimum_are_recognized() {
        for (version, is_old) in
            [("0.17", true), ("1.7.2", true), ("1.8", false), ("1.21-dirty", false), ("UNKNOWN", false)]
        {
            let printed = format!("crun version {version}\nspec: 1.0.0\n");
            assert_eq!(version_fault_in(&printed).is_some(), is_old, "{version}");
        }
    }
}
