//! The clients for Java, Python and JavaScript, each with TLS and WebSocket code of its own, use the kubeconfig of
//! `isopod up` as it is.
//!
//! Each has a program in this folder, whose first argument is one of the steps that [`Client::works`] checks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::{Cluster, Namespace, TIMEOUT};
use crate::machine::output;

/// Where `make test-all` installs the clients, and conda-forge's Node.js.
const LIBRARIES: &str = "/usr/local/lib/isopod-clients";
const NODE: &str = "/usr/local/lib/isopod-nodejs/bin/node";

pub fn java_works(cluster: &Cluster) {
    if !(are_installed() && prerequisites::program("javac")) {
        return;
    }
    let client = Client::new(cluster, &["java", "-XX:TieredStopAtLevel=1", "Client"]);
    client.write("Client.java", include_str!("Client.java"));

    // The libraries' manifests and annotations refer to jars that only their own build needs.
    output(&mut client.command(&["javac", "-Xlint:all,-path,-classfile", "-Werror", "Client.java"]));

    client.works();
}

pub fn python_works(cluster: &Cluster) {
    if !(are_installed() && prerequisites::program("python3")) {
        return;
    }
    let client = Client::new(cluster, &["python3", "client.py"]);
    client.write("client.py", include_str!("client.py"));

    client.works();
}

pub fn javascript_works(cluster: &Cluster) {
    if !(are_installed() && exists(Path::new(NODE))) {
        return;
    }
    let client = Client::new(cluster, &[NODE, "client.mjs"]);
    client.write("client.mjs", include_str!("client.mjs"));

    // Node.js looks for a module's imports only in its folder and above.
    let modules = format!("{LIBRARIES}/javascript/node_modules");
    std::os::unix::fs::symlink(modules, client.folder.join("node_modules")).unwrap();

    client.works();
}

fn are_installed() -> bool {
    exists(&Path::new(LIBRARIES).join("installed"))
}

fn exists(path: &Path) -> bool {
    let exists = path.exists();
    if !exists {
        prerequisites::missing(&format!("{}, from scripts/install-dependencies all", path.display()));
    }
    exists
}

struct Client<'a> {
    namespace: Namespace<'a>,
    /// The program's working directory.
    folder: PathBuf,
    program: &'static [&'static str],
}

impl<'a> Client<'a> {
    fn new(cluster: &'a Cluster, program: &'static [&'static str]) -> Client<'a> {
        let namespace = cluster.namespace("clients");
        namespace.apply(include_str!("objects.yaml"));

        let folder = cluster.directory.join("client");
        for files in ["sent", "received"] {
            fs::create_dir_all(folder.join(files)).unwrap();
        }
        Client { namespace, folder, program }
    }

    fn works(&self) {
        self.namespace.wait("condition=Ready", "pod/web");

        self.lists_pods();
        self.watches_its_own_changes();
        self.gets_the_output_and_status_of_a_command();
        self.copies_a_file_there_and_back();
        self.fetches_a_page_through_a_forwarded_port();
    }

    fn lists_pods(&self) {
        assert_eq!(self.run(&["list"]), "web Running\n");
    }

    /// The program answers the first event with an update and the second with a deletion, so none may be held back.
    fn watches_its_own_changes(&self) {
        assert_eq!(self.run(&["watch"]), "ADDED first\nMODIFIED second\nDELETED second\n");
    }

    fn gets_the_output_and_status_of_a_command(&self) {
        let printed = self.run(&["exec", "printf result; printf complaint >&2; exit 3"]);

        assert_eq!(printed, "stdout: result\nstderr: complaint\nstatus: 3\n");
    }

    /// The file has every value of a byte, and fills many WebSocket frames.
    fn copies_a_file_there_and_back(&self) {
        let data: Vec<u8> = (0..100_000u32).flat_map(u32::to_le_bytes).collect();
        self.write("sent/data", &data);

        self.run(&["upload"]);
        let in_pod = self.namespace.kubectl_command(&["exec", "web", "--", "cat", "/files/data"]).output();
        assert!(in_pod.unwrap().stdout == data, "the uploaded file differs");

        self.run(&["download"]);
        assert!(fs::read(self.folder.join("received/data")).unwrap() == data, "the downloaded file differs");
    }

    fn fetches_a_page_through_a_forwarded_port(&self) {
        self.namespace.exec("web", "echo Welcome >/files/index.html");

        let response = self.run(&["port-forward"]);

        assert!(response.contains(" 200 OK\r\n") && response.ends_with("\r\n\r\nWelcome\n"), "{response}");
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.folder.join(file), content).unwrap();
    }

    fn run(&self, arguments: &[&str]) -> String {
        output(self.command(self.program).args(arguments))
    }

    /// Runs on the cluster's machine, without the developer's variables, such as proxies or settings of a client.
    fn command(&self, words: &[&str]) -> Command {
        let cluster = self.namespace.cluster;
        let mut command = cluster.machine.command("timeout");
        command.args(["-k", "5", &TIMEOUT.as_secs().to_string()]).args(words).current_dir(&self.folder);

        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.env("KUBECONFIG", cluster.kubeconfig());
        command.env("CLASSPATH", format!(".:{LIBRARIES}/java/*"));
        command.env("PYTHONPATH", format!("{LIBRARIES}/python"));
        command
    }
}
