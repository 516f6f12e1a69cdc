//! `--discovery-srv`: the members of a new cluster, from SRV records of a domain.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const TRIES: usize = 2;
const PAYLOAD_BYTES: u16 = 1232;

/// The parameters of SRV discovery.
pub struct Wanted<'a> {
    pub domain: &'a str,
    /// Distinguishes clusters that share a domain; may be empty.
    pub service: &'a str,
    /// This member's name, and where its peers reach it.
    pub name: &'a str,
    pub peer_urls: &'a [String],
}

/// The members as `--initial-cluster` has them: those of `_etcd-server-ssl._tcp`, then those of `_etcd-server._tcp`.
pub fn members(wanted: &Wanted<'_>, resolvers: &[SocketAddr]) -> Result<Vec<String>> {
    let mut own = Vec::new();
    for url in wanted.peer_urls {
        let (_, authority) = url.split_once("://").with_context(|| format!("{url} is no URL"))?;
        own.extend(authority.to_socket_addrs().with_context(|| format!("resolve {url}"))?);
    }
    let suffix = if wanted.service.is_empty() { String::new() } else { format!("-{}", wanted.service) };
    let (mut members, mut failures) = (Vec::new(), Vec::new());
    for (service, scheme) in [("etcd-server-ssl", "https"), ("etcd-server", "http")] {
        let record = format!("_{service}{suffix}._tcp.{}", wanted.domain);
        match lookup(&record, resolvers) {
            Ok(found) => {
                for (host, port) in found {
                    let is_own = (host.as_str(), port)
                        .to_socket_addrs()
                        .is_ok_and(|mut addresses| addresses.any(|address| own.contains(&address)));
                    let name = if is_own { wanted.name.to_owned() } else { members.len().to_string() };
                    members.push(format!("{name}={scheme}://{host}:{port}"));
                }
            }
            Err(error) => failures.push(format!("{record}: {error:#}")),
        }
    }
    ensure!(
        !members.is_empty(),
        "--discovery-srv {}: no members found ({})",
        wanted.domain,
        failures.join("; ")
    );
    Ok(members)
}

/// Hosts and ports of an SRV record, in priority order.
fn lookup(record: &str, resolvers: &[SocketAddr]) -> Result<Vec<(String, u16)>> {
    ensure!(!resolvers.is_empty(), "/etc/resolv.conf names no resolver");
    let mut name = Name::from_ascii(record)?;
    name.set_fqdn(true);
    let mut question = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    question.metadata.recursion_desired = true;
    question.add_query(Query::query(name, RecordType::SRV));
    let mut edns = Edns::new();
    edns.set_max_payload(PAYLOAD_BYTES);
    question.set_edns(edns);
    let bytes = question.to_vec()?;
    let mut last = None;
    for resolver in resolvers.iter().cycle().take(TRIES * resolvers.len()) {
        match query_resolver(*resolver, &bytes, question.metadata.id) {
            Ok(answer) if answer.metadata.response_code == ResponseCode::NoError => {
                let mut found: Vec<_> = answer
                    .answers
                    .iter()
                    .filter_map(|answer| match &answer.data {
                        RData::SRV(srv) => Some((srv.priority, srv.target.to_ascii(), srv.port)),
                        _ => None,
                    })
                    .collect();
                found.sort();
                ensure!(!found.is_empty(), "no such record");
                let host = |host: String| host.trim_end_matches('.').to_owned();
                return Ok(found.into_iter().map(|(_, target, port)| (host(target), port)).collect());
            }
            Ok(answer) if answer.metadata.response_code == ResponseCode::NXDomain => bail!("no such record"),
            Ok(answer) => last = Some(format!("{resolver} answers {}", answer.metadata.response_code)),
            Err(error) => last = Some(format!("{resolver}: {error}")),
        }
    }
    bail!("{}", last.unwrap_or_default())
}

fn query_resolver(resolver: SocketAddr, question: &[u8], id: u16) -> std::io::Result<Message> {
    let any = if resolver.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.connect(resolver)?;
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    socket.send(question)?;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    let answer = loop {
        let n = socket.recv(&mut buffer)?;
        let answer = Message::from_vec(&buffer[..n]).map_err(std::io::Error::other)?;
        if answer.metadata.id == id {
            break answer;
        }
    };
    if !answer.metadata.truncation {
        return Ok(answer);
    }
    let mut stream = TcpStream::connect_timeout(&resolver, ANSWER_TIMEOUT)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.write_all(&[&(question.len() as u16).to_be_bytes(), question].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut whole = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut whole)?;
    Message::from_vec(&whole).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::SRV;

    /// A resolver that knows two members at `_etcd-server-a._tcp.example.test`.
    fn resolver() -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            // Both services, once each.
            for _ in 0..2 {
                let (n, from) = socket.recv_from(&mut buffer).unwrap();
                let question = Message::from_vec(&buffer[..n]).unwrap();
                let mut answer = Message::new(question.metadata.id, MessageType::Response, OpCode::Query);
                let requested = question.queries[0].name().clone();
                if requested.to_ascii() == "_etcd-server-a._tcp.example.test." {
                    for (port, host) in [(2380, "127.0.0.1."), (2381, "127.0.0.1.")] {
                        let data = RData::SRV(SRV::new(0, 0, port, Name::from_ascii(host).unwrap()));
                        answer.add_answer(Record::from_rdata(requested.clone(), 60, data));
                    }
                } else {
                    answer.metadata.response_code = ResponseCode::NXDomain;
                }
                socket.send_to(&answer.to_vec().unwrap(), from).unwrap();
            }
        });
        address
    }

    #[test]
    fn members_come_from_srv_records() {
        let peer_urls = ["http://127.0.0.1:2381".to_owned()];
        let wanted = Wanted { domain: "example.test", service: "a", name: "me", peer_urls: &peer_urls };
        let found = members(&wanted, &[resolver()]).unwrap();
        assert_eq!(found, ["0=http://127.0.0.1:2380", "me=http://127.0.0.1:2381"]);
        let error = members(&Wanted { service: "b", ..wanted }, &[resolver()]).unwrap_err().to_string();
        assert!(error.contains("_etcd-server-b._tcp.example.test: no such record"), "{error}");
    }
}
