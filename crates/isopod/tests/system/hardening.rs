//! `examples/hardened` on a real server, against the items of the CIS benchmark that docs/reference/cis-benchmark.md lists.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::output;
use crate::servers::Server;

/// Writes the example's files into `directory`, with their paths changed to it. Returns the configuration file.
fn install(directory: &Path) -> PathBuf {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/hardened");
    for file in std::fs::read_dir(example).unwrap().flatten() {
        let mut text = std::fs::read_to_string(file.path()).unwrap();
        for place in ["/etc/isopod", "/var/log/isopod"] {
            text = text.replace(place, directory.to_str().unwrap());
        }
        std::fs::write(directory.join(file.file_name()), text).unwrap();
    }

    let config = directory.join("config.yaml");
    std::fs::create_dir(directory.join("config.yaml.d")).unwrap();
    std::fs::rename(&config, directory.join("config.yaml.d/zz-hardened.yaml")).unwrap();
    std::fs::write(&config, "kubelet-arg: [max-pods=77]").unwrap();
    config
}

/// The files below `directory` that contain `text`.
pub fn files_with(directory: &Path, text: &str) -> Vec<PathBuf> {
    let files = std::fs::read_dir(directory).unwrap().flatten().map(|entry| entry.path());
    let contains = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    files.filter(|file| std::fs::read(file).is_ok_and(contains)).collect()
}

pub fn the_hardened_example_meets_the_cis_benchmark(cluster: &Cluster) {
    let server = Server::new(cluster, 2);
    let (config, static_pods) = (install(&server.directory), server.directory.join("static"));
    std::fs::create_dir(&static_pods).unwrap();
    server.up(&["--config", config.to_str().unwrap(), "--pod-manifest-path", static_pods.to_str().unwrap()]);
    let max_pods = server.kubectl("get nodes -o jsonpath={.items[0].status.capacity.pods}");
    assert_eq!(max_pods, "77", "the user's own settings stay");
    files_are_private(&server);
    ports_refuse_strangers(&server);
    admission_protects(&server);
    secrets_are_encrypted_and_audited(&server);
    pods_are_confined(cluster, &server, &static_pods);
}

