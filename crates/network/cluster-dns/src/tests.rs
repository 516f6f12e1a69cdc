//! The server over loopback, with a resolver of our own behind it.

mod forwarding;

use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::json;

use super::*;

fn index(endpoints: usize) -> Index {
    let mut index = Index::default();
    index.put_namespace("default", true);
    let put = |index: &mut Index, name: &str, spec: serde_json::Value| {
        let body = serde_json::to_vec(&json!({ "spec": spec })).unwrap();
        index.put_service("default", name, index::Service::decode(&body));
    };
    put(&mut index, "web", json!({"clusterIP": "10.96.0.7", "ports": [{"port": 80}]}));
    put(&mut index, "many", json!({"clusterIP": "None"}));
    put(&mut index, "ext", json!({"type": "ExternalName", "externalName": "example.com"}));
    put(
        &mut index,
        "alias",
        json!({"type": "ExternalName", "externalName": "web.default.svc.cluster.local"}),
    );
    put(
        &mut index,
        "loop",
        json!({"type": "ExternalName", "externalName": "loop.default.svc.cluster.local"}),
    );
    let endpoints: Vec<_> = (0..endpoints)
        .map(|i| json!({"addresses": [format!("10.244.{}.{}", i / 250, i % 250 + 1)]}))
        .collect();
    let body = serde_json::to_vec(&json!({ "endpoints": endpoints })).unwrap();
    index.put_slice("default", "many-1", Some(("many", index::Slice::decode(&body).unwrap())));
    let body = serde_json::to_vec(
        &json!({ "endpoints": endpoints, "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2},
        {"name": "c", "port": 3}, {"name": "d", "port": 4}] }),
    );
    put(&mut index, "crowd", json!({"clusterIP": "None"}));
    index.put_slice("default", "crowd-1", Some(("crowd", index::Slice::decode(&body.unwrap()).unwrap())));
    index
}

/// Answers every A question with 192.0.2.80, except for `silent.`, and knows nothing of `missing.`.
async fn resolver() -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        while let Ok((n, peer)) = socket.recv_from(&mut buffer).await {
            let query = Message::from_vec(&buffer[..n]).unwrap();
            let question = query.queries[0].clone();
            if question.name.to_ascii() == "silent." {
                continue;
            }
            let mut reply = Message::response(query.metadata.id, OpCode::Query);
            if question.name.to_ascii() == "missing." {
                reply.metadata.response_code = ResponseCode::NXDomain;
            } else if question.query_type == RecordType::A {
                let data = RData::A(A([192, 0, 2, 80].into()));
                reply.add_answer(Record::from_rdata(question.name.clone(), 60, data));
            }
            reply.add_query(question);
            socket.send_to(&reply.to_vec().unwrap(), peer).await.unwrap();
        }
    });
    address
}

