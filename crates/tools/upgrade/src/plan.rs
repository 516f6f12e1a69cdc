//! Decides from what the machines report which of them change, in which order, and what stands in the way.

use std::collections::BTreeSet;
use std::time::Duration;

use erased::Sort;
use membership::members::Server;
use serde::Serialize;
use terminal::{WithoutTerminal, count};
use why::words::list;

use crate::batches::{self, ServingSets};
use crate::machine::{Change, Machine, numbers};
use crate::scale::Scale;
use crate::summary::{self, Group};

/// One machine's part in a batch.
#[derive(Clone, Copy)]
pub struct Step<'a> {
    pub machine: &'a Machine,
    pub change: &'a Change,
    /// How long a machine on trial waits beyond the timeout for a command that has fallen silent.
    pub delay: Duration,
}

impl<'a> Step<'a> {
    pub fn name(&self) -> &'a str {
        &self.machine.name
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// In the order in which they restart, except that agents may overtake each other to fill a batch.
    pub machines: Vec<Machine>,
    /// Those of the whole cluster.
    pub obstacles: Vec<String>,
    pub notes: Vec<String>,
    #[serde(skip)]
    pub sets: ServingSets,
}

impl Plan {
    /// `members` are those of the replicated store. A single server has none.
    pub fn new(mut machines: Vec<Machine>, members: &[Server]) -> Plan {
        sort(&mut machines);
        add_skew(&mut machines);

        let mut plan =
            Plan { machines, obstacles: Vec::new(), notes: Vec::new(), sets: ServingSets::default() };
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
                 or remove them with isopod server delete"
            ));
        }
    }

    pub fn scale(&self) -> Scale {
        Scale::of(&self.machines)
    }

    /// The batches of the machines that get a trial, in order. The steps' delays undo that order when the command has
    /// fallen silent: servers go back one by one, and agents in waves.
    pub fn trials(&self) -> Vec<Vec<Step<'_>>> {
        let scale = self.scale();
        let mut batches = self.batches(Change::needs_trial);

        let mut delay = scale.shortest_delay();
        let mut room_in_wave = scale.wave_max();
        for step in batches.iter_mut().flatten().rev() {
            if step.machine.is_server() || room_in_wave == 0 {
                delay += scale.stagger();
                room_in_wave = scale.wave_max();
            }
            room_in_wave = if step.machine.is_server() { 0 } else { room_in_wave - 1 };
            step.delay = delay;
        }
        batches
    }

    /// The batches of the machines that install the release, in order. They begin small again, as no trial has run the
    /// installer.
    pub fn installations(&self) -> Vec<Vec<Step<'_>>> {
        self.batches(Change::needs_installation)
    }

    fn batches(&self, takes_part: fn(&Change) -> bool) -> Vec<Vec<Step<'_>>> {
        let machines: Vec<&Machine> =
            self.machines.iter().filter(|machine| machine.work().is_some_and(takes_part)).collect();
        let batches = batches::split(&machines, self.scale(), &self.sets).into_iter().map(|batch| {
            let steps = batch.into_iter();
            steps
                .filter_map(|machine| Some(Step { machine, change: machine.work()?, delay: Duration::ZERO }))
                .collect()
        });
        batches.collect()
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

/// What happens to a machine, as a predicate in the singular or the plural.
fn describe_step(machine: &Machine, is_plural: bool) -> Option<String> {
    let [is, goes, finishes_its, has] =
        if is_plural { ["are", "go", "finish their", "have"] } else { ["is", "goes", "finishes its", "has"] };
    Some(match &machine.change {
        _ if machine.is_skipped => format!("{is} skipped"),
        None => return None,
        Some(Change { from, to, file, .. }) if from.sha256 != to.sha256 => {
            format!("{goes} from {from} to {to}, with {file}")
        }
        Some(Change { to, is_complete: false, .. }) => format!("{finishes_its} installation of {to}"),
        Some(Change { to, .. }) => format!("{has} {to} already"),
    })
}

impl Plan {
    /// A line for each machine. In a large cluster, agents with the same step share a line.
    fn step_lines(&self) -> Vec<String> {
        let is_small = self.scale().is_small();
        let mut lines = Vec::new();
        for run in self.machines.chunk_by(|one, next| !is_small && !one.is_server() && !next.is_server()) {
            let steps =
                run.iter().filter_map(|machine| Some((machine.name.as_str(), describe_step(machine, true)?)));
            for Group { names, text } in summary::group(steps) {
                let first = run.iter().find(|machine| machine.name == names[0]);
                if names.len() > 1 {
                    lines.push(format!("  - Agents {} {text}.", list(names)));
                } else if let Some(step) = first.and_then(|machine| describe_step(machine, false)) {
                    let role = if run[0].is_server() { "Server" } else { "Agent" };
                    lines.push(format!("  - {role} {} {step}.", names[0]));
                }
            }
        }
        lines
    }

