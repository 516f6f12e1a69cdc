//! What is known about one machine: its role, the release that it has, and the release that it gets.

use std::fmt::{self, Display};

use serde::Serialize;

/// Builds from source share a version, so the digest of the program belongs to a release's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Release {
    pub version: String,
    pub sha256: String,
    /// Such as `v1.37.0`.
    pub kubernetes: String,
}

impl Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:.8})", self.version, self.sha256)
    }
}

/// In the order of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    Server,
    /// The server that leads the store.
    Leader,
    Agent,
}

/// What the checks on a machine have found.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    pub from: Release,
    pub to: Release,
    /// Empty if the machine has the release already, and no file fits it.
    pub file: String,
    pub architecture: String,
    /// Whether the installation of `from` has ended, and that program runs.
    pub is_complete: bool,
}

impl Change {
    pub fn needs_trial(&self) -> bool {
        self.from.sha256 != self.to.sha256
    }

    pub fn needs_installation(&self) -> bool {
        self.needs_trial() || !self.is_complete
    }

    /// What keeps the release on trial from storing anything that the installed one cannot read.
    pub fn trial_variables(&self) -> Vec<String> {
        let minor = |release: &Release| {
            let [major, minor, _] = numbers(release.kubernetes.trim_start_matches('v'));
            (major, minor)
        };
        let (major, installed) = minor(&self.from);

        let mut variables = vec![format!("ISOPOD_ON_TRIAL={}", self.from.version)];
        if minor(&self.to) > (major, installed) {
            variables.push(format!("ISOPOD_EMULATED_VERSION={major}.{installed}"));
        }
        variables
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    pub name: String,
    pub role: Role,
    /// Of the Isopod that runs there, if that is known.
    pub version: Option<String>,
    pub is_skipped: bool,
    pub obstacles: Vec<String>,
    pub change: Option<Change>,
}

impl Machine {
    pub fn new(name: &str, role: Role, version: Option<&str>) -> Machine {
        let version = version.map(str::to_owned);
        Machine { name: name.into(), role, version, is_skipped: false, obstacles: Vec::new(), change: None }
    }

    pub fn is_server(&self) -> bool {
        self.role != Role::Agent
    }

    /// Its change, unless it has the release already.
    pub fn work(&self) -> Option<&Change> {
        self.change.as_ref().filter(|change| change.needs_installation())
    }
}

/// The three numbers of a version such as `1.2.3`.
pub fn numbers(version: &str) -> [u32; 3] {
    let mut parts = version.split(['.', '-', '+']).map(|part| part.parse().unwrap_or_default());
    [(); 3].map(|()| parts.next().unwrap_or_default())
}