fn question(name: &str, kind: RecordType, edns: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    let mut name = Name::from_ascii(name).unwrap();
    name.set_fqdn(true);
    message.add_query(Query::query(name, kind));
    if let Some(size) = edns {
        let mut edns = Edns::new();
        edns.set_max_payload(size);
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

fn query_udp(server: SocketAddr, bytes: &[u8]) -> Option<Message> {
    query_from(&UdpSocket::bind("127.0.0.1:0").unwrap(), server, bytes)
}

fn query_from(socket: &UdpSocket, server: SocketAddr, bytes: &[u8]) -> Option<Message> {
    socket.set_read_timeout(Some(Duration::from_millis(1500))).unwrap();
    // Responses must come from the queried address.
    socket.connect(server).unwrap();
    socket.send(bytes).unwrap();
    let mut buffer = [0; 65535];
    let n = socket.recv(&mut buffer).ok()?;
    let reply = Message::from_vec(&buffer[..n]).unwrap();
    assert_eq!((reply.metadata.id, reply.metadata.message_type), (4711, MessageType::Response));
    Some(reply)
}

fn query_tcp(server: SocketAddr, bytes: &[u8]) -> Message {
    use std::io::{Read, Write};
    let mut stream = TcpStream::connect(server).unwrap();
    stream.write_all(&[&(bytes.len() as u16).to_be_bytes()[..], bytes].concat()).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut reply = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut reply).unwrap();
    Message::from_vec(&reply).unwrap()
}

fn show(reply: &Message) -> String {
    let answers: Vec<String> = reply.answers.iter().map(|r| r.data.to_string()).collect();
    format!("{} {}", reply.metadata.response_code, answers.join(","))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_query_of_a_vpns_client_is_forwarded() {
    let listen = vec!["127.0.0.1:0".parse().unwrap()];
    let config = Config { upstreams: vec![resolver().await], ..Config::new(listen) };
    let shared = Arc::new(shared(&config, Arc::new(RwLock::new(index(1)))).unwrap());
    let mut tasks = JoinSet::new();
    let bound = serve(&config.listen, shared.clone(), &mut tasks, &CancellationToken::new()).await.unwrap();

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let traffic_class = i32::from(pod_options::NO_FORWARDING_DSCP << 2);
    nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::Ipv4Tos, &traffic_class).unwrap();

    for (name, want) in [
        ("web.default.svc.cluster.local", ResponseCode::NoError),
        ("example.com", ResponseCode::Refused),
        ("ext.default.svc.cluster.local", ResponseCode::Refused),
    ] {
        let reply = query_from(&socket, bound[0], &question(name, RecordType::A, None)).unwrap();
        assert_eq!(reply.metadata.response_code, want, "{name}");
    }
    assert_eq!(shared.counts.forwarded.load(Ordering::Relaxed), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_cluster_and_forwarded_names_over_udp_and_tcp() {
    let stop = CancellationToken::new();
    let listen = vec!["127.0.0.1:0".parse().unwrap(), "0.0.0.0:0".parse().unwrap()];
    let config = Config { upstreams: vec![resolver().await], ..Config::new(listen) };
    let shared = Arc::new(shared(&config, Arc::new(RwLock::new(index(300)))).unwrap());
    let mut tasks = JoinSet::new();
    let bound = serve(&config.listen, shared, &mut tasks, &stop).await.unwrap();
    let (server, any) = (bound[0], SocketAddr::from(([127, 0, 0, 2], bound[1].port())));
    tokio::task::spawn_blocking(move || {
        for (name, want) in [
            ("web.default.svc.cluster.local", "No Error 10.96.0.7"),
            ("none.default.svc.cluster.local", "Non-Existent Domain "),
            ("example.com", "No Error 192.0.2.80"),
            ("example.com", "No Error 192.0.2.80"),
            ("missing", "Non-Existent Domain "),
            ("ext.default.svc.cluster.local", "No Error example.com.,192.0.2.80"),
            ("alias.default.svc.cluster.local", "No Error web.default.svc.cluster.local.,10.96.0.7"),
            ("loop.default.svc.cluster.local", "Server Failure "),
        ] {
            for server in [server, any] {
                let reply = query_udp(server, &question(name, RecordType::A, None)).unwrap();
                assert_eq!(show(&reply), want, "{name}");
                assert!(reply.metadata.recursion_available);
            }
        }
        let negative =
            query_udp(server, &question("x.default.svc.cluster.local", RecordType::A, None)).unwrap();
        assert!(negative.metadata.authoritative && negative.authorities.len() == 1);

        // Too much for a datagram, less so with EDNS, all of it over TCP.
        let many = |edns| question("many.default.svc.cluster.local", RecordType::A, edns);
        let short = query_udp(server, &many(None)).unwrap();
        assert!(
            short.metadata.truncation && (10..40).contains(&short.answers.len()),
            "{}",
            short.answers.len()
        );
        let longer = query_udp(server, &many(Some(4096))).unwrap();
        assert!(longer.metadata.truncation && longer.edns.is_some() && longer.answers.len() > 100);
        assert_eq!(query_tcp(server, &many(None)).answers.len(), 300);
        let srv = question("crowd.default.svc.cluster.local", RecordType::SRV, None);
        let crowd = query_tcp(server, &srv);
        assert!(crowd.metadata.truncation && crowd.answers.len() > 300);
        assert_eq!(
            show(&query_tcp(server, &question("web.default.svc.cluster.local", RecordType::A, None))),
            "No Error 10.96.0.7"
        );

        // Malformed requests.
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(1500))).unwrap();
        socket.connect(server).unwrap();
        socket.send(&[0x12, 0x67, 1, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0xff]).unwrap();
        let mut buffer = [0; 512];
        let n = socket.recv(&mut buffer).unwrap();
        let reply = Message::from_vec(&buffer[..n]).unwrap();
        assert_eq!(reply.metadata.response_code, ResponseCode::FormErr);
        let mut answer = question("web.default.svc.cluster.local", RecordType::A, None);
        answer[2] |= 0x80;
        assert!(query_udp(server, &answer).is_none(), "answered an answer");
    })
    .await
    .unwrap();
    stop.cancel();
    while tasks.join_next().await.is_some() {}
}

/// Serves on loopback until the returned tasks are dropped.
async fn start(config: Config) -> (SocketAddr, Arc<Shared>, JoinSet<()>) {
    let shared = Arc::new(shared(&config, Arc::new(RwLock::new(index(1)))).unwrap());
    let mut tasks = JoinSet::new();
    let listen = ["127.0.0.1:0".parse().unwrap()];
    let bound = serve(&listen, shared.clone(), &mut tasks, &CancellationToken::new()).await.unwrap();
    (bound[0], shared, tasks)
}

#[tokio::test]
async fn port_zero_chooses_a_port_that_is_free_for_tcp_too() {
    // An address of its own, so that other tests keep their ports.
    let any_port: SocketAddr = "127.53.0.1:0".parse().unwrap();
    let _taken: Vec<_> = (0..600).map(|_| std::net::TcpListener::bind(any_port).unwrap()).collect();
    let shared = Arc::new(shared(&Config::new(vec![]), Arc::new(RwLock::new(index(1)))).unwrap());

    for _ in 0..600 {
        let mut tasks = JoinSet::new();
        serve(&[any_port], shared.clone(), &mut tasks, &CancellationToken::new()).await.unwrap();
        tasks.shutdown().await;
    }
}

#[tokio::test]
async fn only_pods_nodes_and_this_machine_are_answered() {
    let allow_from = vec!["127.1.0.0/16".parse().unwrap()];
    let (server, shared, _tasks) = start(Config { allow_from, ..Config::new(vec![]) }).await;
    shared.clients.set_nodes([[127, 2, 0, 1].into()].into_iter());
    let query = question("web.default.svc.cluster.local", RecordType::A, None);
    for (client, answered) in
        [("127.1.0.9", true), ("127.2.0.1", true), ("127.0.0.1", true), ("127.2.0.2", false)]
    {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let client = SocketAddr::new(client.parse().unwrap(), 0);
        let socket = tokio::net::UdpSocket::bind(client).await.unwrap();
        socket.send_to(&query, server).await.unwrap();
        let within = Duration::from_millis(if answered { 10_000 } else { 300 });
        let received = tokio::time::timeout(within, socket.recv(&mut [0; 512])).await.is_ok();
        assert_eq!(received, answered, "{client} over UDP");
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(client).unwrap();
        let mut stream = socket.connect(server).await.unwrap();
        let _ = stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat()).await;
        assert_eq!(stream.read_u16().await.is_ok(), answered, "{client} over TCP");
    }
}

