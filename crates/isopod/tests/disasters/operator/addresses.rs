//! Machines get other addresses. Afterwards the same container of the database must serve its files to the network.

use super::Operator;
use crate::cluster::{GUEST, WORKER};
use crate::machine::ask;
use crate::waiting::{until, until_true};

/// No machine begins with it.
const SPARE_ADDRESS: &str = "192.0.2.99";

impl Operator<'_> {
    /// While the agent runs, or else while it starts before its lease has come.
    pub(super) fn move_worker(&mut self, is_lease_late: bool) {
        self.across_change(|operator, _| {
            if is_lease_late {
                operator.cluster.kill_agent();
                operator.machine(WORKER).lose_lease();
                let logged = operator.machine(WORKER).log().len();
                operator.cluster.start_agent();
                until_true("an agent that waits", || {
                    operator.machine(WORKER).log()[logged..].contains("has lost its")
                });
            }

            let is_free =
                |address: &String| operator.cluster.machines.iter().all(|one| one.address != *address);
            let free = (100..200).map(|number| format!("192.0.2.{number}")).find(is_free).unwrap();
            operator.lease(WORKER, &free);
            WORKER
        });
    }

    pub(super) fn swap_workers(&mut self) {
        let (at, _) = self.reach_database();
        let agent = self.invite_guest(at);

        self.across_change(|operator, at| {
            let [of_worker, of_guest] = [WORKER, GUEST].map(|node| operator.machine(node).address.clone());
            operator.lease(WORKER, &of_guest);
            operator.lease(GUEST, &of_worker);
            operator.await_address(at, GUEST);
            GUEST
        });
        self.dismiss_guest(at, agent);
    }

    /// There and back, because the test's clients know the first address.
    pub(super) fn move_server(&mut self) {
        self.mend_to_three();
        self.across_change(|operator, _| {
            let at = operator.any_sound();
            let usual = operator.machine(at).address.clone();
            for address in [SPARE_ADDRESS, &usual] {
                operator.lease(at, address);
                until_true("the exit of a server that has moved", || !operator.machine(at).runs());
                let log = operator.machine(at).log();
                assert!(log.lines().last().unwrap().contains("isopod server rejoin"), "no remedy is named");
                operator.rejoin_known(at);
            }
            WORKER
        });
    }

    fn lease(&mut self, at: usize, address: &str) {
        self.cluster.note(format!("{} gets the address {address}", self.machine(at).name));
        self.cluster.machines[at].lease(address);
        self.owner.follow(self.cluster);
        self.cluster.machines.iter().for_each(|machine| machine.sh("ip neighbour flush dev eth0"));
    }

    /// `change` gets a server that works, and returns the node whose node port is to be asked.
    fn across_change(&mut self, change: impl FnOnce(&mut Self, usize) -> usize) {
        let (at, files) = self.reach_database();
        let start_time = "kubectl -n shop exec db-0 -- awk {print$22} /proc/1/stat";
        let started = until("the database", || self.machine(at).start(start_time).finish());
        self.kubectl(at, "create service nodeport db --tcp 8080 --node-port 30090");

        let entry = change(self, at);
        self.await_address(at, WORKER);

        let (checksum, path) = files.lines().next().unwrap().split_once("  /data").unwrap();
        let url = format!("http://{}:30090{path}", self.machine(entry).address);
        until("the database's file", || match ask(&format!("{url} | md5sum")) {
            answer if answer.starts_with(checksum) => Ok(()),
            answer => Err(answer),
        });
        self.kubectl(at, "exec db-0 -- nslookup -type=a db.shop.svc.cluster.local.");
        assert_eq!(
            until("the database", || self.machine(at).start(start_time).finish()),
            started,
            "it was restarted"
        );
        self.kubectl(at, "delete service db --ignore-not-found");
    }

    /// Waits until the Node and its kubelet's certificate have the machine's address.
    fn await_address(&self, at: usize, node: usize) {
        let machine = self.machine(node);
        until("the node's new address", || {
            let object = self.cluster.api.get(at, &format!("/api/v1/nodes/{}", machine.name))?;
            let listed = &object["status"]["addresses"][0]["address"];
            if *listed == machine.address { Ok(()) } else { Err(listed.to_string()) }
        });

        let request = format!(
            "--cacert {} https://{}:10250/pods",
            machine.data("pki/ca.crt").display(),
            machine.address
        );
        until("the kubelet's new certificate", || match ask(&format!("-w %{{http_code}} {request}")) {
            answer if answer.ends_with("401") => Ok(()),
            answer => Err(answer),
        });
    }
}
