//! Decides what becomes of a new connection, by where it was sent and by the name in its TLS handshake.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{Accepted, Acceptor, NoServerSessionStorage};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use x509::ClientVerifier;

use crate::config::backend::Backend;
use crate::config::client_certificates::Hints;
use crate::config::entry::Entry;
use crate::config::gateway::rules::{Layer, Rule};
use crate::config::rates::Slot;
use crate::confined::proxy::Tables;

/// Above the largest ClientHello that the TLS library takes.
const HELLO_MAX: usize = 128 << 10;

pub enum Plan {
    /// With the CAs to name, if the client is to be asked for a certificate.
    Requests(Option<Hints>),
    /// The bytes go to the backend as they are.
    Pass(Arc<Backend>, Option<Slot>),
    /// TLS ends here, and what it carries goes to the backend.
    Terminate(Arc<Backend>),
    Close,
}

/// Reads a ClientHello, and returns it with the bytes that were read.
pub async fn hello(stream: &mut TcpStream) -> io::Result<(Accepted, Vec<u8>)> {
    let (mut acceptor, mut read) = (Acceptor::default(), vec![]);
    loop {
        stream.readable().await?;
        let before = read.len();
        read.reserve(2048);
        if stream.read_buf(&mut read).await? == 0 || read.len() > HELLO_MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut new = &read[before..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok((accepted, read)),
            Ok(None) => {}
            Err((error, mut alert)) => {
                let mut bytes = vec![];
                alert.write_all(&mut bytes)?;
                stream.try_write(&bytes)?;
                return Err(io::Error::other(error));
            }
        }
    }
}

fn backend(rule: &Rule) -> Option<Arc<Backend>> {
    rule.action.target()?.backend.clone()
}

/// For a connection to the port of plain HTTP, where those of TCP listeners arrive too.
pub fn plan_plain(tables: &Tables, entry: &Entry) -> Plan {
    let table = tables.rules.load();
    match table.at(entry.original_destination).filter(|(rules, port)| rules.listens(Layer::Tcp, *port)) {
        None => Plan::Requests(None),
        Some((rules, port)) => rules
            .find_stream(Layer::Tcp, port, "", false)
            .and_then(backend)
            .map_or(Plan::Close, |b| Plan::Pass(b, None)),
    }
}

pub fn plan_tls(tables: &Tables, entry: &Entry, host: &str) -> Plan {
    let (table, routes) = (tables.rules.load(), tables.routes.load());
    let own = table.at(entry.original_destination);
    if routes.is_consoles(host) {
        return if own.is_some() { Plan::Close } else { Plan::Requests(None) };
    }

    let (rules, port) = own.unwrap_or((&table.shared, entry.port));
    // At the nodes' addresses a TLSRoute has to name its hosts, and leaves an Ingress its own.
    if own.is_some() || !routes.names(host) {
        if let Some(rule) = rules.find_stream(Layer::Passthrough, port, host, own.is_none()) {
            return backend(rule).map_or(Plan::Close, |backend| Plan::Pass(backend, None));
        }
        if let Some(rule) = rules.find_stream(Layer::Terminate, port, host, own.is_none()) {
            return backend(rule).map_or(Plan::Close, Plan::Terminate);
        }
    }
    if own.is_some() {
        return if rules.listens(Layer::Http, port) { Plan::Requests(None) } else { Plan::Close };
    }
    let site = routes.site(host);
    let Some(rule) = &site.passthrough else { return Plan::Requests(site.hints.clone()) };
    let is_allowed = rule.access.as_ref().is_none_or(|access| access.admits_address(entry.address));
    let limits = rule.options.as_ref().and_then(|options| options.limits.as_ref());
    match (rule.backend.clone().filter(|_| is_allowed), limits) {
        (None, _) => Plan::Close,
        (Some(backend), None) => Plan::Pass(backend, None),
        (Some(backend), Some(limits)) => tables
            .limiter
            .admit(limits, entry.address)
            .map_or(Plan::Close, |slot| Plan::Pass(backend, Some(slot))),
    }
}

/// Whether a request needs a connection of its own. Browsers reuse one for every host that its certificate names.
pub fn is_misdirected(tables: &Tables, entry: &Entry, host: &str) -> bool {
    entry.server_name.as_deref().is_some_and(|name| name != host)
        && (tables.routes.load().withheld.contains(host)
            || tables.settings.load().cluster_certificates.is_reserved_for_server(host)
            || !matches!(plan_tls(tables, entry, host), Plan::Requests(_)))
}

/// `usual`, asking for a certificate.
pub fn asking(usual: &ServerConfig, hints: &Hints) -> io::Result<Arc<ServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(usual.crypto_provider().clone())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_client_cert_verifier(Arc::new(ClientVerifier::deferring(hints.to_vec())))
        .with_cert_resolver(usual.cert_resolver.clone());
    config.alpn_protocols = usual.alpn_protocols.clone();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(Arc::new(config))
}

/// `usual`, for whatever protocol the client and the backend speak.
pub fn without_http(usual: &ServerConfig) -> Arc<ServerConfig> {
    let mut config = usual.clone();
    config.alpn_protocols.clear();
    Arc::new(config)
}
