//! The owner of a cluster installs applications, uses them from outside, and judges the cluster only by them.
//!
//! They are a site, PostgreSQL, a claim with many files, a Compose project with a bind mount, a Helm release, a
//! CronJob, and `examples/two-services`.

pub mod door;
pub mod record;
pub mod registry;
mod verdict;
pub mod wire;

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::Compression;
use flate2::write::GzEncoder;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::example_images::STAND_INS;

use crate::cluster::{Cluster, WORKER};
use crate::machine::ask;
use crate::sandbox::{TEST_TOOLS, path_with};
use crate::waiting::{until, until_true};
use crate::workloads::create;
use door::{Door, Site};
use record::{Record, Store};
use registry::Registry;

/// nginx, with its page in the image.
const SITE: Site = Site { name: "site", port: 30100, has_ingress: true };
/// Many files in a claim.
const PHOTOS: Site = Site { name: "photos", port: 30101, has_ingress: true };
/// A Helm release.
const WIKI: Site = Site { name: "wiki", port: 30102, has_ingress: false };
/// A Compose project with a bind mount.
const DIARY: Site = Site { name: "diary", port: 8080, has_ingress: false };
const EXAMPLE: [Site; 2] = [
    Site { name: "web-mongo", port: 30080, has_ingress: true },
    Site { name: "web-redis", port: 30081, has_ingress: true },
];

const HELM_CHARTS: &str = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts";
const SIGN: (&str, &str) = ("sign", include_str!("files/sign.sh"));

pub struct Owner {
    /// The machine that runs the applications.
    node: usize,
    door: Door,
    registry: Registry,
    postgres: Arc<Record>,
    photos: Arc<Record>,
    wiki: Arc<Record>,
    diary: Arc<Record>,
    /// The latest versions that the cluster has accepted.
    site_version: u32,
    wiki_version: u32,
}

impl Owner {
    /// Fills a registry. Isopod must not run on the node yet.
    pub fn new(cluster: &Cluster, node: usize) -> Owner {
        for program in ["helm", "docker-compose"] {
            let is_there = search_path::find_in(program, path_with(&[TEST_TOOLS]).split(':')).is_some();
            assert!(is_there, "{program} is missing; see make deps");
        }

        let registry = Registry::start(&cluster.directory.join("registry"));
        let notes = ("notes/cgi-bin/notes", include_str!("files/notes.cgi"));
        registry.push("busybox", "1", &[SIGN, notes, ("start", include_str!("files/notes.sh"))]);
        push_postgres(&registry);
        registry.push("nginx", "1", &[]);
        registry.push("redis", "1", &[]);
        push_site(&registry, 1);

        let machine = &cluster.machines[node];
        machine.write("/etc/isopod/registries.yaml", &Registry::settings());
        machine.write("/srv/diary/writers", "");

        let door = Door { address: Arc::new(Mutex::new(machine.address.clone())), is_server: node < WORKER };
        let postgres = Record::start(Store::Postgres, &door, Duration::from_millis(250));
        let [photos, wiki, diary] = [PHOTOS, WIKI, DIARY]
            .map(|site| Record::start(Store::Notes(site), &door, Duration::from_secs(1)));
        Owner { node, door, registry, postgres, photos, wiki, diary, site_version: 1, wiki_version: 1 }
    }