#[tokio::test]
async fn every_query_goes_to_the_first_resolver_first() {
    let first = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let upstreams = vec![first.local_addr().unwrap(), resolver().await];
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((n, peer)) = first.recv_from(&mut buffer).await {
            let query = Message::from_vec(&buffer[..n]).unwrap();
            let mut reply = Message::response(query.metadata.id, OpCode::Query);
            if query.queries[0].name.to_ascii() == "broken." {
                reply.metadata.response_code = ResponseCode::ServFail;
            }
            first.send_to(&reply.to_vec().unwrap(), peer).await.unwrap();
        }
    });
    let forwarder = Forwarder::new(Upstreams::Fixed(upstreams), vec![]);
    for (name, want) in [("broken.", "No Error 192.0.2.80"), ("missing.", "No Error ")] {
        let query = Query::query(Name::from_ascii(name).unwrap(), RecordType::A);
        assert_eq!(
            show(&forwarder.resolve(&query, None, Default::default(), false).await.unwrap()),
            want,
            "{name}"
        );
    }
}

#[tokio::test]
async fn extra_hosts_go_before_nodes_and_stub_domains_before_resolvers() {
    let nobody = "127.0.0.1:0".parse().unwrap();
    let (server, shared, _tasks) = start(Config { upstreams: vec![nobody], ..Config::new(vec![]) }).await;
    for (name, address) in
        [("one", "192.0.2.1"), ("two", "192.0.2.2"), ("web.default.svc.cluster.local", "192.0.2.3")]
    {
        let addresses = json!([{"type": "ExternalIP", "address": "198.51.100.1"}, {"type": "InternalIP", "address": address}]);
        let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
        let (name, addresses) = hosts::of_node(&serde_json::from_value(node).unwrap()).unwrap();
        addresses.into_iter().for_each(|address| shared.nodes.write().add(&name, address));
    }
    let stubs = json!({"example.com": [resolver().await]}).to_string();
    let data = [("hosts".to_owned(), "192.0.2.9 two".to_owned()), ("stubDomains".to_owned(), stubs)];
    *shared.settings.write() = settings::Settings::read(&data.into(), &shared.zone, &[]);
    let rules = "rewrite name shop.test web.default.svc.cluster.local
        rewrite stop {
            name regex (.*)[.]apps[.]test {1}.default.svc.cluster.local
            answer name (.*)[.]default[.]svc[.]cluster[.]local {1}.apps.test
        }
        rewrite name suffix .lan .in.lan
        hosts {
            192.0.2.7 nas.in.lan
        }";
    let custom = [("a.override".to_owned(), rules.to_owned())];
    shared.settings.write().add_custom(&custom.into(), &shared.zone, &[]);
    for (name, want) in [
        ("shop.test", "No Error web.default.svc.cluster.local.,10.96.0.7"),
        ("web.apps.test", "No Error web.default.svc.cluster.local.,10.96.0.7"),
        ("nas.lan", "No Error nas.in.lan.,192.0.2.7"),
        ("one", "No Error 192.0.2.1"),
        ("two", "No Error 192.0.2.9"),
        ("web.default.svc.cluster.local", "No Error 10.96.0.7"),
        ("ext.default.svc.cluster.local", "No Error example.com.,192.0.2.80"),
        ("example.org", "Server Failure "),
    ] {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&question(name, RecordType::A, None), server).await.unwrap();
        let mut buffer = [0; 512];
        let n = socket.recv(&mut buffer).await.unwrap();
        assert_eq!(show(&Message::from_vec(&buffer[..n]).unwrap()), want, "{name}");
    }
}

#[tokio::test]
async fn a_domain_that_does_not_answer_holds_up_no_other() {
    let (server, _, _tasks) =
        start(Config { upstreams: vec![resolver().await], ..Config::new(vec![]) }).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let waiting = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for round in 0..30 {
        for _ in 0..20 {
            waiting.send_to(&question("silent", RecordType::A, None), server).await.unwrap();
        }
        socket.send_to(&question(&format!("good{round}"), RecordType::A, None), server).await.unwrap();
        let mut buffer = [0; 512];
        let n = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await;
        assert_eq!(show(&Message::from_vec(&buffer[..n.unwrap().unwrap()]).unwrap()), "No Error 192.0.2.80");
    }
}

#[test]
fn records_are_dropped_only_if_they_do_not_fit_into_a_message() {
    for (length, kept) in [(4, 300), (250, 224)] {
        let mut reply = Message::response(1, OpCode::Query);
        let text = RData::TXT(TXT::try_from("a".repeat(length)).unwrap());
        reply.insert_answers(vec![Record::from_rdata(Name::from_ascii("many.").unwrap(), 60, text); 300]);
        server::bound(&mut reply);
        assert_eq!((reply.answers.len(), reply.metadata.truncation), (kept, kept < 300));
    }
}
