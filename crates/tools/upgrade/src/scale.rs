//! The numbers that depend on a cluster's size: how many machines restart together, and how often each is called.

use std::time::Duration;

use crate::machine::Machine;

/// A cluster of up to so many machines restarts them one by one.
const SMALL_MACHINES_MAX: usize = 5;
/// A small cluster's machines hear from the command this often. A call that has failed is repeated this soon.
pub const KEEP_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Limits the calls that keep the machines waiting to ten a second, so that their sum is linear in the machines.
const KEEP_INTERVAL_PER_MACHINE: Duration = Duration::from_millis(100);
/// How long a machine that goes back by itself has for its restart, before the next ones begin theirs.
const RESTART_TIME: Duration = Duration::from_secs(20);

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Skipped machines do not count, as they may be off.
    machines: usize,
    servers: usize,
}

impl Scale {
    pub fn of<'a>(machines: impl IntoIterator<Item = &'a Machine>) -> Scale {
        let mut scale = Scale { machines: 0, servers: 0 };
        for machine in machines {
            scale.machines += usize::from(!machine.is_skipped);
            scale.servers += usize::from(machine.is_server());
        }
        scale
    }

    /// Whether the machines restart one by one, and the output has lines for each of them.
    pub fn is_small(self) -> bool {
        self.machines <= SMALL_MACHINES_MAX
    }

    /// The most agents that the command restarts together. As it is a share, the number of batches hardly grows.
    pub fn batch_max(self) -> usize {
        if self.is_small() { 1 } else { (self.machines / 10).max(2) }
    }

    /// How often each machine is told that the command is still there.
    pub fn keep_interval(self) -> Duration {
        (KEEP_INTERVAL_PER_MACHINE * self.machines as u32).max(KEEP_INTERVAL_MIN)
    }

    /// The most agents that go back together when the command has fallen silent.
    pub fn wave_max(self) -> usize {
        (self.machines / 5).max(SMALL_MACHINES_MAX)
    }

    /// The time between two servers or waves that go back by themselves. Their last calls may be an interval apart.
    pub fn stagger(self) -> Duration {
        self.keep_interval() + RESTART_TIME
    }

    /// What the first machines to go back wait beyond the timeout, to make up for rarer calls.
    pub fn shortest_delay(self) -> Duration {
        self.keep_interval() - KEEP_INTERVAL_MIN
    }

    /// No machine waits longer than this beyond the timeout for a command that has fallen silent.
    pub fn longest_delay(self) -> Duration {
        let waves = self.machines.div_ceil(self.wave_max()).max(1);
        self.shortest_delay() + self.stagger() * (self.servers + waves) as u32
    }
}
