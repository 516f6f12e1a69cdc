//! A cluster with two sites, two counters and a database, whose pods and addresses can be put on chosen machines.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::addresses::Balancer;
use super::counters;
use super::layout::Layout;
use super::visitors::{Failure, PATIENCE, Target, Visitor, get_page};
use crate::api::{self, Api};
use crate::cluster::{Cluster, WORKER};
use crate::machine::{self, Machine};
use crate::owner::door::Door;
use crate::owner::record::{Record, Store};
use crate::owner::registry::Registry;
use crate::sandbox::Sandbox;
use crate::waiting::{until, within};
use crate::workloads::PODS;

/// Unlike the image's own, it listens on IPv6 too.
const NGINX_CONF: &str = "user nobody nogroup; pid /tmp/nginx.pid; error_log /dev/stderr; events {} \
    http { access_log /dev/stdout; server { listen 80; listen [::]:80; root /usr/share/nginx/html; } }";
const IPV6_NODE_PORT: u16 = 30080;
const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
/// With upstream's timing, disk pressure outlasts its cause by five minutes.
const TAINTS_END_WITHIN: Duration = Duration::from_secs(420);
const PAUSE_BETWEEN_PAGES: Duration = Duration::from_millis(250);
const PAUSE_BETWEEN_QUERIES: Duration = Duration::from_secs(1);
const PAUSE_BETWEEN_SECRETS: Duration = Duration::from_secs(2);

/// The values of `--failover`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    Fast,
    Upstream,
}

/// The channels to and from the thread of the other cluster.
type Partner = (Sender<()>, Receiver<()>);

pub type Visitors = BTreeMap<Target, Visitor>;

pub struct Stage<'a> {
    pub cluster: &'a mut Cluster,
    pub timing: Timing,
    pub layout: Layout,
    /// The server whose API the test uses. The present event spares it, unless it is the only one.
    pub witness: usize,
    pub rows: Arc<Record>,
    /// The machine whose node ports the visitors use.
    pub door: Door,
    ipv6_door: Arc<Mutex<Ipv6Addr>>,
    ingress: Balancer,
    web: Balancer,
    partner: Partner,
}

