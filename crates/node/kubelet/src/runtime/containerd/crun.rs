//! The known faults of crun, which a trial pod does not show.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::Containerd;

/// The oldest tested release. On 0.17, only root can open `/dev/stdout`, and a missing `workingDir` is not created.
const MINIMUM: [u32; 2] = [1, 8];
pub const DENIED_SIGNALS: &str = "AppArmor keeps containers on crun from signalling their own processes if they have \
     allowPrivilegeEscalation: false, which breaks PostgreSQL and nginx";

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

/// A crun that has an AppArmor profile stacks it on the container's, whose rule for signals then no longer matches.
pub fn denies_signals() -> bool {
    crate::host::machine::apparmor_enabled()
        && fs::read_to_string("/sys/kernel/security/apparmor/profiles")
            .is_ok_and(|profiles| profiles.lines().any(|line| line.starts_with("crun ")))
}

impl Containerd {
    /// For a machine on which crun [`denies_signals`]. `None` if no pod is affected, or will be by default.
    pub(super) fn signal_warning(&self) -> Option<String> {
        if self.started_program("").is_some_and(|program| is_crun(&program)) {
            return Some(format!("{DENIED_SIGNALS}. Install runc, and make it the default runtime"));
        }

        let pods = Vec::from_iter(self.hardened_pods_on_crun()).join(", ");
        (!pods.is_empty()).then(|| format!("{DENIED_SIGNALS}. Replace these pods with pods on runc: {pods}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::files::replace;

    #[test]
    fn versions_before_the_minimum_are_recognized() {
        for (version, is_old) in
            [("0.17", true), ("1.7.2", true), ("1.8", false), ("1.21-dirty", false), ("UNKNOWN", false)]
        {
            let printed = format!("crun version {version}\nspec: 1.0.0\n");
            assert_eq!(version_fault_in(&printed).is_some(), is_old, "{version}");
        }
    }

    #[test]
    fn the_warning_names_the_hardened_pods_that_remain_on_crun() {
        let directory = tempfile::tempdir().unwrap();
        let containerd = crate::Config::new("n", directory.path(), directory.path()).containerd;
        assert_eq!(containerd.signal_warning(), None);

        for (name, program, is_hardened) in
            [("a", "/bin/crun", true), ("b", "/bin/crun", false), ("c", "", true)]
        {
            let bundle = containerd.state.join("state/io.containerd.runtime.v2.task/k8s.io").join(name);
            let spec = serde_json::json!({"process": {"noNewPrivileges": is_hardened}, "annotations": {
                "io.kubernetes.cri.container-type": "container",
                "io.kubernetes.cri.sandbox-namespace": "shop",
                "io.kubernetes.cri.sandbox-name": name,
            }});
            replace(&bundle.join("config.json"), spec.to_string().as_bytes()).unwrap();
            replace(&bundle.join("runtime"), program.as_bytes()).unwrap();
        }
        assert!(containerd.signal_warning().unwrap().ends_with(": shop/a"));
    }
}
