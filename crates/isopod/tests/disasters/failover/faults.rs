//! What an event does to the machines, and how that ends.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::stage::{NODES, SERVERS, Stage};
use crate::cluster::WORKER;
use crate::machine::{self, Machine};
use crate::waiting::until;

/// Until a node's pods have answered probes, its peers cannot distinguish a broken tunnel from a firewall.
const PODS_ARE_PROBED_AFTER: Duration = Duration::from_secs(6);
const PEERS: &str = "192.0.2.10-192.0.2.19";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Death,
    /// Of all servers but the witness.
    DeathOfTwo,
    /// All machines lose power, and the agent boots first.
    Blackout,
    /// All machines lose power with synced disks, and the agent boots last.
    SyncedBlackout,
    /// All processes stop, also those of pods. The kernel still answers.
    Hang,
    /// No IP packet passes between the victim and the other nodes. Visitors still reach it.
    CutOff,
    /// Likewise, but only towards the victim.
    Deafness,
    NoVxlan,
    StalledDisk,
    FullDisk,
    /// A drain, `isopod down`, and then no power.
    Drain,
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
        let machine = &stage.cluster.machines[victim];
        let from_peers = format!("iifname eth0 ip saddr {PEERS}");
        match self {
            Fault::Death | Fault::DeathOfTwo | Fault::Blackout => {}
            Fault::SyncedBlackout => NODES.iter().for_each(|at| stage.cluster.machines[*at].disk.sync()),
            Fault::Hang => machine.signal_all(Signal::SIGSTOP),
            Fault::CutOff => {
                machine.drop_packets("prerouting", &from_peers);
                for peer in NODES.into_iter().filter(|at| *at != victim) {
                    stage.cluster.machines[peer]
                        .drop_packets("prerouting", &format!("ip saddr {}", machine.address));
                }
            }
            Fault::Deafness => machine.drop_packets("prerouting", &from_peers),
            Fault::NoVxlan => {
                std::thread::sleep(PODS_ARE_PROBED_AFTER);
                machine.drop_packets("input", "udp dport 8472");
                machine.drop_packets("output", "udp dport 8472");
            }
            Fault::StalledDisk => machine.disk.stall(),
            Fault::FullDisk => machine.disk.fill(),
            Fault::Drain => {
                stage.kubectl(&format!("drain {} --ignore-daemonsets", machine.name));
                stage.cluster.run(victim, "down");
                machine.disk.sync();
            }
            Fault::Down => {
                stage.cluster.run(victim, "down");
            }
            Fault::Stop => stage.cluster.machines[victim].terminate(),
            Fault::RollingUpdates => roll_out(stage),
            Fault::Upgrade => upgrade(stage),
        }

        let dead: Vec<&Machine> =
            self.dead(stage, victim).iter().map(|at| &stage.cluster.machines[*at]).collect();
        machine::switch_off(&dead);
    }

    pub fn mend(self, stage: &mut Stage<'_>, victim: usize) {
        boot(stage, &self.dead(stage, victim));

        let machine = &stage.cluster.machines[victim];
        match self {
            Fault::Hang => machine.signal_all(Signal::SIGCONT),
            Fault::CutOff => NODES.iter().for_each(|at| stage.cluster.machines[*at].reconnect()),
            Fault::Deafness | Fault::NoVxlan => machine.reconnect(),
            Fault::StalledDisk => machine.disk.resume(),
            Fault::FullDisk => machine.disk.free(),
            Fault::Drain => stage.kubectl(&format!("uncordon {}", machine.name)),
            Fault::Down | Fault::Stop => stage.cluster.start_again(victim),
            _ => {}
        }
    }

    /// Whether the sites' pods may be deleted although the fault is mended within their tolerations.
    pub fn deletes_pods(self) -> bool {
        matches!(self, Fault::Drain | Fault::RollingUpdates | Fault::FullDisk)
    }

    /// The causes by which the cluster's list of problems may name it.
    pub fn causes(self) -> &'static [&'static str] {
        match self {
            Fault::Death
            | Fault::Drain
            | Fault::Down
            | Fault::Stop
            | Fault::Hang
            | Fault::CutOff
            | Fault::Deafness => &["server-down", "node-down"],
            Fault::DeathOfTwo => &["no-quorum"],
            Fault::NoVxlan => &["pod-network"],
            Fault::StalledDisk => &["disk-stalled", "server-stalled"],
            Fault::FullDisk => &["disk-full"],
            // There is no server to ask, or nothing wrong.
            Fault::Blackout | Fault::SyncedBlackout | Fault::RollingUpdates | Fault::Upgrade => &[],
        }
    }

    /// The machines that lose power, in the order of their return.
    fn dead(self, stage: &Stage<'_>, victim: usize) -> Vec<usize> {
        match self {
            Fault::Death | Fault::Drain => vec![victim],
            Fault::DeathOfTwo => SERVERS.into_iter().filter(|at| *at != stage.witness).collect(),
            Fault::Blackout => NODES.into_iter().rev().collect(),
            Fault::SyncedBlackout => NODES.to_vec(),
            _ => Vec::new(),
        }
    }
}

/// Servers start together, because each waits for a quorum.
fn boot(stage: &mut Stage<'_>, machines: &[usize]) {
    for group in machines.chunk_by(|one, next| *one != WORKER && *next != WORKER) {
        group.iter().for_each(|at| stage.cluster.machines[*at].switch_on());
        if group == [WORKER] {
            stage.cluster.start_agent();
            continue;
        }

        let commands: Vec<_> = group.iter().map(|at| stage.cluster.start(*at, "up")).collect();
        for command in commands {
            stage.cluster.finish(command).unwrap_or_else(|why| panic!("isopod up failed:\n{why}"));
        }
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

    for at in NODES {
        cluster.machines[at].terminate();
        cluster.machines[at].program.clone_from(&copy);
        cluster.start_again(at);
        until("healthy servers", || cluster.health());
    }
}