/// Does `work` on a new cluster of each timing at once, so that both meet the same load. The fast one's result is first.
/// A cluster that fails prints its report.
pub fn side_by_side<T: Send>(
    sandbox: &Sandbox,
    program: &Path,
    name: &str,
    layout: Layout,
    work: impl Fn(&mut Stage<'_>) -> T + Sync,
) -> Option<(T, T)> {
    let run = |timing: Timing, partner: Partner| {
        let name = format!("{name}-{timing:?}");
        let mut cluster = Cluster::new(sandbox, &name, program, true, PAUSE_BETWEEN_SECRETS);
        let registry = Registry::start(&cluster.directory.join("registry"));
        registry.push("nginx", "1", &[("etc/nginx/nginx.conf", NGINX_CONF)]);
        crate::owner::push_postgres(&registry);

        let mut result = None;
        let outcome = cluster.attempt(&name, |cluster| {
            let mut stage = Stage::start(cluster, timing, layout, partner);
            stage.install_applications();
            result = Some(work(&mut stage));
        });
        if let Err(report) = outcome {
            println!("{report}");
        }
        result
    };

    let (to_fast, from_upstream) = channel();
    let (to_upstream, from_fast) = channel();
    std::thread::scope(|scope| {
        let fast = scope.spawn(|| run(Timing::Fast, (to_upstream, from_upstream)));
        let upstream = scope.spawn(|| run(Timing::Upstream, (to_fast, from_fast)));
        fast.join().unwrap().zip(upstream.join().unwrap())
    })
}

/// Prepares a newly installed machine.
pub fn equip(machine: &Machine) {
    machine.write("/etc/isopod/registries.yaml", &Registry::settings());
    machine.lease_ipv6();
}

fn server_config(timing: Timing, layout: Layout) -> Value {
    let mut config = json!({
        "api-vip": API_ADDRESS,
        "load-balancer-pool": "192.0.2.200-192.0.2.239",
        "cluster-cidr": "10.244.0.0/16,fd00:10:244::/56",
        "service-cidr": "10.96.0.0/16,fd00:10:96::/112",
        "flannel-backend": layout.backend,
    });
    if timing == Timing::Upstream {
        config["failover"] = json!("upstream");
    }
    config
}

impl<'a> Stage<'a> {
    fn start(cluster: &'a mut Cluster, timing: Timing, layout: Layout, partner: Partner) -> Stage<'a> {
        machine::sh("ip address add 2001:db8::1/64 dev switch nodad");
        layout.nodes.iter().for_each(|at| equip(&cluster.machines[*at]));
        for at in layout.servers() {
            cluster.machines[*at]
                .write("/etc/isopod/config.yaml", &server_config(timing, layout).to_string());
        }

        cluster.install_servers(layout.servers().len());
        if layout.nodes.contains(&WORKER) {
            cluster.join_worker();
        }

        // Unlike a copy of a server's own kubeconfig, an issued one outlives that server's deletion.
        let first = &cluster.machines[0];
        std::fs::write(cluster.directory.join("kubeconfig"), cluster.run(0, "kubeconfig"))
            .expect("save the kubeconfig");

        let door = Door { address: Arc::new(Mutex::new(first.address.clone())), is_server: true };
        let ipv6_door = Arc::new(Mutex::new(first.ipv6_address()));
        Stage {
            cluster,
            timing,
            layout,
            witness: 0,
            rows: Record::new(Store::Postgres, &door),
            door,
            ipv6_door,
            ingress: Balancer::new("kube-system", "isopod-ingress", 220..240),
            web: Balancer::new("default", "web", 200..220),
            partner,
        }
    }

    fn install_applications(&self) {
        self.allow("postgres", &[self.layout.database_node()]);
        self.apply(include_str!("manifests/applications.yaml"));
        self.apply(include_str!("manifests/counters.yaml"));
        if self.layout.nodes.len() == 1 {
            self.kubectl("scale deployment/web --replicas 1");
        }

        self.rows.create_table();
        self.allow("postgres", self.layout.nodes);
    }

    /// Keeps the two clusters in step. Unlike a barrier, it gives up if the other has failed.
    pub fn meet(&self) {
        let (to, from) = &self.partner;
        assert!(to.send(()).is_ok() && from.recv().is_ok(), "the other cluster has failed");
    }

    pub fn apply(&self, manifest: &str) {
        self.kubectl_with("apply --server-side --validate=false", manifest);
    }

    pub fn delete(&self, manifest: &str) {
        self.kubectl_with("delete --ignore-not-found --cascade=foreground", manifest);
    }

    fn kubectl_with(&self, line: &str, manifest: &str) {
        std::fs::write(self.cluster.directory.join("manifest.yaml"), manifest).expect("write a manifest");
        self.kubectl(&format!("{line} -f ../manifest.yaml"));
    }

    /// Switches machines on, and starts Isopod. Servers start together, because each waits for a quorum.
    pub fn boot(&mut self, machines: &[usize]) {
        for group in machines.chunk_by(|one, next| *one != WORKER && *next != WORKER) {
            for at in group {
                self.cluster.machines[*at].switch_on();
                self.cluster.machines[*at].lease_ipv6();
            }
            if group == [WORKER] {
                self.cluster.start_agent();
                continue;
            }

            let commands: Vec<_> = group.iter().map(|at| self.cluster.start(*at, "up")).collect();
            for command in commands {
                self.cluster.finish(command).unwrap_or_else(|why| panic!("isopod up failed:\n{why}"));
            }
        }
    }

    /// Sends the visitors of node ports to another machine than this one, preferably to the witness.
    pub fn open_door_beside(&self, victim: usize) {
        let mut candidates = [self.witness].into_iter().chain(self.layout.nodes.iter().copied());
        let machine = &self.cluster.machines[candidates.find(|at| *at != victim).unwrap_or(victim)];
        self.door.address.lock().clone_from(&machine.address);
        *self.ipv6_door.lock() = machine.ipv6_address();
    }

    pub fn name(&self, at: usize) -> &'static str {
        self.cluster.machines[at].name
    }

    pub fn get(&self, path: &str) -> Value {
        until(path, || self.cluster.api.get(self.witness, path))
    }

    pub fn node(&self, at: usize) -> Value {
        self.get(&format!("/api/v1/nodes/{}", self.name(at)))
    }

    pub fn pods(&self, app: &str) -> Vec<Value> {
        let selectors = format!(
            "labelSelector=app%3D{app}&fieldSelector=status.phase!%3DFailed,status.phase!%3DSucceeded"
        );
        api::items(&self.get(&format!("{PODS}?{selectors}"))).to_vec()
    }

    /// The UIDs of an application's pods that are not being deleted, with their machines.
    pub fn living(&self, app: &str) -> BTreeMap<String, Option<usize>> {
        let place = |pod: &Value| {
            let node = self.layout.nodes.iter().find(|at| pod["spec"]["nodeName"] == self.name(**at));
            (pod["metadata"]["uid"].as_str().expect("a UID").to_owned(), node.copied())
        };
        self.pods(app)
            .iter()
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .map(place)
            .collect()
    }

    pub fn kubectl(&self, line: &str) {
        until(line, || self.cluster.finish(self.cluster.start(self.witness, &format!("kubectl {line}"))));
    }

    /// The server that leads the store.
    pub fn leader(&self) -> usize {
        until("a leader", || {
            let servers = self.get("/isopod/servers");
            let leader = servers.as_array().into_iter().flatten().find(|server| server["leads"] == true);
            let leads = |at: &usize| leader.is_some_and(|leader| leader["name"] == self.name(*at));
            self.layout.servers().iter().copied().find(leads).ok_or_else(|| servers.to_string())
        })
    }

    pub fn addresses(&self) -> [Ipv4Addr; 2] {
        [self.ingress.address, self.web.address]
    }

    /// Puts the sites' pods and addresses on these machines, from where the cluster is free to move them. The
    /// counters go with the single pod.
    pub fn arrange(&mut self, replicas: &[usize], single: usize, holder: usize) {
        let places = [
            ("web", replicas),
            ("single", &[single]),
            (counters::IN_MEMORY, &[single]),
            (counters::ON_DISK, &[single]),
        ];
        for (app, nodes) in places {
            self.allow(app, nodes);
        }

        // Only servers run the Ingress proxy.
        self.ingress.move_to(self.cluster, if holder == WORKER { self.witness } else { holder });
        self.web.move_to(self.cluster, holder);

        for (app, nodes) in places {
            until("the pods' places", || self.gather(app, nodes));
            self.allow(app, self.layout.nodes);
        }
    }

    /// Lets an application's new pods run only on these nodes.
    pub fn allow(&self, app: &str, nodes: &[usize]) {
        for &at in self.layout.nodes {
            let path = format!("/api/v1/nodes/{}", self.name(at));
            let patch = json!({"metadata": {"labels": {app: nodes.contains(&at).then_some("allowed")}}});
            until(&path, || self.cluster.api.call(self.witness, "PATCH", &path, Some(&patch)));
        }
    }

    /// Deletes an application's pods on other nodes. Succeeds when each of these nodes has a ready one.
    fn gather(&self, app: &str, nodes: &[usize]) -> Result<(), String> {
        let pods = self.pods(app);
        let mut settled = 0;
        for pod in pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
            let Some(node) = pod["spec"]["nodeName"].as_str() else { continue };
            if nodes.iter().all(|at| self.name(*at) != node) {
                self.cluster.api.call(self.witness, "DELETE", &format!("{PODS}/{}", api::name(pod)), None)?;
            } else if api::is_ready(pod) {
                settled += 1;
            }
        }

        if settled == nodes.len() && settled == pods.len() {
            return Ok(());
        }
        Err(format!("{settled} of the {} pods of {app} are ready on the machines {nodes:?}", pods.len()))
    }

    /// Returns when every target answers steadily.
    pub fn invite_visitors(&self) -> Visitors {
        let page = |address: Ipv4Addr, host| {
            Visitor::start(PAUSE_BETWEEN_PAGES, move || get_page((address, 80).into(), host))
        };
        let door = self.ipv6_door.clone();
        let over_ipv6 = move || {
            let address = *door.lock();
            get_page((address, IPV6_NODE_PORT).into(), "web.example.test")
        };

        let rows = self.rows.clone();
        let write = move || rows.write(1).map_err(Failure::Error);

        let kubeconfig = self.cluster.directory.join("kubeconfig");
        let api = Mutex::new(Api::at_address(format!("https://{API_ADDRESS}:6443"), kubeconfig, PATIENCE));
        let read = move || {
            let api = api.try_lock_for(PATIENCE).ok_or(Failure::Late)?;
            api.get(0, "/api/v1/namespaces/default").map(drop).map_err(Failure::Error)
        };

        let visitors = Visitors::from([
            (Target::Ingress, page(self.ingress.address, "web.example.test")),
            (Target::Balancer, page(self.web.address, "web.example.test")),
            (Target::Ipv6, Visitor::start(PAUSE_BETWEEN_PAGES, over_ipv6)),
            (Target::Single, page(self.ingress.address, "single.example.test")),
            (Target::Database, Visitor::start(PAUSE_BETWEEN_QUERIES, write)),
            (Target::Api, Visitor::start(PAUSE_BETWEEN_QUERIES, read)),
        ]);
        self.await_calm(&visitors);
        visitors
    }

    /// Waits for healthy servers, for nodes that take pods, and then for steady answers.
    pub fn await_calm(&self, visitors: &Visitors) {
        until("healthy servers", || self.cluster.health());
        for &at in self.layout.nodes {
            let calm = within(TAINTS_END_WITHIN, || match self.node(at) {
                node if api::is_ready(&node) && node["spec"]["taints"][0].is_null() => Ok(()),
                node => Err(format!("{}: {}", self.name(at), node["spec"])),
            });
            calm.expect("a ready node without taints");
        }

        let now = Timestamp::now();
        for (target, visitor) in visitors {
            until(&format!("steady answers of {target:?}"), || visitor.recovered(now));
        }
    }
}
