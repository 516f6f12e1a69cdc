//! An ordinary user on the machine `d` loads images into the server `a` and its agents `b` and `c`.

use std::fs::File;
use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};
use crate::recovery::Machines;

/// The closed port stands for NAT: only the agent's tunnel leads to its kubelet.
const START_AGENT: &str = "nft 'table inet closed { chain input { type filter hook input priority 0; \
        iifname eth0 tcp dport 10250 reject; }; }'
    setsid isopod agent --server https://$A:6443 --token-file ../a/data/token >>agent.log 2>&1 </dev/null &";

struct Nodes<'a> {
    cluster: &'a Cluster,
    machines: Machines,
}

impl Nodes<'_> {
    fn shell(&self, name: &str, line: &str) -> Command {
        let mut shell = self.machines.shell(name, line);
        shell.env_remove("ISOPOD_DISABLE_AGENT");
        shell.env("ISOPOD_CGROUP_ROOT", format!("{}/images-{name}", self.cluster.cgroup_root));
        shell
    }

    fn run(&self, name: &str, line: &str) -> String {
        output(&mut self.shell(name, line))
    }

    fn eventually(&self, line: &str) -> String {
        until(line, || try_output(&mut self.shell("a", line)).ok())
    }

    /// Runs `isopod images` without privileges. That user may not enter the directories above the program and its files.
    fn images(&self, arguments: &str) -> Result<String, String> {
        let line = format!(
            "setpriv --reuid 65534 --regid 65534 --clear-groups env -i KUBECONFIG=/proc/self/fd/4 \
             /proc/self/fd/3 images {arguments} 3<\"$(command -v isopod)\" 4<copied 2>&1"
        );
        try_output(&mut self.shell("d", &line))
    }

    /// Loads an image that prints `version`, and differs from the other versions in nothing else.
    fn load(&self, version: &str, flags: &str) -> String {
        let command =
            ["/bin/sh", "-c", &format!("echo {version}; exec /bin/sleep 3600")].map(String::from).into();
        let mut image = oci_image::Image::new(oci_image::RunConfig { command, ..Default::default() });
        image.program("/bin/sh").unwrap().program("/bin/sleep").unwrap();
        image.write("web", File::create(self.machines.directory.join("d/web.tar")).unwrap()).unwrap();

        self.images(&format!("import - {flags} <web.tar")).unwrap_or_else(|why| panic!("{why}"))
    }

    /// Starts a pod of `web`, whose pull policy is therefore Always.
    fn assert_new_pod_runs(&self, node: &str, version: &str) {
        let spec = format!(r#"{{"spec": {{"nodeName": "{node}", "terminationGracePeriodSeconds": 0}}}}"#);
        self.eventually(&format!("kubectl run {version}-{node} --image web --overrides '{spec}'"));
        self.run("a", &format!("kubectl wait --timeout 120s --for condition=Ready pod/{version}-{node}"));
        assert_eq!(self.eventually(&format!("kubectl logs {version}-{node} | grep .")).trim(), version);
    }

    fn join(&self, node: &str) {
        self.run(node, START_AGENT);
        self.eventually(&format!("kubectl get --raw /api/v1/nodes/{node}/proxy/healthz"));
        self.eventually(&format!("kubectl get node {node} | grep -w Ready"));
    }
}

impl Drop for Nodes<'_> {
    fn drop(&mut self) {
        for name in ["a", "b", "c"] {
            if std::thread::panicking() {
                let state =
                    "tail -n 20 data/isopod.log agent.log || :; kubectl --request-timeout 5s get events || :";
                println!("--- {name}\n{}", try_output(&mut self.shell(name, state)).unwrap_or_default());
            }
            let _ = try_output(&mut self.shell(name, "isopod down --purge --force --yes"));
        }
    }
}

pub fn reach_every_node_from_a_laptop(cluster: &Cluster) {
    let m = Nodes { cluster, machines: Machines::new(cluster, "images") };
    m.run("a", "isopod up; sed s/127.0.0.1/$A/ kubeconfig >../d/copied; chmod 644 ../d/copied");
    m.join("b");

    let printed = m.load("one", "");
    assert!(
        printed.contains("to 2 nodes") && printed.contains("imported docker.io/library/web:latest"),
        "{printed}"
    );
    m.assert_new_pod_runs("b", "one");
    m.join("c");
    m.assert_new_pod_runs("c", "one");

    // The tag moves while a node is off.
    m.run("c", "pid=$(cat run/isopod.pid); kill $pid; timeout 60 tail -s 0.1 --pid $pid -f /dev/null");
    let printed = m.load("two", "");
    assert!(printed.contains("c does not answer") && printed.contains("pod/one-b -n default"), "{printed}");
    m.join("c");
    m.assert_new_pod_runs("c", "two");

    only_administrators_name_images(&m);
    images_are_deleted_from_all_nodes(&m);

    m.machines.crash(&["a"]);
    assert!(m.images("list").unwrap_err().contains("cannot reach the API server"));
    let printed = m.run("a", "isopod images import ../d/web.tar 2>&1");
    assert!(
        printed.contains("only this machine gets the image") && printed.contains("imported"),
        "{printed}"
    );
}

fn only_administrators_name_images(m: &Nodes<'_>) {
    m.run("a", "kubectl create clusterrolebinding editor --clusterrole admin --user editor");
    m.run("a", "kubectl create clusterrole urls --verb get --non-resource-url '*'");
    m.run("a", "kubectl create clusterrolebinding urls --clusterrole urls --user editor");
    m.machines.assert_refused("a", "kubectl get --raw /isopod/v1/images --as editor", "Forbidden");

    for user in ["editor", "system:node:b --as-group system:nodes"] {
        for (path, body) in [("/isopod/v1/images", "nothing"), ("/api/v1/nodes/a/proxy/loadedImages", "list")]
        {
            let post = format!(r#"echo '"{body}"' | kubectl create --raw {path} -f -"#);
            m.run("a", &post);
            m.machines.assert_refused("a", &format!("{post} --as {user}"), "Forbidden");
        }
    }
}

fn images_are_deleted_from_all_nodes(m: &Nodes<'_>) {
    m.load("three", "--tag web:3");
    assert!(m.load("four", "--tag web:4 --keep 1").contains("removed docker.io/library/web:3"));
    let plan = m.images("delete web --dry-run").unwrap();
    assert!(plan.contains("from a, b, c") && plan.contains("pod/two-c -n default uses it"), "{plan}");
    m.images("rm web:4").unwrap();

    let listed: serde_json::Value = serde_json::from_str(&m.images("list -o json").unwrap()).unwrap();
    let loaded =
        listed["items"].as_array().unwrap().iter().filter(|image| image["name"] != "isopod.local/pause:1");
    let loaded =
        loaded.map(|image| (image["name"].as_str().unwrap(), image["nodes"].as_array().unwrap().len()));
    assert_eq!(Vec::from_iter(loaded), [("docker.io/library/web:latest", 3)]);
}
