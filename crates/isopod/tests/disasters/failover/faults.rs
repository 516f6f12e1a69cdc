//! What an event does to the machines, and how that ends.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};

use super::network::NetworkFault;
use super::runbook;
use super::stage::Stage;
use crate::machine::{self, Machine};
use crate::waiting::until;

const MILD_STARVATION_LASTS: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Death,
    /// Meanwhile, the other machines cannot reach the registry.
    DeathWithoutImage,
    /// A server dies, and a newly installed one takes its place.
    Loss,
    /// Of all servers but the witness.
    DeathOfTwo,
    /// All machines lose power, and the agent boots first.
    Blackout,
    /// All machines lose power with synced disks, and the agent boots last.
    SyncedBlackout,
    /// All machines lose power, and all but the victim boot at once.
    BlackoutWithStraggler,
    /// All processes stop, also those of pods. The kernel still answers.
    Hang,
    HungIngress,
    /// The processes outside pods get hardly any processor time.
    Starvation,
    Network(NetworkFault),
    StalledDisk,
    FullDisk,
    /// By the manual's runbook.
    Reboot,
    RebootOfAll,
    /// `isopod down` on a machine that stays on.
    Down,
    /// Isopod ends, and its pods go on.
    Stop,
    RollingUpdates,
    /// Each machine in turn restarts with a copy of the program.
    Upgrade,
}

impl Fault {
    pub fn inject(self, stage: &mut Stage<'_>, victim: usize) {
        let layout = stage.layout;
        let machines = &stage.cluster.machines;
        let machine = &machines[victim];
        match self {
            Fault::Death | Fault::Loss | Fault::DeathOfTwo | Fault::Blackout => {}
            Fault::DeathWithoutImage => {
                layout.nodes.iter().for_each(|at| machines[*at].drop_packets("output", "tcp dport 5000"));
            }
            Fault::SyncedBlackout => layout.nodes.iter().for_each(|at| machines[*at].disk.sync()),
            Fault::BlackoutWithStraggler => {
                switch_off(stage, layout.nodes);
                return stage.boot(&layout.nodes_but(victim));
            }
            Fault::Hang => machine.signal_all(Signal::SIGSTOP),
            Fault::HungIngress => stop_ingress(machine),
            Fault::Starvation => {
                machine.limit_processor(Some(5));
                std::thread::sleep(MILD_STARVATION_LASTS);
                machine.limit_processor(Some(1));
            }
            Fault::Network(fault) => fault.inject(stage, victim),
            Fault::StalledDisk => machine.disk.stall(),
            Fault::FullDisk => machine.disk.fill(),
            Fault::Reboot => runbook::follow(stage, victim),
            Fault::RebootOfAll => reboot_all(stage, victim),
            Fault::Down => {
                stage.cluster.run(victim, "down");
            }
            Fault::Stop => machine.terminate(),
            Fault::RollingUpdates => roll_out(stage),
            Fault::Upgrade => upgrade(stage),
        }

        switch_off(stage, &self.dead(stage, victim));
    }

    pub fn mend(self, stage: &mut Stage<'_>, victim: usize) {
        let machine = &stage.cluster.machines[victim];
        match self {
            Fault::Loss => replace(stage, victim),
            Fault::Hang | Fault::HungIngress => machine.signal_all(Signal::SIGCONT),
            Fault::Starvation => machine.limit_processor(None),
            Fault::Network(fault) => fault.mend(stage),
            Fault::StalledDisk => machine.disk.resume(),
            Fault::FullDisk => machine.disk.free(),
            Fault::Down | Fault::Stop => stage.cluster.start_again(victim),
            _ => stage.boot(&self.dead(stage, victim)),
        }
    }

    /// Ends what the applications had to recover in spite of.
    pub fn clean_up(self, stage: &Stage<'_>) {
        if self == Fault::DeathWithoutImage {
            stage.layout.nodes.iter().for_each(|at| stage.cluster.machines[*at].reconnect());
        }
    }

    /// Whether Kubernetes itself may delete the pods of a node, although the fault ends within their tolerations.
    pub fn deletes_pods(self, stage: &Stage<'_>, victim: usize, node: usize) -> bool {
        match self {
            Fault::Loss | Fault::Reboot | Fault::FullDisk => node == victim,
            Fault::RebootOfAll => stage.layout.nodes.len() > 1,
            _ => false,
        }
    }

