//! A second machine that joins the cluster: each of a node's components by itself, over HTTPS.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType,
};

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::joining;
use crate::machine::{Machine, output, try_output};

pub const NAME: &str = "node-2";

/// The kubelet gets its certificates from the cluster, as one that kubeadm has set up.
const KUBELET_CONFIG: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
    rotateCertificates: true\nserverTLSBootstrap: true\n";

pub struct SecondNode<'a> {
    cluster: &'a Cluster,
    pub machine: Machine,
    directory: PathBuf,
    components: Vec<Child>,
}

impl<'a> SecondNode<'a> {
    pub fn join(cluster: &'a Cluster) -> SecondNode<'a> {
        let machine = cluster.network.add(2);
        let directory = cluster.directory.join(NAME);
        std::fs::create_dir_all(&directory).expect("make its directory");
        let mut node = SecondNode { cluster, machine, directory, components: Vec::new() };
        let network = "{\"Network\": \"10.244.0.0/16\", \"Backend\": {\"Type\": \"vxlan\"}}";
        std::fs::write(node.path("net-conf.json"), network).expect("write flannel's configuration");
        let address = node.machine.address.to_string();
        let (bootstrap, kubelet_config) = (node.bootstrap_kubeconfig(), node.path("kubelet.yaml"));
        std::fs::write(&kubelet_config, KUBELET_CONFIG).expect("write the kubelet's configuration");
        let admin = node.kubeconfig("admin", "second-node", "system:masters");
        let (data, run) = (node.path("data"), node.path("run"));
        let ca = cluster.data_dir().join("pki/ca.crt").display().to_string();
        node.start(
            "flannel",
            &[
                ("--kubeconfig-file", &admin),
                ("--iface", &address),
                ("--net-config-path", &node.path("net-conf.json")),
                ("--subnet-file", &node.path("run/flannel/subnet.env")),
                ("--cni-conf-dir", &node.path("data/cni/net.d")),
                ("--cni-bin-dir", &node.path("data/cni/bin")),
            ],
        );
        let proxy_config = node.path("kube-proxy.yaml");
        let settings = format!(
            "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n\
             clientConnection: {{kubeconfig: {admin}}}\nclusterCIDR: 10.244.0.0/16\n"
        );
        std::fs::write(&proxy_config, settings).expect("write kube-proxy's configuration");
        node.start(
            "kube-proxy",
            &[("--config", &proxy_config), ("--hostname-override", NAME), ("--service-cidr", "10.96.0.0/16")],
        );
        node.start(
            "kubelet",
            &[
                ("--bootstrap-kubeconfig", &bootstrap),
                ("--kubeconfig", &node.path("kubelet.kubeconfig")),
                ("--cert-dir", &node.path("pki")),
                ("--config", &kubelet_config),
                ("--hostname-override", NAME),
                ("--node-ip", &address),
                ("--data-dir", &data),
                ("--run-dir", &run),
                ("--cgroup-root", &node.cgroup_root()),
                ("--client-ca-file", &ca),
                ("--cluster-dns", "10.96.0.10"),
            ],
        );
        node
    }

    pub fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn cgroup_root(&self) -> String {
        format!("{}/{NAME}", self.cluster.cgroup_root)
    }

    fn start(&mut self, component: &str, flags: &[(&str, &str)]) {
        let log = std::fs::File::create(self.path(&format!("{component}.log"))).expect("make its log");
        let mut command = self.machine.command(crate::sandbox::isopod());
        command.arg(component).env("NODE_NAME", NAME).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        for (flag, value) in flags {
            command.arg(flag).arg(value);
        }
        if component == "flannel" {
            command.arg("--ip-masq");
        }
        self.components.push(command.spawn().expect("start it"));
    }

    /// Issues a certificate from the cluster CA, writes a kubeconfig for it, and returns the kubeconfig's path.
    fn kubeconfig(&self, name: &str, user: &str, group: &str) -> String {
        let pki = self.cluster.data_dir().join("pki");
        let read = |file: &str| std::fs::read_to_string(pki.join(file)).expect("read the authority");
        let key = KeyPair::from_pem(&read("ca.key")).expect("the authority's key");
        let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), key).expect("the authority");
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, group);
        params.distinguished_name.push(DnType::CommonName, user);
        params.subject_alt_names = vec![SanType::IpAddress(self.machine.address.into())];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let certificate = params.signed_by(&key, &issuer).expect("a certificate");
        let (crt, pem) = (self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")));
        std::fs::write(&crt, certificate.pem()).expect("write the certificate");
        std::fs::write(&pem, key.serialize_pem()).expect("write the key");
        self.write_kubeconfig(name, &format!("client-certificate: '{crt}', client-key: '{pem}'"))
    }

    /// A kubeconfig with a bootstrap token.
    fn bootstrap_kubeconfig(&self) -> String {
        let token = joining::token(self.cluster, &["create", "--ttl", "10m"]);
        let token = token.trim().rsplit("::").next().expect("the token without the authority's hash");
        self.write_kubeconfig("bootstrap", &format!("token: {token}"))
    }

    fn write_kubeconfig(&self, name: &str, user: &str) -> String {
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\ncontexts: [{{name: c, context: {{cluster: c, user: c}}}}]\n\
             clusters: [{{name: c, cluster: {{server: 'https://{}:6443', certificate-authority: '{}'}}}}]\n\
             users: [{{name: c, user: {{{user}}}}}]\n",
            self.cluster.machine.address,
            self.cluster.data_dir().join("pki/ca.crt").display()
        );
        let path = self.path(&format!("{name}.kubeconfig"));
        std::fs::write(&path, text).expect("write the kubeconfig");
        path
    }

    pub fn isopod(&self, command: &str) -> Command {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        isopod.args([command, "--data-dir", &self.path("data"), "--run-dir", &self.path("run")]);
        isopod.args(["--node-name", NAME, "--cgroup-root", &self.cgroup_root()]);
        isopod
    }
}

