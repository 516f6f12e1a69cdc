//! Decides whether packets get to one pod range of another node. Pure.
//!
//! A range is unreachable only if nothing in it answers. Forwarding is broken only if probes of arrival are answered
//! while those of forwarding are not. So it is no fault if a firewall drops one kind of probe, or if the rules that
//! answer them were flushed.
//!
//! Broken forwarding is reported, but diverts no traffic: the firewall may still forward the ports that visitors use.

use std::net::SocketAddr;

use super::probes::{Network, Path, Probe};
use super::ring::NodeId;
use super::tally::{Standing, Tally};
use crate::fault::Fault;
use crate::gateway::{ARRIVAL_PORT, FORWARDING_PORT};
use crate::targets::PodRange;

/// These outlast flannel's repair of a firewall that was reloaded.
const CHECKS_TO_FAULT: u32 = 12;

#[derive(Clone)]
pub struct Range {
    pub target: PodRange,
    tally: Tally,
    /// Whether flannel's rules have ever answered.
    is_proven: bool,
    /// Checks since any answer, including those that could not be sent.
    checks_without_answer: u32,
    /// Checks since flannel's rules last answered.
    checks_without_handshake: u32,
    /// Probes that have arrived since one was forwarded.
    unforwarded: u32,
    last_forwarded: Option<u64>,
}

impl Range {
    pub fn new(target: PodRange) -> Range {
        Range {
            target,
            tally: Tally::default(),
            is_proven: false,
            checks_without_answer: 0,
            checks_without_handshake: 0,
            unforwarded: 0,
            last_forwarded: None,
        }
    }

    /// Takes over the verdict of the previous process.
    pub fn resume_loss(&mut self) {
        self.is_proven = true;
        self.tally.standing = Standing::Silent;
    }

    /// While all is well, this sends a single probe.
    pub fn check(&mut self, node: NodeId, is_host_suspected: bool, network: &mut impl Network) {
        let family = self.target.family();
        let gateway = self.target.gateway;
        let connect = |port| Probe::Connect(SocketAddr::new(gateway, port));

        let sent_tcp = network.send(node, Path::Forwarding(family), connect(FORWARDING_PORT));
        let mut sent_ping = false;
        if is_host_suspected || self.awaits_forwarding() {
            sent_ping = network.send(node, Path::Input(family), Probe::Ping(gateway));
            if sent_tcp {
                network.send(node, Path::Arrival(family), connect(ARRIVAL_PORT));
            }
        }

        self.tally.note_check(sent_tcp && sent_ping);
        self.checks_without_answer = self.checks_without_answer.saturating_add(1);
        self.checks_without_handshake = self.checks_without_handshake.saturating_add(1);
    }

    pub fn note_answer(&mut self, path: Path, round: u64) {
        self.tally.note_answer(round);
        self.checks_without_answer = 0;

        match path {
            Path::Forwarding(_) => {
                self.is_proven = true;
                self.checks_without_handshake = 0;
                self.unforwarded = 0;
                self.last_forwarded = Some(round);
            }
            Path::Arrival(_) if self.last_forwarded != Some(round) => {
                self.is_proven = true;
                self.checks_without_handshake = 0;
                self.unforwarded = self.unforwarded.saturating_add(1);
            }
            _ => {}
        }
    }

    /// After a reboot, the pod network answers while the EndpointSlices still list pods that are gone. The range then
    /// returns slowly, which gives the kubelet time to report.
    pub fn judge(&mut self, round: u64, may_be_booting: bool) {
        self.tally.judge(round);
        if may_be_booting && self.tally.is_mute() {
            self.tally.returns_slowly = true;
        }
    }

    fn awaits_forwarding(&self) -> bool {
        self.checks_without_handshake > 0 || self.unforwarded > 0
    }

    /// The number of failed checks, if the verdict may be about to change.
    pub fn doubt(&self) -> Option<u32> {
        let is_undecided = self.awaits_forwarding()
            && self.checks_without_handshake <= CHECKS_TO_FAULT
            && self.fault().is_none();
        self.tally.doubt().or(is_undecided.then_some(0))
    }

    /// Whether the range used to work and has stopped, so that traffic should avoid it.
    pub fn is_lost(&self) -> bool {
        self.is_proven && self.tally.standing == Standing::Silent
    }

    pub fn is_suspect(&self) -> bool {
        self.tally.is_suspect()
    }

    /// Whether the range used to work, and now fails in a way that is worth a hint.
    pub fn is_failing(&self) -> bool {
        self.is_proven && (self.tally.is_failing() || self.fault().is_some())
    }

    /// Whether it answers, and further checks would show no more.
    pub fn is_reached(&self) -> bool {
        self.fault().is_none()
            && (self.last_forwarded.is_some() || self.checks_without_handshake > CHECKS_TO_FAULT)
    }

    /// What is wrong, even if the range has never worked.
    pub fn fault(&self) -> Option<Fault> {
        if self.tally.is_mute() {
            Some(Fault::Unreachable)
        } else if self.checks_without_answer > CHECKS_TO_FAULT {
            Some(if self.tally.failed_checks > 0 { Fault::Unreachable } else { Fault::NotSent })
        } else {
            (self.unforwarded >= CHECKS_TO_FAULT).then_some(Fault::NotForwarded)
        }
    }
}
