//! Credentials that are rotated and revoked while servers run.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cluster::{Cluster, until};
use crate::machine::{Machine, output, try_output};

/// A machine with a control plane and no node.
pub struct Server {
    pub machine: Machine,
    pub name: String,
    pub directory: PathBuf,
}

impl Server {
    pub fn new(cluster: &Cluster, number: u8) -> Server {
        let name = format!("keys-{number}");
        let directory = cluster.directory.join(&name);
        std::fs::create_dir_all(&directory).expect("make its directory");
        Server { machine: cluster.network.add(number), name, directory }
    }

    pub fn try_isopod(&self, line: &str) -> Result<String, String> {
        let mut isopod = self.machine.command(crate::sandbox::isopod());
        isopod.args(line.split(' ')).arg("--data-dir").arg(self.directory.join("data"));
        isopod.arg("--run-dir").arg(self.directory.join("run"));
        try_output(isopod.arg("--write-kubeconfig").arg(self.directory.join("kubeconfig")))
    }

    pub fn isopod(&self, line: &str) -> String {
        self.try_isopod(line).unwrap_or_else(|why| panic!("{why}"))
    }

    fn try_up(&self, flags: &str) -> Result<String, String> {
        self.try_isopod(format!("up --disable-agent --node-name {} {flags}", self.name).trim())
    }

    pub fn up(&self, flags: &str) {
        self.try_up(flags).unwrap_or_else(|why| panic!("{why}"));
    }

    pub fn url(&self) -> String {
        format!("https://{}:6443", self.machine.address)
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.directory.join(file)).expect(file).trim().to_owned()
    }

    /// kubectl against this server, with any kubeconfig.
    fn kubectl_as(&self, kubeconfig: &Path, line: &str) -> Result<String, String> {
        let mut kubectl = self.machine.command("kubectl");
        kubectl.arg("--kubeconfig").arg(kubeconfig).args(["--server", &self.url(), "--request-timeout=60s"]);
        try_output(kubectl.args(line.split(' ')).env("HOME", &self.directory))
    }

    pub fn kubectl(&self, line: &str) -> String {
        self.kubectl_as(&self.directory.join("kubeconfig"), line).unwrap_or_else(|why| panic!("{why}"))
    }

    /// Whether this server authenticates a client that gives curl these arguments.
    fn knows(&self, arguments: &[&str]) -> bool {
        let mut curl = self.machine.command("curl");
        curl.args(["--silent", "--max-time", "60", "--output", "/dev/null", "--write-out", "%{http_code}"]);
        curl.arg("--cacert").arg(self.directory.join("data/pki/ca.crt")).args(arguments);
        output(curl.arg(format!("{}/version", self.url()))) != "401"
    }

    fn knows_token(&self, token: &str) -> bool {
        let bearer = token.rsplit(':').next().expect("a token");
        self.knows(&["--header", &format!("Authorization: Bearer {bearer}")])
    }

    /// `pair` is the path of a certificate and its key, without their endings.
    fn knows_pair(&self, pair: &Path) -> bool {
        let file = |ending: &str| format!("{}.{ending}", pair.display());
        self.knows(&["--cert", &file("crt"), "--key", &file("key"), "--header", "X-Remote-User: somebody"])
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.directory.join("data/isopod.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            println!("--- the log of {}\n{}", self.name, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
        if let Err(why) = self.try_isopod("down --purge") {
            println!("{}: {why}", self.name);
        }
    }
}

