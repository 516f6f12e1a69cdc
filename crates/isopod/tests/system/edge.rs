//! The Ingress proxy and cluster DNS, which are processes of their own.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::{Cluster, Namespace, until};
use crate::kubectl::web;
use crate::machine::{output, try_output};

const NAMES: [&str; 2] = ["isopod-ingress", "isopod-dns"];
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

/// The processes of this name that belong to the cluster.
fn processes(cluster: &Cluster, name: &str) -> Vec<i32> {
    let start = format!("{name}\0{}/", cluster.run_dir().display());
    let is_one = |pid: &i32| {
        std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|c| c.starts_with(start.as_bytes()))
    };
    let entries = std::fs::read_dir("/proc").expect("processes").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_one).collect()
}

/// Waits until each runs once, and is none of `not`.
fn running(cluster: &Cluster, not: &[i32]) -> [i32; 2] {
    NAMES.map(|name| {
        until(name, || match processes(cluster, name)[..] {
            [pid] if !not.contains(&pid) => Some(pid),
            _ => None,
        })
    })
}

fn signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("signal the process");
    until("its end", || (!Path::new(&format!("/proc/{pid}")).exists()).then_some(()));
}

/// A client of the Ingress, which keeps its connection for as long as it is allowed to.
#[derive(Default)]
struct Browser(Option<BufReader<TcpStream>>);

impl Browser {
    fn get(&mut self, host: &str) -> std::io::Result<()> {
        let mut stream = match self.0.take() {
            Some(stream) => stream,
            None => BufReader::new(TcpStream::connect((Ipv4Addr::LOCALHOST, 80))?),
        };
        stream.get_ref().set_read_timeout(Some(ANSWER_WITHIN))?;
        stream.get_ref().write_all(format!("HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let mut head = String::new();
        while stream.read_line(&mut head)? > "\r\n".len() {}
        if !head.starts_with("HTTP/1.1 200") {
            return Err(std::io::Error::other(format!("the response {head:?}")));
        }
        self.0 = (!head.to_lowercase().contains("connection: close")).then_some(stream);
        Ok(())
    }
}

/// The IPv4 address of a name, from the DNS service.
fn resolve(name: &str) -> std::io::Result<Ipv4Addr> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.extend([label.len() as u8].iter().chain(label.as_bytes()));
    }
    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    socket.connect("10.96.0.10:53")?;
    socket.send(&query)?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply)?;
    match reply[..length] {
        [_, _, _, _, _, _, 0, 1, .., a, b, c, d] => Ok(Ipv4Addr::new(a, b, c, d)),
        _ => Err(std::io::Error::other(format!("the response code {}", reply[3] & 15))),
    }
}

/// A web server at the host `NAMESPACE.test`, and over HTTPS at `secure.NAMESPACE.test`.
fn site<'a>(cluster: &'a Cluster, name: &'static str) -> Namespace<'a> {
    let n = web(cluster, name);
    let (certificate, key) =
        (cluster.directory.join(format!("{name}.crt")), cluster.directory.join("site.key"));
    fixtures::Certificate::for_hosts(&[&format!("secure.{name}.test")]).write(&certificate, &key);
    n.kubectl(&format!("create secret tls web --cert {} --key {}", certificate.display(), key.display()));
    n.kubectl("expose deployment web --port=80");
    n.kubectl(&format!(
        "create ingress web --rule={name}.test/*=web:80 --rule=secure.{name}.test/*=web:80,tls=web"
    ));
    until("the page", || cluster.machine.run(|| Browser::default().get(&format!("{name}.test")).ok()));
    n
}