    /// Whether servers with a working link may find the victim dead, so that its stateless pods move.
    pub fn may_silence_victim(self) -> bool {
        use NetworkFault::{CableOut, CutOff, Deafness, Flapping, LatePort};
        matches!(
            self,
            Fault::Death
                | Fault::DeathWithoutImage
                | Fault::Loss
                | Fault::Blackout
                | Fault::SyncedBlackout
                | Fault::BlackoutWithStraggler
                | Fault::Hang
                | Fault::Down
                | Fault::Network(CableOut | Flapping | LatePort | CutOff | Deafness)
        )
    }

    /// The machines that may serve nothing for a while.
    pub fn disabled(self, stage: &Stage<'_>, victim: usize) -> Vec<usize> {
        match self {
            Fault::HungIngress
            | Fault::RollingUpdates
            | Fault::Upgrade
            | Fault::Network(NetworkFault::Firewall) => Vec::new(),
            Fault::RebootOfAll => stage.layout.nodes.to_vec(),
            _ => vec![victim],
        }
    }

    /// The causes by which the cluster's list of problems may name it.
    pub fn causes(self) -> &'static [&'static str] {
        match self {
            Fault::Death
            | Fault::Loss
            | Fault::BlackoutWithStraggler
            | Fault::Down
            | Fault::Stop
            | Fault::Hang
            | Fault::Network(NetworkFault::CutOff | NetworkFault::Deafness) => &["server-down", "node-down"],
            Fault::DeathOfTwo => &["no-quorum"],
            Fault::Network(NetworkFault::FirewallWithoutVxlan | NetworkFault::NoIpv6Vxlan) => {
                &["pod-network"]
            }
            Fault::StalledDisk => &["disk-stalled", "server-stalled"],
            Fault::FullDisk => &["disk-full"],
            // There is no server to ask, nothing is wrong, or the fault can be over before anybody asks.
            _ => &[],
        }
    }

    /// The machines that are without power until the repair, in the order of their return.
    fn dead(self, stage: &Stage<'_>, victim: usize) -> Vec<usize> {
        let layout = stage.layout;
        match self {
            Fault::Death | Fault::DeathWithoutImage | Fault::Loss | Fault::BlackoutWithStraggler => {
                vec![victim]
            }
            Fault::DeathOfTwo => layout.servers().iter().copied().filter(|at| *at != stage.witness).collect(),
            Fault::Blackout => layout.nodes.iter().copied().rev().collect(),
            Fault::SyncedBlackout => layout.nodes.to_vec(),
            _ => Vec::new(),
        }
    }
}

fn switch_off(stage: &Stage<'_>, machines: &[usize]) {
    machine::switch_off(&Vec::from_iter(machines.iter().map(|at| &stage.cluster.machines[*at])));
}

fn stop_ingress(machine: &Machine) {
    let mut proxies = machine.processes();
    proxies.retain(|pid| {
        std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"isopod-ingress"))
    });

    assert!(!proxies.is_empty(), "{} runs no Ingress proxy", machine.name);
    proxies.into_iter().for_each(|pid| kill(pid, Signal::SIGSTOP).expect("stop the Ingress proxy"));
}

/// "A server is lost" of docs/guides/recovery.md. The new server has no configuration, and inherits the cluster's.
fn replace(stage: &mut Stage<'_>, victim: usize) {
    stage.cluster.run(stage.witness, &format!("server delete {}", stage.name(victim)));
    stage.cluster.members.retain(|at| *at != victim);

    let machine = &stage.cluster.machines[victim];
    machine.switch_on();
    machine.reinstall();
    super::stage::equip(machine);
    stage.cluster.join_server(victim);
}

fn reboot_all(stage: &mut Stage<'_>, first: usize) {
    let order = [vec![first], stage.layout.nodes_but(first)].concat();
    // The single pod then moves exactly twice in both clusters, whatever their schedulers prefer.
    stage.allow("single", &order[..order.len().min(2)]);

    for at in order {
        stage.meet();
        runbook::follow(stage, at);
    }
}

fn roll_out(stage: &Stage<'_>) {
    for round in 1..=5 {
        stage.kubectl(&format!("set env deployment/web deployment/single ROUND={round}"));
        stage.kubectl("rollout status deployment/web");
        stage.kubectl("rollout status deployment/single");
    }
}

fn upgrade(stage: &mut Stage<'_>) {
    let cluster = &mut *stage.cluster;
    let copy = cluster.directory.join("isopod");
    std::fs::copy(&cluster.machines[0].program, &copy).expect("copy the program");

    for &at in stage.layout.nodes {
        cluster.machines[at].terminate();
        cluster.machines[at].program.clone_from(&copy);
        cluster.start_again(at);
        until("healthy servers", || cluster.health());
    }
}