/// The steps of docs/guides/credentials.md, with one server stopped for those that allow it.
pub fn nothing_that_a_removed_server_held_stays_valid(cluster: &Cluster) {
    let [first, second, third, removed] = [2, 3, 4, 5].map(|number| Server::new(cluster, number));
    first.up("--cluster-init --token chosen-in-advance");
    let join = |token: &str| format!("--server {} --token {token}", first.url());
    let server_token = first.read("data/server-token");
    [&second, &third].iter().for_each(|server| server.up(&join(&server_token)));
    removed.up(&join("chosen-in-advance"));
    let request = first.directory.join("join.json");
    std::fs::write(&request, r#"{"name": "x", "url": "https://127.0.0.1:1", "disable": []}"#).unwrap();
    for user in ["", " --as system:isopod:server"] {
        let line = format!("create --raw /isopod/servers -f {}{user}", request.display());
        let refusal = first.kubectl_as(&first.directory.join("kubeconfig"), &line).unwrap_err();
        assert!(refusal.contains("this takes the token"), "an administrator gets no keys: {refusal}");
    }
    until("a service account", || {
        first.kubectl_as(&first.directory.join("kubeconfig"), "get sa default").ok()
    });
    let (account_token, node_token) =
        (first.kubectl("create token default").trim().to_owned(), removed.read("data/token"));
    let stolen = cluster.directory.join("stolen");
    output(Command::new("cp").arg("-a").arg(removed.directory.join("data/pki")).arg(&stolen));
    let pairs = ["admin", "apiserver-kubelet-client", "front-proxy-client"].map(|name| stolen.join(name));
    let known = |server: &Server| -> Vec<bool> {
        let tokens = [&server_token, &node_token, &account_token].map(|token| server.knows_token(token));
        tokens.into_iter().chain(pairs.iter().map(|pair| server.knows_pair(pair))).collect()
    };
    let reaches_store = |server: &Server| {
        let mut curl = removed.machine.command("curl");
        curl.args(["--silent", "--show-error", "--insecure", "--max-time", "60", "--http0.9"]);
        curl.arg("--cert").arg(stolen.join("etcd-peer.crt")).arg("--key").arg(stolen.join("etcd-peer.key"));
        !try_output(curl.arg(format!("https://{}:2380/version", server.machine.address)))
            .is_err_and(|why| why.contains("alert"))
    };
    let exported = first.directory.join("exported");
    std::fs::write(&exported, first.isopod("kubeconfig export")).unwrap();
    let accepts_export = |server: &Server| server.kubectl_as(&exported, "get --raw /api").is_ok();
    first.isopod("kubeconfig export");
    assert!(accepts_export(&second), "a second export leaves the first alone");
    assert_eq!(second.isopod("kubeconfig list").matches("isopod-admin:export").count(), 1);

    let mut remove = first.machine.command(crate::sandbox::isopod());
    remove.arg("server").arg("--write-kubeconfig").arg(first.directory.join("kubeconfig"));
    output(remove.args(["remove", &removed.name]));
    removed.isopod("down --purge");
    assert_eq!(known(&second), [true, true, true, false, false, false], "the tokens are the cluster's");
    assert!(reaches_store(&second));

    second.isopod("certificates revoke --store-ca --front-proxy-ca");
    assert!(!reaches_store(&first) && !reaches_store(&third));
    third.isopod("down");
    assert!(
        first.try_isopod("certificates revoke --store-ca").unwrap_err().contains("keys-4 is not running")
    );
    let said = second.isopod("certificates rotate --ca --service-account-key");
    assert!(said.contains("applied on: keys-2, keys-3\n") && said.contains("keys-4"), "{said}");
    assert_eq!(known(&first), [true, true, true, false, false, false], "a rotation revokes nothing");
    let new_account_token = first.kubectl("create token default").trim().to_owned();
    first.isopod("token rotate");
    second.isopod("certificates revoke --admin --service-account-key");
    assert_eq!(known(&first), [false; 6]);
    assert!(!accepts_export(&first));
    first.isopod("certificates revoke --ca");
    assert!(
        !first
            .read("data/pki/ca.crt")
            .contains(std::fs::read_to_string(stolen.join("ca.crt")).unwrap().trim())
    );

    third.up("");
    for server in [&first, &second, &third] {
        assert_eq!(known(server), [false; 6], "{}", server.name);
        assert!(!accepts_export(server), "{}", server.name);
        assert!(server.knows_token(&new_account_token) && server.knows_token(&server.read("data/token")));
        assert_eq!(server.read("data/server-token"), first.read("data/server-token"));
        server.kubectl(&format!("create namespace {}", server.name));
    }
    until("the new CA in pods' config map", || {
        let path = "get configmap kube-root-ca.crt -o jsonpath={.data.ca\\.crt}";
        (first.kubectl(path).trim() == first.read("data/pki/ca.crt")).then_some(())
    });
    let path = "-n kube-system get configmap extension-apiserver-authentication -o jsonpath={.data.requestheader-client-ca-file}";
    assert_eq!(first.kubectl(path).trim(), first.read("data/pki/front-proxy-ca.crt"));
    assert!(removed.try_up(&join(&server_token)).is_err());
    removed.up(&join(&first.read("data/server-token")));
    assert!(removed.isopod("certificates revoke --admin").contains("keys-2, keys-3, keys-4, keys-5"));
}

pub fn kubelets_refuse_a_revoked_administrator(cluster: &Cluster) {
    let (pki, leaked) = (cluster.data_dir().join("pki"), cluster.directory.join("leaked"));
    output(Command::new("cp").arg("-a").arg(&pki).arg(&leaked));
    let status = |directory: &Path, name: &str, path: &str| {
        let mut curl = cluster.machine.command("curl");
        curl.args([
            "--silent",
            "--insecure",
            "--max-time",
            "60",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
        ]);
        curl.arg("--cert").arg(directory.join(format!("{name}.crt")));
        curl.arg("--key").arg(directory.join(format!("{name}.key")));
        output(curl.arg(format!("https://{}:10250/{path}", cluster.machine.address)))
    };
    assert_eq!(status(&leaked, "admin", "metrics"), "200");
    let mut revoke = cluster.machine.command(crate::sandbox::isopod());
    output(revoke.args(["certificates", "revoke", "--admin", "--data-dir"]).arg(cluster.data_dir()));
    // The kubelet remembers its decisions, so these are requests that it has not seen.
    assert_eq!(status(&leaked, "admin", "pods"), "403");
    assert_eq!(status(&pki, "admin", "pods"), "200");
    cluster.kubectl("get --raw /api/v1/nodes/node-1/proxy/pods");
}

pub fn a_colleagues_kubeconfig_is_limited_and_can_be_revoked(cluster: &Cluster) {
    let server = Server::new(cluster, 2);
    server.up("");
    for (line, why) in [
        ("create ada --role nonesuch", "no cluster role"),
        ("create ada --role view --namespace nowhere", "no namespace"),
        ("create system:kube-scheduler --role view", "reserved"),
        ("revoke ada", "has no kubeconfig"),
    ] {
        assert!(server.try_isopod(&format!("kubeconfig {line}")).unwrap_err().contains(why), "{line}");
    }
    let issue = |file: &str| {
        let path = server.directory.join(file);
        std::fs::write(
            &path,
            server.isopod("kubeconfig create ada --role view --namespace default --ttl 1h"),
        )
        .unwrap();
        path
    };
    let first = issue("first");
    until("the role's rules", || server.kubectl_as(&first, "get services").ok());
    for line in ["get secrets", "get services -n kube-system", "create configmap a"] {
        assert!(server.kubectl_as(&first, line).unwrap_err().contains("User \"ada\" cannot"), "{line}");
    }
    assert!(
        server.isopod("kubeconfig list").lines().any(|line| line.starts_with("ada") && line.contains("view"))
    );
    let (mut watch, seen) = (server.machine.command("timeout"), server.directory.join("seen"));
    watch
        .args([
            "300",
            "kubectl",
            "get",
            "--raw=/api/v1/namespaces/default/services?watch=true",
            "--kubeconfig",
        ])
        .arg(&first);
    let mut watch =
        watch.stdout(std::fs::File::create(&seen).unwrap()).stderr(Stdio::null()).spawn().unwrap();
    until("the watch", || std::fs::read_to_string(&seen).ok().filter(|text| text.contains("ADDED")));

    server.isopod("kubeconfig revoke ada");
    assert_ne!(watch.wait().unwrap().code(), Some(124), "the watch outlived the revocation");
    assert!(!server.kubectl("get rolebindings -o name").contains("ada"));
    let second = issue("second");
    server.isopod("down");
    server.up("");
    server.kubectl_as(&second, "get services").unwrap();
    assert!(server.kubectl_as(&first, "get --raw /api").unwrap_err().contains("You must be logged in"));
}
