//! Reads `resolv.conf`.
//!
//! The library `resolv-conf` keeps only the options that it knows, but pods must get all of their node's.

#![forbid(unsafe_code)]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

/// The file of the C library's resolver.
pub const SYSTEM_FILE: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;

/// The settings in a `resolv.conf`, as they are written and in their order. No defaults are filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolverConfig {
    /// The first word of each `nameserver` line, even if it is no address.
    pub servers: Vec<String>,
    /// The words of each `search` line.
    pub search_lines: Vec<Vec<String>>,
    /// The name in the last `domain` line.
    pub domain: Option<String>,
    /// The domains that a C library searches: those of the last line that is either `search` or `domain`.
    pub searched_domains: Vec<String>,
    /// The words of all `options` lines.
    pub options: Vec<String>,
}

impl ResolverConfig {
    /// Reads a file, whose comments may be in any encoding. The error does not name the file.
    pub fn read(path: impl AsRef<Path>) -> io::Result<ResolverConfig> {
        Ok(ResolverConfig::parse(&text_file::decode_lossy(&std::fs::read(path)?)))
    }

    /// Reads [`SYSTEM_FILE`]. A machine without a network may lack it, and then has no settings.
    pub fn of_system() -> ResolverConfig {
        ResolverConfig::read(SYSTEM_FILE).unwrap_or_default()
    }

    /// Parses a file's text. Like a C library, it skips the lines that it does not know.
    pub fn parse(text: &str) -> ResolverConfig {
        let mut config = ResolverConfig::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            let keyword = words.next();
            let mut values = words.map(str::to_owned);

            match keyword {
                Some("nameserver") => config.servers.extend(values.next()),
                Some("options") => config.options.extend(values),
                Some("search") => {
                    config.searched_domains = values.collect();
                    config.search_lines.push(config.searched_domains.clone());
                }
                Some("domain") => {
                    config.domain = values.next();
                    config.searched_domains = Vec::from_iter(config.domain.clone());
                }
                _ => {}
            }
        }
        config
    }

    /// The servers that are plain IP addresses, which mean the same in any network namespace.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.servers.iter().filter_map(|server| server.parse().ok())
    }

    /// Where this process sends its queries, including link-local servers.
    pub fn socket_addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().filter_map(|server| socket_address(server)).collect()
    }
}

/// Parses a server's address. Routers often announce a link-local one, which is reached only through the interface after
/// its `%`.
fn socket_address(server: &str) -> Option<SocketAddr> {
    let (ip, interface) = server.split_once('%').unwrap_or((server, "0"));
    let mut address = SocketAddr::new(ip.parse().ok()?, DNS_PORT);
    if let SocketAddr::V6(v6) = &mut address {
        let index = interface.parse().ok().or_else(|| nix::net::if_::if_nametoindex(interface).ok());
        v6.set_scope_id(index?);
    }
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_without_comments_and_with_their_interface() {
        let config = ResolverConfig::parse(
            "# nameserver 192.0.2.9\n nameserver\t192.0.2.1;old\nnameserver bad\nnameserver fe80::1%lo # router\n\
             nameserver fe80::2%no-such-link\nnameserver\n",
        );

        assert_eq!(config.servers, ["192.0.2.1", "bad", "fe80::1%lo", "fe80::2%no-such-link"]);
        assert_eq!(Vec::from_iter(config.addresses()), [IpAddr::from([192, 0, 2, 1])]);
        let sockets = Vec::from_iter(config.socket_addresses().iter().map(SocketAddr::to_string));
        assert_eq!(sockets, ["192.0.2.1:53", "[fe80::1%1]:53"]);
    }

    #[test]
    fn all_options_count_but_only_the_last_domains_are_searched() {
        let config =
            ResolverConfig::parse("search a b\noptions ndots:2\nsearch c\noptions unheard-of\ndomain d\n");

        assert_eq!(config.options, ["ndots:2", "unheard-of"]);
        assert_eq!(config.search_lines, [&["a", "b"][..], &["c"]]);
        assert_eq!(config.domain.as_deref(), Some("d"));
        assert_eq!(config.searched_domains, ["d"]);
        assert_eq!(ResolverConfig::parse("domain d\nsearch a b").searched_domains, ["a", "b"]);
    }

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let marked = "\u{feff}nameserver 192.0.2.1\r\n";
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for content in [marked.as_bytes(), &utf16, b"# Z\xfcrich\nnameserver 192.0.2.1"] {
            std::fs::write(&file, content).unwrap();
            assert_eq!(ResolverConfig::read(&file).unwrap().servers, ["192.0.2.1"], "{content:x?}");
        }
    }
}