/// Runs `work` while each of `requests` is repeated on the machine, and asserts that none fails. `work` gets a function
/// that waits for further requests of each.
fn under_load(
    cluster: &Cluster,
    requests: Vec<(&str, Box<dyn FnMut() -> std::io::Result<()> + Send + '_>)>,
    work: impl FnOnce(&dyn Fn()),
) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (stopped, failures) = (AtomicBool::new(false), parking_lot::Mutex::new(vec![]));
    let counts: Vec<AtomicUsize> = requests.iter().map(|_| AtomicUsize::new(0)).collect();
    std::thread::scope(|scope| {
        let _stop = Stop(&stopped);
        for ((what, mut request), count) in requests.into_iter().zip(&counts) {
            let (stopped, failures) = (&stopped, &failures);
            let repeat = move || {
                while !stopped.load(Ordering::Relaxed) {
                    if let Err(error) = request() {
                        failures.lock().push(format!("{what}: {error}"));
                    }
                    count.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(10));
                }
            };
            scope.spawn(|| cluster.machine.run(repeat));
        }
        work(&|| {
            for count in &counts {
                let wanted = count.load(Ordering::Relaxed) + 3;
                until("further requests", || (count.load(Ordering::Relaxed) >= wanted).then_some(()));
            }
        });
    });
    assert_eq!(failures.into_inner(), [""; 0]);
}

pub fn ingress_and_dns_are_confined(cluster: &Cluster) {
    until("DNS", || cluster.machine.run(|| resolve("kubernetes.default.svc.cluster.local").ok()));
    until("the proxy", || {
        cluster.kubectl("-n kube-system get endpointslices").contains("ingress-").then_some(())
    });
    let log = std::fs::read_to_string(cluster.data_dir().join("isopod.log")).expect("the log");
    assert!(
        log.contains("answering DNS") && !log.contains(" TRACE "),
        "they log elsewhere, or at another level"
    );
    for (pid, user) in running(cluster, &[]).into_iter().zip([65520, 65521]) {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("its status");
        let ids = format!("id:\t{user}\t{user}\t{user}\t{user}\n");
        let none = ["CapPrm", "CapEff", "CapBnd", "CapAmb"].map(|set| format!("{set}:\t0000000000000000\n"));
        for line in none.into_iter().chain([format!("U{ids}"), format!("G{ids}"), "NoNewPrivs:\t1".into()]) {
            assert!(status.contains(&line), "{line}\n{status}");
        }
        let filters = |status: &str| {
            status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:\t")?.parse::<u32>().ok())
        };
        let inherited = filters(&std::fs::read_to_string("/proc/self/status").expect("the test's status"));
        assert_eq!(filters(&status), inherited.map(|count| count + 1), "{status}");
        assert_eq!(std::fs::read(format!("/proc/{pid}/environ")).expect("its environment"), b"");
        let root = format!("/proc/{pid}/root/");
        let files =
            output(cluster.machine.command("find").args([&root, "!", "-type", "d", "-printf", "%f "]));
        let known = ["hosts", "nsswitch.conf", "resolv.conf", "ca-certificates.crt", "tie"];
        assert!(files.split_whitespace().all(|file| known.contains(&file)), "{files}");
    }
}

pub fn dns_serves_nodes_and_extra_hosts(cluster: &Cluster) {
    let is = |name: &str, want: Ipv4Addr| {
        until(name, || cluster.machine.run(|| resolve(name).ok().filter(|have| *have == want)));
    };
    is("kubernetes.default.svc.cluster.local", Ipv4Addr::new(10, 96, 0, 1));
    is("node-1", cluster.machine.address);
    cluster.apply(
        "
apiVersion: v1
kind: ConfigMap
metadata: {name: kube-dns, namespace: kube-system}
data: {hosts: 192.0.2.9 nas.home.test, stubdomains: '{}'}
",
    );
    is("nas.home.test", Ipv4Addr::new(192, 0, 2, 9));
    let events = "-n kube-system get events --field-selector reason=InvalidSettings";
    until("the warning", || cluster.kubectl(events).contains("stubdomains").then_some(()));
    cluster.kubectl("-n kube-system delete configmap kube-dns");
}

