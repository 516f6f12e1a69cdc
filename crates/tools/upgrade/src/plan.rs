//! Decides from what the machines report which of them change, in which order, and what stands in the way.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::time::Duration;

use erased::Sort;
use membership::members::Server;
use serde::Serialize;
use terminal::{WithoutTerminal, count};

/// The time between two servers that go back by themselves, so that the store keeps its quorum.
const STAGGER: Duration = Duration::from_secs(30);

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

#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// In the order in which they restart.
    pub machines: Vec<Machine>,
    /// Those of the whole cluster.
    pub obstacles: Vec<String>,
    pub notes: Vec<String>,
}

impl Plan {
    /// `members` are those of the replicated store. A single server has none.
    pub fn new(mut machines: Vec<Machine>, members: &[Server]) -> Plan {
        sort(&mut machines);
        add_skew(&mut machines);

        let mut plan = Plan { machines, obstacles: Vec::new(), notes: Vec::new() };
        plan.check_one_release();
        plan.check_quorum(members);
        plan
    }

    fn check_one_release(&mut self) {
        let changes = Vec::from_iter(self.machines.iter().filter_map(|machine| machine.change.as_ref()));
        let differ = |a: &Change, b: &Change| {
            a.to.version != b.to.version || a.architecture == b.architecture && a.to != b.to
        };
        if changes.iter().any(|a| changes.iter().any(|b| differ(a, b))) {
            let with_files = changes.iter().filter(|change| !change.file.is_empty());
            let files =
                BTreeSet::from_iter(with_files.map(|change| format!("{} has {}", change.file, change.to)));
            self.obstacles
                .push(format!("the files are not of one release: {}", Vec::from_iter(files).join(", ")));
        }
    }

    fn check_quorum(&mut self, members: &[Server]) {
        if !self.machines.iter().any(|machine| machine.is_server() && machine.work().is_some()) {
            return;
        }

        let voters = members.iter().filter(|member| member.votes).count();
        let answering = members.iter().filter(|member| member.votes && member.answers).count();
        let servers = self.machines.iter().filter(|machine| machine.is_server()).count();
        if voters == 2 || servers == 1 {
            let text = "the API is away for a moment during restarts. Pods keep running";
            self.notes.push(format!("With {}, {text}.", count(servers, "server")));
        } else if voters > 2 && answering.saturating_sub(1) * 2 <= voters {
            self.obstacles.push(format!(
                "only {answering} of {voters} servers answer, so a restart would cost the quorum. Start the others, \
                 or remove them with isopod server remove"
            ));
        }
    }

    /// The machines that get a trial, in order. Each has the time that it waits beyond the others for a command that
    /// has fallen silent: the last one goes back first, and servers one by one.
    pub fn trials(&self) -> Vec<(&Machine, &Change, Duration)> {
        let tried = self.machines.iter().filter_map(|machine| Some((machine, machine.work()?)));
        let mut trials = Vec::new();
        let mut delay = Duration::ZERO;
        let mut follows_server = false;
        for (machine, change) in tried.filter(|(_, change)| change.needs_trial()).rev() {
            if machine.is_server() || follows_server {
                delay += STAGGER;
            }
            follows_server = machine.is_server();
            trials.push((machine, change, delay));
        }
        trials.reverse();
        trials
    }

    /// The latest version that a server runs now.
    pub fn servers_version(&self) -> Option<&str> {
        let servers = self.machines.iter().filter(|machine| machine.is_server());
        let versions = servers.filter_map(|machine| machine.version.as_deref()?.split('+').next());
        versions.max_by_key(|version| numbers(version))
    }

    fn count_obstacles(&self) -> usize {
        self.obstacles.len() + self.machines.iter().map(|machine| machine.obstacles.len()).sum::<usize>()
    }
}

/// No delay of [`Plan::trials`] is longer.
pub fn longest_delay(servers: usize) -> Duration {
    STAGGER * (servers as u32 + 1)
}

