//! Finds where the CA will look for a record, and asks the servers there.
//!
//! A home resolver often overrides the owner's domain, including its SOA and NS records. So it is only asked for the
//! servers of the top-level domain, and the referrals are followed from there.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use futures::future::{BoxFuture, join, join_all};
use futures::stream::FuturesUnordered;
use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::query::Server;

const ALIASES_MAX: usize = 8;
const REFERRALS_MAX: usize = 8;
/// Of a parent zone's name servers, these many are asked.
const PARENT_SERVERS_MAX: usize = 4;
const ZONE_SERVERS_MAX: usize = 13;

/// Where a challenge's record belongs.
#[derive(Clone, Debug)]
pub struct Place {
    /// After all aliases. Like the zone, it has no final dot.
    pub name: String,
    pub zone: String,
    /// The TXT values that were there.
    pub(crate) values: Vec<String>,
    /// The zone's servers. Empty if only a resolver could be reached.
    pub(crate) servers: BTreeSet<SocketAddr>,
}

/// The servers with which a search begins.
pub struct Lookup {
    pub resolvers: Vec<SocketAddr>,
    /// A server that is said to have the zone.
    pub primary: Option<SocketAddr>,
    /// That of the servers which NS records name.
    pub port: u16,
}

struct Answer {
    server: Server,
    message: Message,
    /// The zone of the last referral. The name is in it, or in a zone below that has the same servers.
    referred_zone: Name,
    referred_servers: Vec<SocketAddr>,
}

/// How to learn the address of a name server that comes without glue.
#[derive(Clone, Copy)]
enum Addresses {
    /// The resolver may override that name too.
    FromAuthorities,
    /// Ends the recursion.
    FromResolver,
}

fn absolute(name: &str) -> Result<Name> {
    Name::from_ascii(format!("{name}.")).with_context(|| format!("{name} is not a DNS name"))
}

