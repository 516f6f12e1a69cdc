//! examples/two-services with the stand-in images: the scenario that the project exists for.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use oci_image::{Image, RunConfig};

use crate::cluster::{Cluster, TIMEOUT, until};
use crate::machine::{output, try_output};

/// Where `make test-all` installs conda-forge's MongoDB.
const MONGODB_PREFIX: &str = "/usr/local/lib/isopod-mongodb";

/// Starts the server, and waits until the example runs.
pub fn start(cluster: &Cluster) {
    cluster.start(&testkit::example_images::STAND_INS.map(|stand_in| stand_in.file));

    apply(cluster);
    for deployment in ["web-mongo", "web-redis", "client"] {
        cluster.kubectl(&format!("rollout status --timeout=180s deployment/{deployment}"));
    }
}

pub fn is_reached_by_name_address_and_port(cluster: &Cluster) {
    for (service, port) in [("web-mongo", 30080), ("web-redis", 30081)] {
        let name = cluster.kubectl(&format!(
            "exec deployment/client -- wget -q -O- http://{service}.default.svc.cluster.local/"
        ));
        assert!(name.contains("Welcome to nginx"), "{service} by name: {name}");
        let address = cluster.kubectl(&format!("get service {service} -o jsonpath={{.spec.clusterIP}}"));
        let page =
            output(cluster.machine.command("curl").args(["-sS", "-m", "10", &format!("http://{address}/")]));
        assert!(page.contains("Welcome to nginx"), "{service} by address: {page}");
        // From this host, which is outside of the machine.
        let url = format!("http://{}:{port}/", cluster.machine.address);
        let page = output(Command::new("curl").args(["-sS", "-m", "10", &url]));
        assert!(page.contains("Welcome to nginx"), "{service} by node port: {page}");
    }
    let answer = output(&mut cluster.kubectl_command(&[
        "exec",
        "deployment/web-redis",
        "-c",
        "redis",
        "--",
        "redis-cli",
        "-h",
        "localhost",
        "ping",
    ]));
    assert_eq!(answer.trim(), "PONG");
    let answer = output(&mut cluster.kubectl_command(&[
        "exec",
        "deployment/web-mongo",
        "-c",
        "mongo",
        "--",
        "psql",
        "-h",
        "127.0.0.1",
        "-p",
        "27017",
        "-U",
        "postgres",
        "-Atc",
        "select 6 * 7",
    ]));
    assert_eq!(answer.trim(), "42");
    until("the client's log", || {
        let log = cluster.kubectl("logs deployment/client --tail=20");
        ["web-mongo", "web-redis"]
            .iter()
            .all(|s| log.contains(&format!("{s}: reached by name")))
            .then_some(())
    });
    databases_are_closed_to_other_pods(cluster);
    dns(cluster);
}