    /// Returns when the cluster has accepted them, which is before they run.
    pub fn apply_manifests(&self, cluster: &Cluster) {
        let at = cluster.members[0];
        cluster.run(at, "enable-helm-charts");
        create(cluster, "/api/v1/namespaces", &json!({"metadata": {"name": "home"}}));

        let own = include_str!("files/home.yaml").replace("NODE", cluster.machines[self.node].name);
        std::fs::write(cluster.directory.join("home.yaml"), own + &example()).expect("write the manifests");
        until("the manifests", || {
            cluster.finish(
                cluster.start(at, "kubectl apply --server-side --validate=false -n home -f ../home.yaml"),
            )
        });

        let chart = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "wiki"},
            "spec": {"targetNamespace": "home", "chartContent": chart(), "set": {"version": self.wiki_version}}});
        create(cluster, HELM_CHARTS, &chart);
    }

    /// Starts the Compose project, and gives the applications their first data.
    pub fn finish_installation(&self, cluster: &Cluster) {
        self.postgres.create_table();
        for _ in 0..10 {
            until("the photos", || self.photos.write(100));
        }

        let project = cluster.directory.join("compose.yaml");
        std::fs::write(project, include_str!("files/compose.yaml")).expect("write the project");
        let node = cluster.machines[self.node].name;
        cluster.run(cluster.members[0], &format!("compose up -f ../compose.yaml --node {node}"));
    }

    /// Gives the site a new image, and returns when the node begins to pull it.
    pub fn publish_site(&mut self, cluster: &Cluster) {
        self.site_version += 1;
        let tag = push_site(&self.registry, self.site_version);

        let container = json!({"name": "nginx", "image": format!("registry.test/nginx:{tag}")});
        let spec = json!({"template": {"spec": {"containers": [container]}}});
        change(cluster, "/apis/apps/v1/namespaces/home/deployments/site", spec);
        until_true("a pull", || self.registry.was_asked_for("nginx", &tag));
    }

    /// Begins to upgrade the Helm release, and to replace the pods of the other writers with claims.
    pub fn roll_out(&mut self, cluster: &Cluster) {
        self.wiki_version += 1;
        change(cluster, &format!("{HELM_CHARTS}/wiki"), json!({"set": {"version": self.wiki_version}}));

        for workload in ["statefulsets/postgres", "deployments/photos"] {
            let spec =
                json!({"template": {"metadata": {"labels": {"version": self.wiki_version.to_string()}}}});
            change(cluster, &format!("/apis/apps/v1/namespaces/home/{workload}"), spec);
        }
    }

    /// Tells the clients the node's present address.
    pub fn follow(&self, cluster: &Cluster) {
        self.door.address.lock().clone_from(&cluster.machines[self.node].address);
    }

    /// How many rows and files the applications owe.
    pub fn acknowledged(&self) -> usize {
        self.records().iter().map(|record| record.acknowledged()).sum()
    }

    fn records(&self) -> [&Record; 4] {
        [&self.postgres, &self.photos, &self.wiki, &self.diary]
    }
}

fn change(cluster: &Cluster, path: &str, spec: Value) {
    cluster.note(format!("{path} gets {spec}"));
    until(path, || cluster.api.call(cluster.members[0], "PATCH", path, Some(&json!({"spec": spec}))));
}

/// About a megabyte, so that a part of it can be lost.
fn page(version: u32) -> String {
    format!("version {version}\n").repeat(100_000)
}

pub fn push_postgres(registry: &Registry) {
    registry.push("postgres", "1", &[SIGN, ("start", include_str!("files/postgres.sh"))]);
}

/// Returns the image's tag.
fn push_site(registry: &Registry, version: u32) -> String {
    let tag = format!("site-{version}");
    registry.push("nginx", &tag, &[("usr/share/nginx/html/index.html", &page(version))]);
    tag
}

/// examples/two-services, with images from the registry.
fn example() -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/two-services");
    let mut manifests = String::new();
    for entry in std::fs::read_dir(directory).expect("list the example").flatten() {
        manifests += "---\n";
        manifests += &std::fs::read_to_string(entry.path()).expect("read the example");
    }

    for stand_in in &STAND_INS {
        manifests = manifests.replace(stand_in.public, stand_in.name);
    }
    manifests.replace("isopod.local/examples/", "registry.test/")
}

/// The wiki's chart, as a HelmChart holds it.
fn chart() -> String {
    let archive = registry::archive(&[
        ("wiki/Chart.yaml", "{apiVersion: v2, name: wiki, version: 1.0.0}"),
        ("wiki/templates/wiki.yaml", include_str!("files/wiki.yaml")),
    ]);
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(&archive).expect("pack the chart");
    BASE64_STANDARD.encode(packed.finish().expect("pack the chart"))
}
