//! DNS servers on loopback, which all have the same port.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use fixtures::{Failure, Hiccups};
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME, NS, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

type Records = Arc<Mutex<Vec<Record>>>;

/// The servers, whose addresses end in 1, 2 and so on.
pub struct Servers {
    pub port: u16,
    records: Vec<Records>,
    _tasks: JoinSet<()>,
}

fn name(text: &str) -> Name {
    Name::from_ascii(format!("{text}.")).unwrap()
}

fn address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 87, number.try_into().unwrap())
}

/// Reads `NAME TYPE VALUE`. The value of an address is the number of a server.
fn record(line: &str) -> Record {
    let words = Vec::from_iter(line.split_whitespace());
    let data = match words[1] {
        "SOA" => RData::SOA(SOA::new(name(words[0]), name(words[0]), 1, 1, 1, 1, 1)),
        "NS" => RData::NS(NS(name(words[2]))),
        "CNAME" => RData::CNAME(CNAME(name(words[2]))),
        "A" => RData::A(A(address(words[2].parse().unwrap()))),
        _ => RData::TXT(TXT::try_new([words[2].as_bytes()].into_iter()).unwrap()),
    };
    Record::from_rdata(name(words[0]), 60, data)
}

impl Servers {
    /// Each text has one server's records, separated by semicolons.
    pub async fn start(texts: &[&str]) -> Servers {
        let sockets = loop {
            if let Some(sockets) = bind_all(texts.len()).await {
                break sockets;
            }
        };
        let port = sockets[0].local_addr().unwrap().port();

        let (mut all, mut tasks) = (vec![], JoinSet::new());
        for (socket, text) in sockets.into_iter().zip(texts) {
            let records = Arc::new(Mutex::new(text.split(';').map(record).collect()));
            all.push(Arc::clone(&records));
            tasks.spawn(serve(socket, records, Hiccups::from_environment()));
        }
        Servers { port, records: all, _tasks: tasks }
    }

    pub fn address(&self, number: usize) -> SocketAddr {
        (address(number), self.port).into()
    }

    /// A function that replaces the TXT values of `owner` at one server.
    pub fn setter(&self, number: usize, owner: &'static str) -> impl Fn(&[&str]) + Send + Sync + use<> {
        let records = self.records[number - 1].clone();
        move |values| {
            let mut records = records.lock();
            records.retain(|record| record.name != name(owner) || record.record_type() != RecordType::TXT);
            records.extend(values.iter().map(|value| record(&format!("{owner} TXT {value}"))));
        }
    }
}

async fn bind_all(count: usize) -> Option<Vec<UdpSocket>> {
    let mut sockets = vec![UdpSocket::bind((address(1), 0)).await.unwrap()];
    let port = sockets[0].local_addr().unwrap().port();
    for number in 2..=count {
        sockets.push(UdpSocket::bind((address(number), port)).await.ok()?);
    }
    Some(sockets)
}

async fn serve(socket: UdpSocket, records: Records, hiccups: Hiccups) {
    let mut buffer = [0; 1500];
    while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
        let question = Message::from_vec(&buffer[..length]).unwrap();
        // Only the ID tells a repetition from the same question of another lookup.
        let request = format!("{} {}", question.metadata.id, question.queries[0]);
        let response = match hiccups.before(&request).await {
            None => respond(&question, &records.lock()),
            Some(Failure::Status(_)) => server_failure(&question),
            Some(Failure::NoAnswer) => continue,
        };
        socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
    }
}

fn server_failure(question: &Message) -> Message {
    let mut response = Message::new(question.metadata.id, MessageType::Response, OpCode::Query);
    response.metadata.response_code = ResponseCode::ServFail;
    response
}

/// Answers with authority within the zones that have an SOA record, and otherwise like a resolver.
fn respond(question: &Message, records: &[Record]) -> Message {
    let (asked, kind) = (&question.queries[0].name, question.queries[0].query_type);
    let mut response = Message::new(question.metadata.id, MessageType::Response, OpCode::Query);
    let closest = |kind| {
        let above =
            records.iter().filter(|record| record.record_type() == kind && record.name.zone_of(asked));
        above.map(|record| &record.name).max_by_key(|name| name.num_labels())
    };
    let at = |name: &Name, kind| {
        let matching = records.iter().filter(|record| record.name == *name && record.record_type() == kind);
        Vec::from_iter(matching.cloned())
    };

    let zone = closest(RecordType::SOA);
    if zone.is_none() && !question.metadata.recursion_desired {
        response.metadata.response_code = ResponseCode::Refused;
        return response;
    }

    if let Some(zone) = zone
        && let Some(cut) = closest(RecordType::NS).filter(|cut| cut.num_labels() > zone.num_labels())
    {
        response.authorities = at(cut, RecordType::NS);
        let glue = records
            .iter()
            .filter(|record| record.record_type() == RecordType::A && cut.zone_of(&record.name));
        response.additionals = glue.cloned().collect();
        return response;
    }

    let mut encloser = asked.clone();
    while !records.iter().any(|record| encloser.zone_of(&record.name)) {
        encloser = encloser.base_name();
    }
    let source = if encloser == *asked { encloser } else { encloser.prepend_label("*").unwrap() };
    response.metadata.authoritative = zone.is_some();
    response.answers = [at(&source, kind), at(&source, RecordType::CNAME)].concat();
    response.answers.iter_mut().for_each(|record| record.name = asked.clone());
    response
}
