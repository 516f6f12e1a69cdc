//! Changes of the cluster-wide flags.

use std::time::Duration;

use serde_json::Value;

use crate::cluster::{Cluster, TIMEOUT, until};
use crate::machine::try_output;
use crate::recovery::Machines;

const SERVERS: [&str; 3] = ["a", "b", "c"];
const POOL: &str = "192.0.2.200-192.0.2.210";

/// The values with which the answering servers run, as the server `asked` reports them.
fn values(m: &Machines, asked: &str, flag: &str) -> Option<Vec<String>> {
    let list = try_output(&mut m.shell(asked, "kubectl get --raw /isopod/servers")).ok()?;
    let servers: Vec<Value> = serde_json::from_str(&list).expect("a list of servers");
    Some(servers.iter().filter_map(|s| s["about"]["settings"][flag].as_str()).map(String::from).collect())
}

/// Waits until exactly these servers serve, all with this value.
pub fn await_flag(m: &Machines, names: &[&str], flag: &str, value: &str) {
    for name in names {
        let has_value = || values(m, name, flag).filter(|values| *values == vec![value; names.len()]);
        until(&format!("--{flag} {value} on {name}"), has_value);
    }
}

/// Reads from the store through all three servers at once, again and again, while `work` runs. Returns, for each round,
/// the servers that did not answer.
fn poll_during(m: &Machines, work: impl FnOnce() + Send) -> Vec<Vec<&'static str>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let connect = async |name: &str| {
        let kubeconfig = client::kubeconfig::read(m.directory.join(name).join("kubeconfig")).unwrap();
        let mut config = client::kubeconfig::config(kubeconfig).await.unwrap();
        let machine = &m.machines[SERVERS.iter().position(|server| *server == name).unwrap()];
        config.cluster_url = format!("https://{}:6443", machine.address).parse().unwrap();
        config.default_retry = false;
        kube::Client::try_from(config).unwrap()
    };
    let clients = SERVERS.map(|name| (name, runtime.block_on(connect(name))));

    let ask = async |(name, client): &(&'static str, kube::Client)| {
        let request = http::Request::get("/api/v1/namespaces/default").body(Vec::new()).unwrap();
        let answer = tokio::time::timeout(TIMEOUT, client.request_text(request)).await;
        (!matches!(answer, Ok(Ok(_)))).then_some(*name)
    };
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut rounds = Vec::new();
        while !work.is_finished() {
            let silent = runtime.block_on(futures::future::join_all(clients.iter().map(ask)));
            rounds.push(silent.into_iter().flatten().collect());
            std::thread::sleep(Duration::from_millis(50));
        }
        rounds
    })
}

pub fn reach_all_servers_while_the_api_answers(cluster: &Cluster) {
    let m = Machines::new(cluster, "flags");
    m.run("a", "isopod up --cluster-init");
    m.join("b", "");
    m.join("c", "--acme-email owner@example.org --acme-directory https://127.0.0.1:1");

    let rounds = poll_during(&m, || {
        m.run("a", &format!("isopod up --restart --load-balancer-pool {POOL}"));
    });
    assert_eq!(values(&m, "c", "load-balancer-pool").unwrap(), [POOL; 3]);
    assert_eq!(rounds.iter().find(|silent| silent.len() > 1), None, "two servers were down at once");
    assert!(SERVERS.iter().all(|name| rounds.concat().contains(name)), "the client has missed a restart");

    // A name for the API reaches every server's certificate.
    m.run("b", "isopod up --restart --tls-san api.home.arpa");
    let printed = m.run("b", "isopod kubeconfig export --address api.home.arpa 2>&1 >/dev/null");
    assert!(!printed.contains("server at "), "{printed}");

    // The server a misses a change, and its saved flag does not revert it.
    m.crash(&["a"]);
    m.run("b", "echo 'load-balancer-pool: []' >config.yaml && isopod up --restart --config $PWD/config.yaml");
    await_flag(&m, &["b", "c"], "load-balancer-pool", "");
    let warning = "load-balancer-pool on this server has no effect";
    for command in ["isopod up", "isopod config check 2>&1"] {
        let printed = m.run("a", command);
        assert!(printed.contains(warning), "{printed}");
    }
    await_flag(&m, &SERVERS, "load-balancer-pool", "");

    // A value that cannot work stops no server, and c keeps booting without one that only it cannot use.
    let taken = m.machines[1].address;
    m.assert_refused("a", &format!("isopod up --restart --api-vip {taken}"), "address of another server");
    let printed = m.run("a", &format!("isopod up --restart --disable ingress --load-balancer-pool {POOL}"));
    assert!(printed.contains("server c reports") && printed.contains("--acme-email"), "{printed}");
    assert_eq!(values(&m, "b", "load-balancer-pool").unwrap().iter().filter(|pool| *pool == POOL).count(), 2);
    m.crash(&["c"]);
    m.run("c", "isopod up");
    m.assert_refused("c", "isopod status --check", "--acme-email");

    m.run("a", "sed -i /^disable:/d data/up.yaml && isopod up --restart");
    await_flag(&m, &SERVERS, "disable", "");
    await_flag(&m, &SERVERS, "load-balancer-pool", POOL);
}
