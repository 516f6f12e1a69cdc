//! A test cluster keeps to itself, and all of it goes when it is removed.

use super::Host;
use crate::cluster::Cluster;

pub fn own_their_files_ports_and_logs(cluster: &Cluster) {
    let host = Host::new(cluster);
    host.run("mkdir shared sealed; echo before >of-host; mkdir /var/log/containers; ln -s /gone /var/log/containers/k3s.log");
    host.start_site(
        "a",
        "--nodes 2 --publish 127.0.0.1:8080:30080 --mount shared:/shared --mount sealed:/sealed:ro",
    );

    only_mounts_reach_the_host(&host);
    a_node_has_the_usual_paths(&host);

    host.in_site("a", "echo first >/claim/index.html");
    host.fails("isopod up --name b --nodes 1 --publish 8080:80", "cannot use 0.0.0.0:8080");
    host.awaits("curl -sS -m 5 127.0.0.1:8080", "first");

    host.run("isopod logs --name a --export logs");
    assert_eq!(host.run("cut -d ' ' -f 4 logs/node-2/pods/default_site-*/site/0.log"), "started");
    host.run("grep -q 'Scheduled' logs/events.yaml; test -s logs/node-1/isopod.log");

    host.run("isopod kubeconfig merge --name a; isopod down --name a --force");
    a_copy_is_a_cluster_of_its_own(&host);

    host.run("isopod down --name a --purge");
    assert_eq!(host.run("grep -c isopod-a ~/.kube/config || true"), "0");
    host.assert_nothing_is_left();
}

fn only_mounts_reach_the_host(host: &Host<'_>) {
    let of_host = format!("/node{}/of-host", host.directory.display());
    assert_eq!(host.in_site("a", &format!("cat {of_host}")), "before");
    host.run("sed -i s/before/replaced/ of-host");
    host.awaits("isopod node exec --name a node-2 -- cat of-host", "replaced");

    host.in_site(
        "a",
        &format!("echo changed >{of_host}; mkdir /node/srv/only-here; echo out >/node/shared/file"),
    );
    assert_eq!(host.run("cat of-host shared/file; ls /srv/only-here 2>/dev/null || true"), "replaced\nout");
    assert_eq!(host.run("isopod node exec --name a node-1 -- cat of-host"), "replaced");
    host.fails("isopod node exec --name a node-2 -- touch /sealed/file", "Read-only");
}

fn a_node_has_the_usual_paths(host: &Host<'_>) {
    let log = host.run("isopod node exec --name a node-2 -- sh -c 'cat /var/log/containers/site-*.log'");
    assert!(log.ends_with("started"), "{log}");
    assert_eq!(host.run("ls /var/log/containers"), "k3s.log");

    let uid = host.on("a", "kubectl get pods -o jsonpath={.items[0].metadata.uid}");
    assert_eq!(host.in_site("a", "ls /node/var/lib/kubelet/pods"), uid);
}

/// The cluster `a` is stopped.
fn a_copy_is_a_cluster_of_its_own(host: &Host<'_>) {
    host.run("cp -a /var/lib/isopod-a /var/lib/isopod-copy");
    let refusal = "is the kubeconfig of the cluster in /var/lib/isopod-a";
    host.fails("isopod up --name copy --write-kubeconfig /etc/isopod/a.yaml", refusal);

    host.run("isopod up --name copy");
    host.awaits("curl -sS -m 5 127.0.0.1:8080", "first");
    host.in_site("copy", "echo copy >/claim/index.html");
    host.run("isopod down --name copy --purge --force");

    assert_eq!(host.run("cat /var/lib/isopod-a/nodes/node-2/volumes/*/index.html"), "first");
    host.run("test -s /etc/isopod/a.yaml; grep -q isopod-a ~/.kube/config");
}

pub fn end_with_their_command_or_without_their_directories(cluster: &Cluster) {
    let host = Host::new(cluster);

    let job = "kubectl get nodes -o name; curl -s localhost:$PUBLISHED_PORT_80 -o /dev/null; exit 7";
    let printed =
        host.run(&format!("isopod up --publish 0:80 --export-logs logs -- sh -ec '{job}' || echo $?"));
    assert_eq!(printed, "node/node-1\n7");
    host.run("test -s logs/test-*/node-1/isopod.log");
    host.fails("isopod up -- no-such-program", "was not found");
    host.assert_nothing_is_left();

    // sudo drops the variables that name the job's cluster.
    let job = "env -u ISOPOD_NAME -u KUBECONFIG isopod node exec node-1 -- isopod ctr version >running; sleep 600; true";
    let mut cancelled =
        host.command(&format!("exec isopod up --export-logs logs -- sh -c '{job}'")).spawn().unwrap();
    host.awaits("grep -c Server: running; ps -C sleep -o args= | grep 600", "1\nsleep 600");
    host.run(&format!("kill {}; rm running", cancelled.id()));
    assert_eq!(cancelled.wait().unwrap().code(), Some(143));
    assert_eq!(host.run("ls logs | wc -l; ps -C sleep -o args= | grep 'sleep 600' || true"), "2");
    host.assert_nothing_is_left();

    let mut killed = host.command("exec isopod up -- sh -c 'touch running; exec sleep 600'").spawn().unwrap();
    host.awaits("ls running", "running");
    killed.kill().unwrap();
    killed.wait().unwrap();
    host.awaits("ls /var/lib/isopod.d/ties", "");
    host.assert_nothing_is_left();

    a_failed_job_can_keep_its_cluster_and_its_user_owns_the_kubeconfigs(&host);
    host.assert_nothing_is_left();

    host.run("isopod up --name wiped --nodes 1");
    host.fails("isopod up --name wiped -- true", "has a cluster already");
    host.run("rm -rf /var/lib/isopod-wiped /run/isopod-wiped /etc/isopod/wiped.yaml 2>/dev/null || true");
    assert!(host.run("isopod cluster list").contains("data is gone"));
    host.fails("isopod up --name wiped --nodes 1", "isopod down --purge");
    host.run("isopod down --name wiped --purge");
    host.assert_nothing_is_left();
}

fn a_failed_job_can_keep_its_cluster_and_its_user_owns_the_kubeconfigs(host: &Host<'_>) {
    host.run("install -d -o nobody /run/work");
    let sudo = "cd /run/work; SUDO_UID=$(id -u nobody) isopod up --name kept --write-kubeconfig config --keep-on-failure";
    let job = "kubectl config set-context --current --namespace shop >&2 && exit 3";

    assert_eq!(host.run(&format!("{sudo} -- sh -c '{job}' || echo $?")), "3");

    assert_eq!(host.run("kubectl --kubeconfig /run/work/config get nodes -o name"), "node/node-1");
    host.run("isopod down --name kept --purge --force");
    host.run(
        "cd /run/work; SUDO_UID=$(id -u nobody) isopod up --name own --nodes 1 --write-kubeconfig config",
    );
    assert_eq!(host.run("stat -c %U /run/work/config"), "nobody");
    host.run("isopod down --name own --purge --force; isopod up --keep-on-failure -- true");
}