fn relative(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

fn data_of<'a>(records: &'a [Record], name: &'a Name) -> impl Iterator<Item = &'a RData> {
    records.iter().filter(move |record| record.name == *name).map(|record| &record.data)
}

fn alias(message: &Message, name: &Name) -> Option<Name> {
    data_of(&message.answers, name).find_map(|data| match data {
        RData::CNAME(target) => Some(target.0.clone()),
        _ => None,
    })
}

fn name_servers(records: &[Record], zone: &Name) -> Vec<Name> {
    let names = data_of(records, zone).filter_map(|data| match data {
        RData::NS(server) => Some(server.0.clone()),
        _ => None,
    });
    names.collect()
}

fn texts(message: &Message, name: &Name) -> Vec<String> {
    let values = data_of(&message.answers, name).filter_map(|data| match data {
        RData::TXT(text) => Some(String::from_utf8_lossy(&text.txt_data.concat()).into_owned()),
        _ => None,
    });
    values.filter(|value| !value.is_empty()).collect()
}

fn ip_address(data: &RData) -> Option<IpAddr> {
    match data {
        RData::A(address) => Some(address.0.into()),
        RData::AAAA(address) => Some(address.0.into()),
        _ => None,
    }
}

/// The zone to which a response refers, if that is closer to `name` than `zone` is.
fn referral(message: &Message, name: &Name, zone: &Name) -> Option<Name> {
    let delegation = message.authorities.iter().find(|record| record.record_type() == RecordType::NS)?;
    let is_closer = delegation.name.zone_of(name) && delegation.name.num_labels() > zone.num_labels();
    (is_closer && message.answers.is_empty()).then(|| delegation.name.clone())
}

impl Place {
    /// The TXT values at each server that answers for the zone now.
    pub(crate) async fn served(&self) -> Vec<(SocketAddr, Vec<String>)> {
        let Ok(name) = absolute(&self.name) else { return vec![] };
        let mut asked = vec![];
        for server in &self.servers {
            asked.push(Server::Authority(*server).ask(&name, RecordType::TXT));
        }
        let responses = join_all(asked).await;

        let answered = self.servers.iter().zip(responses).filter_map(|(server, response)| {
            let response = response.filter(|response| response.metadata.authoritative)?;
            Some((*server, texts(&response, &name)))
        });
        answered.collect()
    }
}

impl Lookup {
    /// Follows the aliases of `name`, and finds the zone at their end.
    pub async fn place(&self, name: &str) -> Result<Place> {
        let mut name = absolute(name)?;
        for _ in 0..ALIASES_MAX {
            let answer = self.find(&name, RecordType::TXT, Addresses::FromAuthorities).await;
            let answer = answer.with_context(|| format!("no DNS server answers for {}", relative(&name)))?;

            match alias(&answer.message, &name) {
                Some(target) if !is_from_wildcard(answer.server, &name, &target).await => name = target,
                _ => return Ok(self.describe(&name, answer).await),
            }
        }
        bail!("the CNAME records that lead to {} form a loop", relative(&name))
    }

    async fn describe(&self, name: &Name, answer: Answer) -> Place {
        let zone = zone_of(name, &answer).await;

        let mut servers = BTreeSet::from_iter(answer.referred_servers);
        if matches!(answer.server, Server::Authority(_))
            && let Some(response) = answer.server.ask(&zone, RecordType::NS).await
        {
            let mut names = name_servers(&response.answers, &zone);
            names.truncate(ZONE_SERVERS_MAX);
            servers.extend(self.addresses(&names, &response, Addresses::FromAuthorities).await);
        }

        tracing::debug!(%name, %zone, ?servers, "found the place of a DNS challenge");
        Place { name: relative(name), zone: relative(&zone), values: texts(&answer.message, name), servers }
    }

    /// Asks the most trustworthy source that can be reached.
    fn find<'a>(&'a self, name: &'a Name, kind: RecordType, how: Addresses) -> BoxFuture<'a, Option<Answer>> {
        Box::pin(async move {
            if let Some(answer) = self.descend_from(name.trim_to(1), name, kind, how).await {
                return Some(answer);
            }

            // A private network may have no servers for the top-level domain.
            let primary = Vec::from_iter(self.primary);
            if let Some(answer) = self.descend(Name::root(), primary, name, kind, how).await {
                return Some(answer);
            }
            for labels in 2..=usize::from(name.num_labels()) {
                if let Some(answer) = self.descend_from(name.trim_to(labels), name, kind, how).await {
                    return Some(answer);
                }
            }

            // A firewall may let only the resolver out.
            let (server, message) = self.ask_resolver(name, kind).await?;
            Some(Answer { server, message, referred_zone: Name::root(), referred_servers: vec![] })
        })
    }

    /// Begins at the servers that the resolver names for `zone`.
    async fn descend_from(
        &self,
        zone: Name,
        name: &Name,
        kind: RecordType,
        how: Addresses,
    ) -> Option<Answer> {
        let (_, response) = self.ask_resolver(&zone, RecordType::NS).await?;
        let mut names = name_servers(&response.answers, &zone);
        names.truncate(PARENT_SERVERS_MAX);

        let servers = self.addresses(&names, &response, Addresses::FromResolver).await;
        self.descend(zone, servers, name, kind, how).await
    }

    /// Follows referrals from the `servers` of `zone`, until one answers with authority.
    async fn descend(
        &self,
        mut zone: Name,
        mut servers: Vec<SocketAddr>,
        name: &Name,
        kind: RecordType,
        how: Addresses,
    ) -> Option<Answer> {
        for _ in 0..REFERRALS_MAX {
            let (server, message) = first_answer_or_referral(&servers, name, kind, &zone).await?;
            if message.metadata.authoritative {
                return Some(Answer { server, message, referred_zone: zone, referred_servers: servers });
            }

            zone = referral(&message, name, &zone)?;
            let mut names = name_servers(&message.authorities, &zone);
            names.truncate(PARENT_SERVERS_MAX);
            servers = self.addresses(&names, &message, how).await;
        }
        None
    }

    /// The addresses of name servers, which `response` has named.
    async fn addresses(&self, names: &[Name], response: &Message, how: Addresses) -> Vec<SocketAddr> {
        let mut all = vec![];
        for name in names {
            let glue = Vec::from_iter(data_of(&response.additionals, name).filter_map(ip_address));
            if glue.is_empty() {
                let lookups =
                    join(self.resolve(name, RecordType::A, how), self.resolve(name, RecordType::AAAA, how));
                let (version_4, version_6) = lookups.await;
                all.extend(version_4.into_iter().chain(version_6));
            }
            all.extend(glue);
        }
        all.into_iter().map(|address| SocketAddr::new(address, self.port)).collect()
    }

    async fn resolve(&self, name: &Name, kind: RecordType, how: Addresses) -> Vec<IpAddr> {
        let response = match how {
            Addresses::FromAuthorities => {
                self.find(name, kind, Addresses::FromResolver).await.map(|answer| answer.message)
            }
            Addresses::FromResolver => self.ask_resolver(name, kind).await.map(|(_, message)| message),
        };
        let records = response.iter().flat_map(|response| &response.answers);
        records.filter_map(|record| ip_address(&record.data)).collect()
    }

    async fn ask_resolver(&self, name: &Name, kind: RecordType) -> Option<(Server, Message)> {
        for address in &self.resolvers {
            let server = Server::Resolver(*address);
            if let Some(response) = server.ask(name, kind).await {
                return Some((server, response));
            }
        }
        None
    }
}

async fn first_answer_or_referral(
    servers: &[SocketAddr],
    name: &Name,
    kind: RecordType,
    zone: &Name,
) -> Option<(Server, Message)> {
    let mut asked = FuturesUnordered::new();
    for address in servers {
        let server = Server::Authority(*address);
        asked.push(async move { Some((server, server.ask(name, kind).await?)) });
    }

    while let Some(outcome) = asked.next().await {
        let Some((server, response)) = outcome else { continue };
        if response.metadata.authoritative || referral(&response, name, zone).is_some() {
            return Some((server, response));
        }
    }
    None
}

/// Whether the alias of `name` only comes from a record such as `*.example.com`, which a TXT record will override.
/// A wildcard matches the names below `name` too, unless `name` itself exists (RFC 4592).
async fn is_from_wildcard(server: Server, name: &Name, target: &Name) -> bool {
    let Ok(below) = name.prepend_label("x") else { return false };
    let response = server.ask(&below, RecordType::TXT).await;
    response.is_some_and(|response| alias(&response, &below).as_ref() == Some(target))
}

/// The closest zone that the answering server has for `name`. If it tells none, the parent of `name`.
async fn zone_of(name: &Name, answer: &Answer) -> Name {
    let referred = usize::from(answer.referred_zone.num_labels());
    for labels in (referred.max(1) + 1..=usize::from(name.num_labels())).rev() {
        let zone = name.trim_to(labels);
        let Some(response) = answer.server.ask(&zone, RecordType::SOA).await else { continue };
        if data_of(&response.answers, &zone).any(|data| matches!(data, RData::SOA(_))) {
            return zone;
        }
    }

    if referred > 0 { answer.referred_zone.clone() } else { name.base_name() }
}