/// Runs `scripts/quickstart/example` on a node that has images under the public names, with a real `mongod` in MongoDB's.
pub fn runs_with_real_mongodb(cluster: &Cluster) {
    let mongod = Path::new(MONGODB_PREFIX).join("bin/mongod");
    if try_output(Command::new(&mongod).arg("--version")).is_err() {
        prerequisites::missing(&format!("MongoDB in {MONGODB_PREFIX}, and a processor that can run it"));
        return;
    }

    cluster.start(&[]);
    for stand_in in &testkit::example_images::STAND_INS {
        let mut archive = cluster.image(stand_in.file);
        if stand_in.public.contains("/mongo:") {
            archive = cluster.directory.join("mongo.tar");
            mongodb_image(&mongod).write(stand_in.public, std::fs::File::create(&archive).unwrap()).unwrap();
        }
        output(cluster.isopod("images", &[]).arg("import").arg(archive).args(["--tag", stand_in.public]));
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/quickstart/example");
    let mut script = cluster.machine.command(path);
    script.env("ISOPOD", crate::sandbox::isopod()).env("KUBECONFIG", cluster.kubeconfig());
    let printed = output(script.env("CARGO_TARGET_DIR", &cluster.directory));
    assert!(printed.contains("(nginx and MongoDB)"), "{printed}");

    let address = cluster.kubectl("get pods -l app=web-mongo -o jsonpath={.items[0].status.podIP}");
    let answer = cluster.machine.run(|| mongodb_hello(&address));
    assert!(answer.contains("isWritablePrimary"), "{answer}");
}

/// Has the official image's variables, and the user and arguments that its entry point ends up with.
fn mongodb_image(mongod: &Path) -> Image {
    let mut image = Image::new(RunConfig {
        command: vec![mongod.display().to_string(), "--bind_ip_all".into()],
        env: vec!["HOME=/data/db".into(), "GLIBC_TUNABLES=glibc.pthread.rseq=0".into()],
        user: "999:999".into(),
        ..RunConfig::default()
    });
    image.directory("/tmp", 0o1777, (0, 0)).copy(mongod, mongod).unwrap();

    for library in oci_image::shared_libraries(mongod).unwrap() {
        // An archive's paths may not contain "..".
        image.copy(&library, library.to_string_lossy().replace("/bin/../", "/")).unwrap();
    }
    image
}

/// Sends the command `hello`, and returns the reply as text. conda-forge's package has no client.
fn mongodb_hello(address: &str) -> String {
    const OP_MSG: u32 = 2013;
    // One section, with the BSON of {hello: 1, $db: "admin"}.
    let body = b"\0\x1f\0\0\0\x10hello\0\x01\0\0\0\x02$db\0\x06\0\0\0admin\0\0";
    // The length, the request's ID, the ID that it answers, the operation, and flags.
    let header = [20 + u32::try_from(body.len()).unwrap(), 1, 0, OP_MSG, 0].map(u32::to_le_bytes);

    let mut stream = TcpStream::connect((address, 27017)).expect("connect to MongoDB");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(header.as_flattened()).unwrap();
    stream.write_all(body).unwrap();

    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("MongoDB's reply");
    let mut reply = vec![0; u32::from_le_bytes(length) as usize - length.len()];
    stream.read_exact(&mut reply).unwrap();
    String::from_utf8_lossy(&reply).into_owned()
}

fn databases_are_closed_to_other_pods(cluster: &Cluster) {
    for (app, port) in [("web-mongo", "27017"), ("web-redis", "6379")] {
        let address =
            cluster.kubectl(&format!("get pods -l app={app} -o jsonpath={{.items[*].status.podIP}}"));
        let connect = |port| {
            try_output(&mut cluster.kubectl_command(&[
                "exec",
                "deployment/client",
                "--",
                "nc",
                "-w",
                "1",
                &address,
                port,
                "-e",
                "true",
            ]))
        };
        connect("80").expect("nginx is open");
        connect(port).expect_err("the database is closed");
    }
}

fn apply(cluster: &Cluster) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/two-services");
    for entry in std::fs::read_dir(directory).expect("the example").flatten() {
        let mut manifest = std::fs::read_to_string(entry.path()).expect("a manifest");
        for stand_in in &testkit::example_images::STAND_INS {
            manifest = manifest.replace(stand_in.public, stand_in.name);
        }
        cluster.apply(&manifest);
    }
}

fn dns(cluster: &Cluster) {
    let address = cluster.kubectl("get service web-mongo -o jsonpath={.spec.clusterIP}");
    let lookup = |name: &str| {
        try_output(&mut cluster.kubectl_command(&["exec", "deployment/client", "--", "nslookup", name]))
    };
    let forward = lookup("web-mongo.default.svc.cluster.local.").expect("a forward lookup");
    assert!(forward.contains(&address), "{forward}");
    let reverse = lookup(&address).expect("a reverse lookup");
    assert!(reverse.contains("web-mongo.default.svc.cluster.local"), "{reverse}");
    assert!(lookup("no-such.default.svc.cluster.local.").is_err());
}