fn numbers(version: &str) -> [u32; 3] {
    let mut parts = version.split(['.', '-', '+']).map(|part| part.parse().unwrap_or_default());
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

/// An agent is never newer than the servers. So it follows them to a later release, and precedes them to an earlier one.
fn sort(machines: &mut [Machine]) {
    machines.order_by_key(|machine| {
        let goes_back = |change: &Change| numbers(&change.to.version) < numbers(&change.from.version);
        let is_first = !machine.is_server() && machine.work().is_some_and(goes_back);
        (!is_first, machine.role, machine.name.clone())
    });
}

fn is_same_or_next(older: &str, newer: &str) -> bool {
    membership::version::skew_of_node(&format!("+isopod.{older}"), &format!("+isopod.{newer}")).is_none()
}

fn are_adjacent(a: &str, b: &str) -> bool {
    is_same_or_next(a, b) || is_same_or_next(b, a)
}

/// Plays the upgrade through, and names each machine whose step leads to versions that must not run together.
fn add_skew(machines: &mut [Machine]) {
    let mut versions = Vec::from_iter(machines.iter().map(|machine| machine.version.clone()));
    for index in 0..machines.len() {
        let machine = &machines[index];
        let Some(Change { from, to, .. }) = machine.work() else { continue };
        versions[index] = Some(to.version.clone());

        let conflict = machines.iter().zip(&versions).find_map(|(other, version)| {
            let version = version.as_deref()?;
            let fits = match (machine.is_server(), other.is_server()) {
                (true, true) => are_adjacent(&to.version, version),
                (true, false) => is_same_or_next(version, &to.version),
                (false, true) => is_same_or_next(&to.version, version),
                (false, false) => true,
            };
            // A machine that could not be checked has an obstacle of its own, and would not stay as it is.
            (!fits && (other.is_skipped || other.change.is_some())).then_some((&other.name, version))
        });

        let obstacle = match conflict {
            _ if machine.is_server() && !are_adjacent(&from.version, &to.version) => {
                format!("{} is too far from {}. Go one minor version at a time", to.version, from.version)
            }
            Some((other, version)) => format!(
                "{} must not run while {other} has {version}. Bring all machines to one release first",
                to.version
            ),
            None => continue,
        };
        machines[index].obstacles.push(obstacle);
    }
}

impl terminal::Plan for Plan {
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for machine in &self.machines {
            let step = match &machine.change {
                _ if machine.is_skipped => "is skipped".to_owned(),
                None => continue,
                Some(Change { from, to, file, .. }) if from.sha256 != to.sha256 => {
                    format!("goes from {from} to {to}, with {file}")
                }
                Some(Change { to, is_complete: false, .. }) => format!("finishes its installation of {to}"),
                Some(Change { to, .. }) => format!("has {to} already"),
            };
            let role = if machine.is_server() { "Server" } else { "Agent" };
            lines.push(format!("  - {role} {} {step}.", machine.name));
        }

        if self.count_obstacles() == 0 && !self.is_empty() {
            if !self.trials().is_empty() {
                lines.push(
                    "The machines try the release in this order. It is installed once all have passed."
                        .into(),
                );
            }
            lines.extend(self.notes.iter().cloned());
        }

        for machine in &self.machines {
            lines
                .extend(machine.obstacles.iter().map(|obstacle| format!("  ! {}: {obstacle}", machine.name)));
        }
        lines.extend(self.obstacles.iter().map(|obstacle| format!("  ! {obstacle}")));
        lines
    }

    fn is_empty(&self) -> bool {
        self.machines.iter().all(|machine| machine.work().is_none())
    }

    fn refusal(&self) -> Option<String> {
        let obstacles = self.count_obstacles();
        let names_machine = obstacles > self.obstacles.len() && self.machines.len() > 1;
        let advice = if names_machine { ". To leave a machine as it is, pass --skip NAME" } else { "" };
        (obstacles > 0)
            .then(|| format!("nothing was changed, because of {}{advice}", count(obstacles, "obstacle")))
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::Refuse
    }
}

/// A file system of a machine.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    pub device: u64,
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl Disk {
    /// The bytes that are missing to write `needed` ones. By default, the kubelet evicts pods below 5 % of free space.
    pub fn shortfall(self, needed: u64) -> u64 {
        const MARGIN: u64 = 50_000_000;
        let threshold = self.total_bytes / 20;
        let reserve = if self.free_bytes > threshold { threshold } else { 0 };
        (needed + reserve + MARGIN).saturating_sub(self.free_bytes)
    }
}

#[cfg(test)]
mod tests {
    use terminal::Plan as _;

    use super::*;

    fn release(version: &str) -> Release {
        Release { version: version.into(), sha256: format!("sha-{version}"), kubernetes: "v1.37.0".into() }
    }

    /// `machines` is such as `s1:0.4.0 leader:0.4.0 a1:0.3.0:skipped`. Names of agents begin with `a`.
    fn machines(machines: &str, target: &str) -> Vec<Machine> {
        let machine = |text: &str| {
            let words = Vec::from_iter(text.split(':'));
            let role = match &text[..1] {
                "a" => Role::Agent,
                "l" => Role::Leader,
                _ => Role::Server,
            };
            let is_skipped = text.ends_with(":skipped");
            let change = Change {
                from: release(words[1]),
                to: release(target),
                file: "isopod.deb".into(),
                architecture: "amd64".into(),
                is_complete: !text.ends_with(":half"),
            };
            Machine {
                is_skipped,
                change: (!is_skipped).then_some(change),
                ..Machine::new(words[0], role, Some(words[1]))
            }
        };
        machines.split(' ').map(machine).collect()
    }

    fn plan(text: &str, target: &str) -> Plan {
        Plan::new(machines(text, target), &[])
    }

