//! What makes a cluster slow or confused, and stops no server: bad links, a wrong clock and a greedy client.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use rand::RngExt;
use serde_json::{Value, json};

use super::Operator;
use crate::api::Api;
use crate::machine::{Quality, sh};
use crate::progress::{self, Progress};
use crate::waiting::{until, within};
use crate::{problems, workloads};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// A frame passes two cables on its way to another server, and two on its way back.
const CABLES_OF_ROUND_TRIP: u32 = 4;
const NARROW_BITS_PER_SECOND: u32 = 4_000_000;
/// The large writes of one step. More would fill a server's small disk.
const LARGE_WRITES_MAX: usize = 100;
/// Each large write fits into a narrow link's queue, and together they take a third of its rate. A server whose link
/// cannot carry the cluster's writes only falls behind.
const LARGE_WRITE_BYTES: usize = 32 << 10;
const PAUSE_BETWEEN_LARGE_WRITES: Duration = Duration::from_millis(200);
const UNREAD_WATCHES: usize = 300;
/// The API's address, in a second network that only the servers and the clients have.
const API_ADDRESS: &str = "198.51.100.100";
const ADDRESS_MOVES_WITHIN: Duration = Duration::from_secs(30);

impl Operator<'_> {
    /// Puts all machines up to 300 ms of round trip apart, with jitter and loss. That lasts for the later steps.
    pub(super) fn slow_links_down(&mut self) {
        self.mend_to_three();
        let quality = Quality {
            delay: Duration::from_millis(self.random.random_range(40..=70)),
            jitter: Duration::from_millis(self.random.random_range(0..=10)),
            loss: 0.01,
            bits_per_second: None,
        };
        self.cluster.note(format!("all links: {quality:?}"));

        self.known.links = Some(quality);
        self.restore_links();
        self.progress().assert_served(self.cluster);
    }

    /// Gives each machine the cable that [`super::Situation::links`] asks for.
    pub(super) fn restore_links(&mut self) {
        for machine in &self.cluster.machines {
            machine.replace_cable(self.known.links, self.random.random());
        }
    }

    /// One server has a narrow link, while a client writes large objects through any server.
    pub(super) fn narrow_link(&mut self) {
        self.mend_to_three();
        let (narrow, through) = (self.any_sound(), self.any_sound());
        let quality =
            Quality { bits_per_second: Some(NARROW_BITS_PER_SECOND), ..self.known.links.unwrap_or_default() };
        self.cluster.note(format!("the link of {}: {quality:?}", self.machine(narrow).name));

        let seed = self.random.random();
        self.machine(narrow).replace_cable(Some(quality), seed);
        let large = self.large_config_map("bulk", LARGE_WRITE_BYTES);
        workloads::create(self.cluster, CONFIG_MAPS, &large);

        // A full queue adds to each way, in both directions.
        let progress = Progress::begin(self.cluster, self.round_trip() + Duration::from_millis(400));
        let writer = progress::account(self.cluster, "bulk", Duration::from_secs(30));
        let is_done = &AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(move || write_again_and_again(&writer, through, "bulk", is_done));
            progress.assert_served(self.cluster);
            is_done.store(true, Ordering::Relaxed);
        });

        self.restore_links();
        self.delete_config_map("bulk");
    }

    /// The API's address is in a second network, and its holder loses the link to that network.
    pub(super) fn lose_second_link(&mut self) {
        self.mend_to_three();
        sh("ip link add second up type bridge; ip address add 198.51.100.1/24 dev second");
        let members = self.cluster.members.clone();
        for &at in &members {
            self.machine(at).add_card("second", &format!("198.51.100.{}/24", 10 + at));
        }

        let at = self.any_sound();
        self.run(at, &format!("up --restart --api-vip {API_ADDRESS}"));
        self.await_flag("api-vip", API_ADDRESS);
        let kubeconfig = self.machine(at).home.join("kubeconfig");
        let address =
            Api::at_address(format!("https://{API_ADDRESS}:6443"), kubeconfig, Duration::from_secs(3));
        until("the API's address", || address.get(0, "/readyz"));

        let holder = until("the holder of the API's address", || {
            let mut holders = members.iter().filter(|at| self.machine(**at).has_address(API_ADDRESS));
            holders.next().filter(|_| holders.next().is_none()).copied().ok_or("none, or several".to_owned())
        });
        let progress = self.progress();
        self.cluster.note(format!("{} loses its second link", self.machine(holder).name));
        sh(&format!("ip link set second-{} down", self.machine(holder).name));

        within(ADDRESS_MOVES_WITHIN, || address.get(0, "/readyz")).expect("the API's address stays away");
        progress.assert_served(self.cluster);

        self.run(at, "up --restart --api-vip none");
        for &at in &members {
            until("the end of the API's address", || {
                let flags = self.cluster.api.get(at, "/flagz")?.to_string();
                if flags.contains(API_ADDRESS) { Err(flags) } else { self.cluster.api.get(at, "/readyz") }
            });
            sh(&format!("ip link delete second-{}", self.machine(at).name));
        }
        sh("ip link delete second");
    }

    /// One server's clock is minutes ahead or behind. The cluster goes on, and names that server.
    pub(super) fn skew_clock(&mut self) {
        self.mend_to_three();
        let at = self.any_sound();
        let seconds = self.random.random_range(120..=600) * if self.random.random_bool(0.5) { 1 } else { -1 };
        self.cluster.note(format!("the clock of {} is off by {seconds} s", self.machine(at).name));

        self.machine(at).terminate();
        let started = self.cluster.finish(self.machine(at).start_with_clock("up", seconds));
        started.unwrap_or_else(|why| panic!("isopod up failed with a wrong clock:\n{why}"));
        self.progress().assert_served(self.cluster);

        let other = *self.cluster.members.iter().find(|other| **other != at).expect("another server");
        let name = self.machine(at).name;
        until("the problem", || problems::include(self.machine(other), &["wrong-clock"], Some(name)));

        self.machine(at).terminate();
        self.cluster.run(at, "up");
    }

    /// A client opens many watches of a large object on one server, and reads none of them.
    pub(super) fn serve_greedy_client(&mut self) {
        self.mend_to_three();
        let at = self.any_sound();
        let large = self.large_config_map("greedy", 500 << 10);
        workloads::create(self.cluster, CONFIG_MAPS, &large);

        let progress = self.progress();
        let greedy = progress::account(self.cluster, "greedy", Duration::from_secs(30));
        until("the client's rights", || greedy.get(at, &format!("{CONFIG_MAPS}/kube-root-ca.crt")));
        self.cluster.note(format!("a client reads none of its watches on {}", self.machine(at).name));

        let watch = format!("{CONFIG_MAPS}?watch=true");
        greedy.leaving_unread(at, &watch, UNREAD_WATCHES, || progress.assert_served(self.cluster));
        self.delete_config_map("greedy");
    }

    fn round_trip(&self) -> Duration {
        let Quality { delay, jitter, .. } = self.known.links.unwrap_or_default();
        (delay + jitter) * CABLES_OF_ROUND_TRIP
    }

    fn progress(&self) -> Progress {
        Progress::begin(self.cluster, self.round_trip())
    }

    /// A ConfigMap that compression does not shrink much.
    fn large_config_map(&mut self, name: &str, bytes: usize) -> Value {
        let noise: Vec<u8> = (0..bytes * 3 / 4).map(|_| self.random.random()).collect();
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
            "data": {"noise": BASE64_STANDARD.encode(noise)}})
    }

    fn delete_config_map(&self, name: &str) {
        let path = format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3D{name}");
        until("the deletion", || self.cluster.api.call(self.cluster.members[0], "DELETE", &path, None));
    }
}

/// Changes one key of the ConfigMap `name`, so that the store copies all of it each time.
fn write_again_and_again(api: &Api, at: usize, name: &str, is_done: &AtomicBool) {
    for round in (0..LARGE_WRITES_MAX).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let patch = json!({"data": {"round": round.to_string()}});
        // Only the other client is owed progress.
        let _ = api.call(at, "PATCH", &format!("{CONFIG_MAPS}/{name}"), Some(&patch));
        std::thread::sleep(PAUSE_BETWEEN_LARGE_WRITES);
    }
}