/// Sections 1.1 and 4.1.
fn files_are_private(server: &Server<'_>) {
    let entries = |directory: &str| {
        let entries = std::fs::read_dir(server.directory.join(directory)).unwrap().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let named = ["kubeconfig", "audit.log", "data/etcd", "data/pki", "data/token"];
    let named = named.map(|name| server.directory.join(name));
    let paths = named.into_iter().chain(entries("data/pki")).chain(entries("data/cni/net.d"));
    let open: Vec<PathBuf> = paths
        .filter(|path| path.metadata().map(|found| (found.uid(), found.mode() & 0o077)).unwrap() != (0, 0))
        .collect();
    assert!(open.is_empty(), "{open:?}");
    // A position-independent executable has the ELF type of a shared object.
    assert_eq!(std::fs::read(crate::sandbox::isopod()).unwrap()[16], 3);
}

/// Anonymous access, profiling, ciphers and bind addresses.
fn ports_refuse_strangers(server: &Server<'_>) {
    let code = |url: String, arguments: &[&str]| {
        let mut curl = server.machine.command("curl");
        curl.args(["-sk", "-m", "60", "-o", "/dev/null", "-w", "%{http_code}"]).args(arguments).arg(url);
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    let at =
        |scheme: &str, port: u16, path: &str| format!("{scheme}://{}:{port}{path}", server.machine.address);
    let pki = |name: &str| server.directory.join("data/pki").join(name).to_string_lossy().into_owned();
    let admin = ["--cert", &pki("admin.crt"), "--key", &pki("admin.key")];
    let ciphers = |ciphers| ["--tls-max", "1.2", "--ciphers", ciphers];
    let (weak, strong) = (ciphers("ALL:!AESGCM:!CHACHA20"), ciphers("AESGCM"));
    let cluster_info = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    until("the cluster-info", || (code(at("https", 6443, cluster_info), &[]) == "200").then_some(()));
    const REFUSED: &str = "000";
    let cases: [(String, &[&str], &str); 14] = [
        (at("https", 6443, "/readyz"), &strong, "200"),
        (at("https", 6443, "/readyz"), &weak, REFUSED),
        (at("https", 6443, "/version"), &[], "401"),
        (at("https", 6443, "/debug/pprof/"), &admin, "404"),
        (at("https", 10250, "/pods"), &strong, "401"),
        (at("https", 10250, "/pods"), &weak, REFUSED),
        (at("https", 10250, "/pods"), &admin, "200"),
        (at("http", 10255, "/pods"), &[], REFUSED),
        (at("http", 10249, "/metrics"), &[], REFUSED),
        (at("http", 2379, "/health"), &[], REFUSED),
        (at("https", 10257, "/healthz"), &[], REFUSED),
        (at("https", 10259, "/healthz"), &[], REFUSED),
        ("https://127.0.0.1:10257/debug/pprof/".into(), &admin, "404"),
        ("https://127.0.0.1:10259/debug/pprof/".into(), &admin, "404"),
    ];
    for (url, arguments, want) in cases {
        assert_eq!(code(url.clone(), arguments), want, "{url} {arguments:?}");
    }
}

/// The admission plugins of section 1.2, and section 5.2.
fn admission_protects(server: &Server<'_>) {
    let refused = |line: &str, why: &str| {
        let said = server.try_kubectl(line).expect_err(line);
        assert!(said.contains(why), "{line}: {said}");
    };
    until("the default service account", || server.try_kubectl("get serviceaccount default").ok());
    refused("run p --image=i:1 --dry-run=server", "violates PodSecurity \"restricted");
    refused("get secrets --as=system:node:other --as-group=system:nodes", "Forbidden");
    refused(
        &format!("label node {} a=b --as=system:node:other --as-group=system:nodes", server.name),
        "Forbidden",
    );
    server.kubectl("create service clusterip web --tcp=80");
    refused(r#"patch service web -p {"spec":{"externalIPs":["192.0.2.200"]}}"#, "external IPs");
    let policy = "run p -n kube-system --image=i:1 --dry-run=server -o jsonpath={..imagePullPolicy}";
    assert_eq!(until("a pod in kube-system", || server.try_kubectl(policy).ok()), "Always");
}

fn secrets_are_encrypted_and_audited(server: &Server<'_>) {
    // The stored form of the value.
    const ENCODED: &str = "dW5yZWFkYWJsZQ==";
    server.kubectl("create secret generic audited --from-literal=k=unreadable");
    assert_eq!(server.kubectl("get secret audited -o jsonpath={.data.k}"), ENCODED);
    assert!(files_with(&server.directory.join("data/etcd"), ENCODED).is_empty());
    let log = until("the audit event", || {
        let log = std::fs::read_to_string(server.directory.join("audit.log")).unwrap();
        log.contains("/secrets/audited").then_some(log)
    });
    assert!(!log.contains(ENCODED));
}

/// A static pod, because others would have to pull their image.
fn pods_are_confined(cluster: &Cluster, server: &Server<'_>, static_pods: &Path) {
    server.import_images();
    let pod = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: confined, namespace: kube-system}}, spec: \
         {{terminationGracePeriodSeconds: 0, containers: [{{name: c, image: '{BUSYBOX}', command: [sleep, '1000']}}]}}}}"
    );
    std::fs::write(static_pods.join("confined.yaml"), pod).unwrap();
    let exec = format!("exec -n kube-system confined-{} -- grep Seccomp: /proc/1/status", server.name);
    assert_eq!(until("the static pod", || server.try_kubectl(&exec).ok()).trim(), "Seccomp:\t2");
    let pod_cgroups = format!("*/{}/*pod*/pids.max", server.name);
    let mut find = std::process::Command::new("find");
    let limits = output(find.args(cluster.cgroups()).args([
        "-ignore_readdir_race",
        "-path",
        &pod_cgroups,
        "-exec",
        "cat",
        "{}",
        "+",
    ]));
    assert!(limits.lines().any(|limit| limit == "4096"), "{limits}");
}
