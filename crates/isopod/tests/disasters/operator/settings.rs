//! Changes of the cluster-wide flags, and the check that servers can boot again.

use rand::RngExt;

use super::Operator;
use crate::waiting::until;

impl Operator<'_> {
    /// Changes a flag twice, each time on any server, so that one may be left with an outdated value. Servers with a
    /// fault miss both changes.
    pub(super) fn change_flags(&mut self) {
        self.mend_to_quorum();
        let is_port_range = self.random.random_bool(0.5);
        for _ in 0..2 {
            let number = self.random.random_range(100..1000);
            let (flag, value) = match is_port_range {
                true => ("service-node-port-range", format!("29{number}-32767")),
                false => ("trash-retention", format!("{number}h0m0s")),
            };

            let at = self.any_sound();
            self.run(at, &format!("up --restart --{flag} {value}"));
            self.await_flag(flag, &value);
        }

        for at in self.sound() {
            self.reboot(at);
        }
    }

    /// Every running server must accept its configuration, and one is rebooted. The others keep running, because later
    /// steps must also meet servers that have run for long.
    pub(super) fn assert_servers_can_boot(&mut self) {
        for &at in self.cluster.members.iter().filter(|at| self.machine(**at).runs()) {
            self.cluster.run(at, "config check");
        }

        if self.has_quorum() {
            let at = self.any_sound();
            self.reboot(at);
        }
    }

    fn reboot(&self, at: usize) {
        // Such a server may rightly ask for a rejoin.
        if self.known.damaged.contains(&at) {
            return;
        }

        self.cluster.note(format!("{} reboots", self.machine(at).name));
        self.machine(at).terminate();
        self.cluster.run(at, "up");
        self.cluster.writer.await_write();
    }

    /// Waits until each sound server serves with this value.
    pub(super) fn await_flag(&self, flag: &str, value: &str) {
        for at in self.sound() {
            until(&format!("--{flag} {value}"), || {
                let list = self.cluster.api.get(at, "/isopod/servers")?;
                let own = list.as_array().into_iter().flatten().find(|s| s["name"] == self.machine(at).name);
                match own.is_some_and(|own| own["about"]["settings"][flag] == value) {
                    true => self.cluster.api.get(at, "/readyz"),
                    false => Err(format!("{} reports {list}", self.machine(at).name)),
                }
            });
        }
    }
}
