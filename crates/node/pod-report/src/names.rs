//! Resolves a name as a C library would, in the network namespace of the calling thread, and keeps every answer.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use resolver_config::ResolverConfig;

use crate::report::{Answer, Lookup, Resolution};

const PORT: u16 = 53;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
const SERVERS_MAX: usize = 3;
const DOMAINS_MAX: usize = 32;
const ADDRESSES_MAX: usize = 32;
const PAYLOAD_MAX: u16 = 4096;

/// The words of each line, without comments.
fn lines(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(['#', ';']).next().unwrap_or_default().split_whitespace().collect())
}

/// The servers of a `resolv.conf`, and the names that it makes of `name`, in order.
fn plan(settings: &str, name: &str) -> (Vec<IpAddr>, Vec<String>) {
    let config = ResolverConfig::parse(settings);
    let dots = config
        .options
        .iter()
        .rev()
        .find_map(|option| option.strip_prefix("ndots:")?.parse().ok())
        .unwrap_or(1);
    let mut servers: Vec<IpAddr> = config.addresses().take(SERVERS_MAX).collect();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    if let Some(absolute) = name.strip_suffix('.') {
        return (servers, vec![absolute.to_owned()]);
    }

    let domains = config
        .searched_domains
        .iter()
        .map(|domain| domain.trim_matches('.'))
        .filter(|domain| !domain.is_empty());
    let mut names: Vec<String> = domains.take(DOMAINS_MAX).map(|domain| format!("{name}.{domain}")).collect();
    names.retain(|name| Name::from_ascii(name).is_ok());
    let place = if name.matches('.').count() >= dots { 0 } else { names.len() };
    names.insert(place, name.to_owned());
    (servers, names)
}

/// `hosts` and `settings` are the container's `/etc/hosts` and `/etc/resolv.conf`.
pub fn resolve(name: &str, hosts: &str, settings: &str, deadline: Instant) -> io::Result<Resolution> {
    search(name, hosts, settings, |servers, name| {
        let mut answer = Answer::Silence;
        // A single server is asked twice, as a packet may get lost.
        for server in servers.iter().cycle().take(servers.len().max(2)) {
            if Instant::now() > deadline {
                return Err(io::Error::other("the pod's name servers are too slow"));
            }
            let server = SocketAddr::new(*server, PORT);
            match ask(server, name, RecordType::A)? {
                Answer::Silence => {}
                Answer::Failure => answer = Answer::Failure,
                Answer::Empty => return ask(server, name, RecordType::AAAA),
                other => return Ok(other),
            }
        }
        Ok(answer)
    })
}

fn search(
    name: &str,
    hosts: &str,
    settings: &str,
    ask: impl Fn(&[IpAddr], &str) -> io::Result<Answer>,
) -> io::Result<Resolution> {
    let entries =
        lines(hosts).filter(|words| words.iter().skip(1).any(|word| word.eq_ignore_ascii_case(name)));
    let listed: Vec<IpAddr> = entries.filter_map(|words| words[0].parse().ok()).take(ADDRESSES_MAX).collect();
    if !listed.is_empty() {
        let lookups = vec![Lookup { name: name.to_owned(), answer: Answer::Addresses(listed) }];
        return Ok(Resolution { lookups, ..Resolution::default() });
    }

    let (servers, candidates) = plan(settings, name);
    let mut lookups: Vec<Lookup> = vec![];
    for candidate in candidates {
        let is_wanted = match lookups.last() {
            None => true,
            // The names of Services are not sent to servers outside the cluster.
            Some(Lookup { name: found, answer: Answer::Addresses(_) }) => {
                candidate == name && name.contains('.') && !found[name.len()..].contains(".svc.")
            }
            Some(Lookup { answer: Answer::Silence, .. }) => candidate == name && lookups.len() > 1,
            Some(_) => true,
        };
        if is_wanted {
            lookups.push(Lookup { answer: ask(&servers, &candidate)?, name: candidate });
        }
    }
    Ok(Resolution { servers, lookups, has_musl: None })
}

fn ask(server: SocketAddr, name: &str, kind: RecordType) -> io::Result<Answer> {
    let mut question = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    question.metadata.recursion_desired = true;
    question.add_query(Query::query(Name::from_ascii(format!("{name}.")).map_err(io::Error::other)?, kind));
    let mut extensions = Edns::new();
    extensions.set_max_payload(PAYLOAD_MAX);
    question.set_edns(extensions);
    let bytes = question.to_vec().map_err(io::Error::other)?;

    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    let mut buffer = [0; PAYLOAD_MAX as usize];
    let received =
        socket.connect(server).and_then(|()| socket.send(&bytes)).and_then(|_| socket.recv(&mut buffer));
    let Ok(length) = received else { return Ok(Answer::Silence) };

    let reply = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
    if reply.metadata.id != question.metadata.id || reply.metadata.truncation && reply.answers.is_empty() {
        return Err(io::Error::other(
            "the name server's answer is truncated, or belongs to another question",
        ));
    }
    let addresses = reply.answers.iter().filter_map(|record| match &record.data {
        RData::A(address) => Some(IpAddr::from(address.0)),
        RData::AAAA(address) => Some(IpAddr::from(address.0)),
        _ => None,
    });
    let mut addresses: Vec<IpAddr> = addresses.take(ADDRESSES_MAX).collect();
    addresses.sort();

    Ok(match reply.metadata.response_code {
        ResponseCode::NoError if addresses.is_empty() => Answer::Empty,
        ResponseCode::NoError => Answer::Addresses(addresses),
        ResponseCode::NXDomain => Answer::NoSuchName,
        _ => Answer::Failure,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_at_an_address_and_compares_only_outside_names() {
        let settings = "nameserver 192.0.2.53\nsearch svc.c lan other\noptions ndots:2";
        let ask = |_: &[IpAddr], name: &str| {
            Ok(match name == "db.shop.svc.c" || name.ends_with(".lan") {
                true => Answer::Addresses(vec![[192, 0, 2, 1].into()]),
                false => Answer::NoSuchName,
            })
        };

        for (name, asked) in [
            ("db.shop", "db.shop.svc.c"),
            ("a.test", "a.test.svc.c a.test.lan a.test"),
            ("a.b.test", "a.b.test a.b.test.svc.c a.b.test.lan"),
            ("a.test.", "a.test"),
            ("alias", "alias"),
        ] {
            let found = search(name, "192.0.2.9 alias # a.test", settings, ask).unwrap();
            let names: Vec<&str> = found.lookups.iter().map(|lookup| lookup.name.as_str()).collect();
            assert_eq!(names.join(" "), asked);
        }
    }
}