impl Drop for SecondNode<'_> {
    fn drop(&mut self) {
        for component in self.components.iter().rev() {
            let _ = kill(Pid::from_raw(component.id() as i32), Signal::SIGTERM);
        }
        for component in &mut self.components {
            let _ = component.wait();
        }
        if let Err(why) = try_output(self.isopod("down").arg("--force")) {
            println!("{NAME}: {why}");
        }
    }
}

/// kubeadm runs the API server itself as a static pod.
pub fn static_pods_start_without_an_api_server(cluster: &Cluster) {
    let (machine, directory) = (cluster.network.add(2), cluster.directory.join("offline"));
    std::fs::create_dir_all(directory.join("manifests")).expect("create its directories");
    let mut node = SecondNode { cluster, machine, directory, components: Vec::new() };
    cluster.network.cut(2, true);
    node.start(
        "kubelet",
        &[
            ("--kubeconfig", &node.write_kubeconfig("kubelet", "token: unused")),
            ("--cert-dir", &node.path("pki")),
            ("--pod-manifest-path", &node.path("manifests")),
            ("--hostname-override", NAME),
            ("--node-ip", &node.machine.address.to_string()),
            ("--data-dir", &node.path("data")),
            ("--run-dir", &node.path("run")),
            ("--cgroup-root", &node.cgroup_root()),
        ],
    );
    until("the image", || {
        try_output(node.isopod("images").arg("import").arg(cluster.image("busybox.tar"))).ok()
    });
    // The second shows that the directory is still watched.
    for name in ["first", "second"] {
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{hostNetwork: true, restartPolicy: Never, \
             volumes: [{{name: out, hostPath: {{path: '{}', type: DirectoryOrCreate}}}}], containers: [{{name: main, \
             image: '{BUSYBOX}', command: [touch, /out/{name}], volumeMounts: [{{name: out, mountPath: /out}}]}}]}}}}",
            node.path("out")
        );
        std::fs::write(node.path(&format!("manifests/{name}.yaml")), manifest).expect("write the manifest");
        until("the static pod's file", || std::fs::metadata(node.path(&format!("out/{name}"))).ok());
    }
}

pub fn second_node_of_single_components_joins(cluster: &Cluster) {
    let node = SecondNode::join(cluster);
    until("the node", || try_output(&mut cluster.kubectl_command(&["get", "node", NAME])).ok());
    cluster.kubectl("wait --timeout=120s --for=condition=Ready node/node-2");
    for certificate in ["client", "server"] {
        // The server gets its certificate once the cluster knows the node's addresses.
        let file = node.path(&format!("pki/kubelet-{certificate}-current.pem"));
        let current = until("the certificate with its key", || std::fs::metadata(&file).ok());
        assert_eq!(current.permissions().mode() & 0o777, 0o600);
    }
    for archive in ["busybox.tar", "nginx.tar"] {
        output(node.isopod("images").arg("import").arg(cluster.image(archive)));
    }
    let n = cluster.namespace("nodes");
    n.apply(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {name: spread}
spec:
  replicas: 2
  selector: {matchLabels: {app: spread}}
  template:
    metadata: {labels: {app: spread}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: spread}}}
      containers:
        - name: web
          image: isopod.local/examples/nginx:1
          command: [sh, -c, 'hostname > /usr/share/nginx/html/index.html; exec nginx -g \"daemon off;\"']
          readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: spread}
spec: {type: NodePort, selector: {app: spread}, ports: [{port: 80, nodePort: 30090}]}
",
    );
    n.kubectl("rollout status --timeout=120s deployment/spread");
    let pods =
        n.field("pods", "{range .items[*]}{.spec.nodeName} {.metadata.name} {.status.podIP}{\"\\n\"}{end}");
    let mut pods: Vec<Vec<&str>> = pods.lines().map(|l| l.split(' ').collect()).collect();
    pods.sort();
    assert_eq!(pods.iter().map(|p| p[0]).collect::<Vec<_>>(), ["node-1", NAME], "{pods:?}");
    // From each to the other, by address: through the tunnel between the nodes.
    for (from, to) in [(&pods[0], &pods[1]), (&pods[1], &pods[0])] {
        let response = until("the way to the other node", || {
            let page = format!("timeout 3 wget -q -O- http://{}/", to[2]);
            try_output(&mut n.kubectl_command(&["exec", from[1], "--", "sh", "-c", &page])).ok()
        });
        assert_eq!(response.trim(), to[1]);
    }
    // By name from the second node, and by its node port from outside: in time both pods answer.
    for what in ["name", "port"] {
        let mut answered = std::collections::BTreeSet::new();
        until("answers of both pods", || {
            let response = match what {
                "name" => n.exec(pods[1][1], "timeout 3 wget -q -O- http://spread.nodes.svc.cluster.local/"),
                _ => {
                    let url = format!("http://{}:30090/", node.machine.address);
                    output(Command::new("curl").args(["-sS", "-m", "5", &url]))
                }
            };
            answered.insert(response.trim().to_owned());
            (answered.len() == 2).then_some(())
        });
        assert!(pods.iter().all(|p| answered.contains(p[1])), "{answered:?}");
    }
    let logs = n.kubectl(&format!("logs {}", pods[1][1]));
    assert!(logs.contains("GET / HTTP/1.1"), "{logs}");
    n.kubectl("delete deployment spread --timeout=60s");
    until("the pods' end", || n.kubectl("get pods -o name").is_empty().then_some(()));
}