    /// Machines with the same obstacle share a line.
    fn obstacle_lines(&self) -> Vec<String> {
        let obstacles = self.machines.iter().flat_map(|machine| {
            machine.obstacles.iter().map(|obstacle| (machine.name.as_str(), obstacle.clone()))
        });
        let groups = summary::group(obstacles).into_iter();
        let lines = groups.map(|group| format!("  ! {}: {}", list(group.names), group.text));

        let mut lines = summary::shorten(lines.collect(), "obstacle");
        lines.extend(self.obstacles.iter().map(|obstacle| format!("  ! {obstacle}")));
        lines
    }
}

impl terminal::Plan for Plan {
    fn lines(&self) -> Vec<String> {
        let mut lines = self.step_lines();
        if self.count_obstacles() == 0 && !self.is_empty() {
            let order = match self.trials().iter().map(Vec::len).max() {
                None => None,
                Some(1) => Some("in this order".to_owned()),
                Some(largest) => Some(format!("in batches that grow to {largest} agents")),
            };
            lines.extend(order.map(|order| {
                format!("The machines try the release {order}. It is installed once all have passed.")
            }));
            lines.extend(self.notes.iter().cloned());
        }

        lines.extend(self.obstacle_lines());
        lines
    }

    fn is_empty(&self) -> bool {
        self.machines.iter().all(|machine| machine.work().is_none())
    }

    fn refusal(&self) -> Option<String> {
        let obstacles = self.count_obstacles();
        let names_machine = obstacles > self.obstacles.len() && self.machines.len() > 1;
        let advice = match (names_machine, self.scale().is_small()) {
            (false, _) => "",
            (true, true) => ". To leave a machine as it is, pass --skip NAME",
            (true, false) => ". To leave a machine as it is, pass --skip NAME. --dry-run -o json names all",
        };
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
    use crate::machine::{Release, Role};

    fn release(version: &str) -> Release {
        Release { version: version.into(), sha256: format!("sha-{version}"), kubernetes: "v1.37.0".into() }
    }

    /// `machines` is such as `s1:1.2.0 leader:1.2.0 a1:1.1.0:skipped`. Names of agents begin with `a`.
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
            let steps = plan.trials().concat();
            let order = steps.iter().map(|step| format!("{}+{}", step.name(), step.delay.as_secs()));

            assert_eq!(Vec::from_iter(order).join(" "), want);
            assert!(steps.iter().all(|step| step.delay <= plan.scale().longest_delay()));
            assert_eq!(plan.refusal(), None);
        }
    }

    #[test]
    fn a_large_cluster_goes_back_by_itself_in_waves_that_do_not_overlap() {
        for agents in [20, 497] {
            let plan = Plan::new(crate::fake::machines(3, agents), &[]);
            let (scale, steps) = (plan.scale(), plan.trials().concat());
            let waves: Vec<_> = steps.chunk_by(|one, next| one.delay == next.delay).collect();

            assert!(waves[..3].iter().all(|wave| wave.len() == 1 && wave[0].machine.is_server()));
            assert!(waves.iter().all(|wave| wave.len() <= (steps.len() / 5).max(5)));
            assert!(waves.windows(2).all(|pair| pair[0][0].delay > pair[1][0].delay + scale.keep_interval()));
            assert!(steps[0].delay <= scale.longest_delay());
        }
    }

    #[test]
    fn a_small_plan_has_a_line_for_each_machine_and_a_large_one_stays_short() {
        let small = plan("s1:0.4.0 a1:0.4.0 a2:0.4.0 a3:0.4.0:skipped", "0.5.0").lines();
        assert_eq!(small[2], "  - Agent a2 goes from 0.4.0 (sha-0.4.) to 0.5.0 (sha-0.5.), with isopod.deb.");
        assert_eq!(small[3], "  - Agent a3 is skipped.");
        assert!(small[4].contains("in this order"));

        let mut large = Plan::new(crate::fake::machines(3, 497), &[]);
        let lines = large.lines();
        assert_eq!(lines.len(), 5, "{lines:#?}");
        assert!(
            lines[3].starts_with("  - Agents a001, ") && lines[3].contains(" more go from "),
            "{lines:#?}"
        );
        assert!(lines[4].contains("grow to 50 agents"));

        for (number, machine) in large.machines.iter_mut().enumerate() {
            let is_off = number < 300;
            let obstacle =
                if is_off { format!("see node/{}", machine.name) } else { format!("free {number} MB") };
            machine.obstacles.push(obstacle);
        }
        let lines = large.lines();
        assert!(lines.len() < 30 && lines.iter().all(|line| line.len() < 200), "{lines:#?}");
        assert_eq!(lines.last().unwrap(), "  and 181 more obstacles");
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
        assert_eq!(Vec::from_iter(left.trials().concat().iter().map(Step::name)), ["a1"]);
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