    #[test]
    fn agents_follow_the_servers_up_and_precede_them_down_and_silence_undoes_that_order() {
        for (target, want) in [
            ("0.5.0", "s1+90 s2+60 leader+30 a1+0 a2+0"),
            ("0.4.0", "a1+120 a2+120 s1+90 s2+60 leader+30"),
            ("0.4.10", "s1+90 s2+60 leader+30 a1+0 a2+0"),
        ] {
            let plan = plan("a2:0.4.2 leader:0.4.2 s2:0.4.2 a1:0.4.2 s1:0.4.2", target);
            let trials = plan.trials().into_iter();
            let order = trials.map(|(machine, _, delay)| format!("{}+{}", machine.name, delay.as_secs()));

            assert_eq!(Vec::from_iter(order).join(" "), want);
            assert!(plan.trials().iter().all(|(.., delay)| *delay <= longest_delay(3)));
            assert_eq!(plan.refusal(), None);
        }
    }

    #[test]
    fn no_step_may_lead_to_versions_that_are_too_far_apart() {
        for (cluster, target, refused) in [
            ("s1:0.4.0", "0.6.0", "s1"),
            ("s1:0.4.0 a1:0.3.0", "0.5.0", "s1"),
            ("s1:0.4.0 a1:0.2.0", "0.4.0", ""),
            ("s1:0.5.0 s2:0.4.0 a1:0.4.0", "0.5.0", ""),
            ("s1:0.5.0 s2:0.4.0 a1:0.4.0", "0.4.0", ""),
            ("s1:0.4.0:skipped a1:0.4.0", "0.5.0", "a1"),
            ("s1:0.4.0 a1:0.4.0:skipped", "0.5.0", ""),
            ("s1:0.5.0 a1:0.5.0:skipped", "0.4.0", "s1"),
            ("s1:0.9.0 a1:0.9.0", "1.0.0", ""),
        ] {
            let plan = plan(cluster, target);
            let named = plan.machines.iter().filter(|machine| !machine.obstacles.is_empty());
            assert_eq!(
                String::from_iter(named.map(|machine| &*machine.name)),
                refused,
                "{cluster} to {target}"
            );
        }
    }

    #[test]
    fn a_repetition_does_only_what_is_left() {
        let left = plan("s1:0.5.0 s2:0.5.0:half a1:0.4.0", "0.5.0");
        assert_eq!(Vec::from_iter(left.trials().iter().map(|trial| &*trial.0.name)), ["a1"]);
        assert_eq!(left.machines.iter().filter_map(Machine::work).count(), 2);

        assert!(plan("s1:0.5.0 a1:0.5.0", "0.5.0").is_empty());
    }

    #[test]
    fn builds_of_one_version_are_told_apart() {
        let mut machines = machines("s1:0.4.0 a1:0.4.0", "0.4.0");
        machines[0].change.as_mut().unwrap().to.sha256 = "another build".into();
        let plan = Plan::new(machines, &[]);

        assert_eq!(plan.trials().len(), 1);
        assert!(plan.obstacles[0].starts_with("the files are not of one release"));
    }

    #[test]
    fn a_restart_may_cost_the_quorum_only_where_it_always_would() {
        for (voters, answering, is_noted, is_refused) in [
            (1, 1, true, false),
            (2, 2, true, false),
            (3, 3, false, false),
            (3, 2, false, true),
            (5, 4, false, false),
        ] {
            let member = |number| Server { votes: true, answers: number < answering, ..Server::default() };
            let cluster = Vec::from_iter((0..voters).map(|number| format!("s{number}:0.4.0"))).join(" ");
            let plan = Plan::new(machines(&cluster, "0.5.0"), &Vec::from_iter((0..voters).map(member)));

            assert_eq!(
                (!plan.notes.is_empty(), plan.refusal().is_some()),
                (is_noted, is_refused),
                "{voters}"
            );
        }
    }

    #[test]
    fn a_later_kubernetes_emulates_the_installed_one_during_the_trial() {
        for (kubernetes, want) in [
            ("v1.38.1", "ISOPOD_ON_TRIAL=0.4.0 ISOPOD_EMULATED_VERSION=1.37"),
            ("v1.37.2", "ISOPOD_ON_TRIAL=0.4.0"),
            ("v1.36.0", "ISOPOD_ON_TRIAL=0.4.0"),
        ] {
            let mut change = machines("s1:0.4.0", "0.5.0").remove(0).change.unwrap();
            change.to.kubernetes = kubernetes.into();
            assert_eq!(change.trial_variables().join(" "), want);
        }
    }

    #[test]
    fn the_files_must_not_bring_a_disk_to_the_threshold_of_eviction() {
        const MB: u64 = 1_000_000;
        for (free, missing) in [(2000, 0), (1100, 150), (900, 0), (100, 150)] {
            let disk = Disk { device: 1, total_bytes: 20_000 * MB, free_bytes: free * MB };
            assert_eq!(disk.shortfall(200 * MB), missing * MB, "{free} MB free");
        }
    }
}