pub fn no_request_fails_when_the_server_is_killed_or_upgraded(cluster: &Cluster) {
    let n = site(cluster, "steady");
    let name = "web.steady.svc.cluster.local";
    until("the name", || cluster.machine.run(|| resolve(name).ok()));
    let mut browser = Browser::default();
    let secure = || {
        let mut curl = cluster.machine.command("curl");
        curl.args(["-fsS", "-m", "20", "--resolve", "secure.steady.test:443:127.0.0.1", "--cacert"]);
        curl.arg(cluster.directory.join("steady.crt")).arg("https://secure.steady.test/");
        std::thread::sleep(Duration::from_millis(200));
        try_output(&mut curl).map(drop).map_err(std::io::Error::other)
    };
    let requests: Vec<(&str, Box<dyn FnMut() -> std::io::Result<()> + Send + '_>)> = vec![
        ("a new connection", Box::new(|| Browser::default().get("steady.test"))),
        ("an open connection", Box::new(move || browser.get("steady.test"))),
        ("HTTPS", Box::new(secure)),
        ("DNS", Box::new(|| resolve(name).map(drop))),
    ];
    let upgraded = cluster.directory.join("isopod");
    std::fs::copy(crate::sandbox::isopod(), &upgraded).expect("copy the program");
    under_load(cluster, requests, |further_requests| {
        let first = running(cluster, &[]);
        further_requests();
        signal(cluster.server_pid(), Signal::SIGKILL);
        further_requests();
        let started = cluster.isopod("up", &[]).output().expect("run isopod up");
        let warnings = String::from_utf8_lossy(&started.stderr);
        assert!(started.status.success() && !warnings.contains("port 80"), "{warnings}");
        n.kubectl("create ingress later --rule=later.test/*=web:80");
        until("a new rule", || cluster.machine.run(|| Browser::default().get("later.test").ok()));
        assert_eq!(running(cluster, &[]), first, "they were not adopted");

        signal(cluster.server_pid(), Signal::SIGTERM);
        output(cluster.machine.command(&upgraded).args(cluster.isopod("up", &[]).get_args()));
        let second = running(cluster, &first);
        further_requests();
        signal(cluster.server_pid(), Signal::SIGKILL);
        cluster.up();
        running(cluster, &second);
        further_requests();
    });
    std::fs::remove_file(upgraded).expect("delete the copy");

    // The server has the ports meanwhile, so the next requests wait instead of failing.
    let [proxy, dns] = running(cluster, &[]);
    signal(dns, Signal::SIGKILL);
    cluster.machine.run(|| resolve(name)).expect("an address from the restarted DNS");

    // The server has to notice this one, and end it. It comes last, as a proxy has more time until its first check.
    signal(proxy, Signal::SIGSTOP);
    cluster.machine.run(|| Browser::default().get("steady.test")).expect("a page from the restarted proxy");

    until("the report", || cluster.kubectl("get events -A").contains("IngressUnresponsive").then_some(()));
    until("its withdrawal", || {
        (!cluster.kubectl("get nodes -o json").contains("IngressUnresponsive")).then_some(())
    });
}

pub fn idle_connections_affect_neither_clients_nor_the_server(cluster: &Cluster) {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit on open files");
    let count = 20_000.min(hard as usize - 100);
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("raise it");
    let _n = site(cluster, "idle");
    let open_files = |pid: i32| std::fs::read_dir(format!("/proc/{pid}/fd")).expect("its files").count();
    let [proxy, _] = running(cluster, &[]);
    let idle: Vec<TcpStream> = cluster.machine.run(|| {
        // To many addresses, since free source ports get hard to find for one.
        let connect = |n: usize| TcpStream::connect((Ipv4Addr::new(127, 0, 0, 1 + (n % 100) as u8), 80));
        (0..count).map(|n| connect(n).expect("connect")).collect()
    });
    // Beyond half of its limit the proxy closes the oldest.
    let kept = count.min(hard as usize / 100 * 50);
    until("all to be accepted", || (open_files(proxy) > kept).then_some(()));
    cluster.machine.run(|| Browser::default().get("idle.test")).expect("a page");
    assert_eq!(cluster.kubectl("get --raw /readyz"), "ok");
    assert!(open_files(cluster.server_pid()) < count / 10);
    let mut last = &idle[count - 1];
    last.write_all(b"HEAD / HTTP/1.0\r\nHost: idle.test\r\n\r\n").expect("send a request");
    let mut response = String::new();
    last.read_to_string(&mut response).expect("read the response");
    assert!(response.contains(" 200 "), "{response}");
}
