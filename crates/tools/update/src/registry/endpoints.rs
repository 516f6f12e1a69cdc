//! Finds the endpoints at which a node asks for a registry's images. The mirrors and TLS settings come from
//! containerd's `hosts.toml` files, which the node writes from `registries.yaml`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use outbound::{Client, Clients, Proxy, Trust};
use private_key::tls::Pem;
use serde::Deserialize;
use toml::Spanned;
use url::Url;

/// The name of the settings directory that applies to every registry without a directory of its own.
const DEFAULT_DIRECTORY: &str = "_default";

/// A server that answers for a registry, with its TLS settings: the registry itself, or one of its mirrors.
#[derive(Debug)]
pub struct Endpoint {
    /// The base URL that precedes the repository in a request, such as `https://example.org/v2`.
    pub api: String,
    /// The server's host name, with its port if the URL has one.
    pub host: String,
    /// The files of the CAs that are trusted for this endpoint, besides the system's.
    authorities: Vec<PathBuf>,
    /// The files of the client certificate and its key, or one file with both. Empty for no client certificate.
    identity: Vec<PathBuf>,
    skips_verification: bool,
}

/// The mirrors in a `hosts.toml`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Mirrors {
    /// Each mirror's settings by its URL. The URL's position in the file gives the order of the mirrors.
    host: BTreeMap<Spanned<String>, Host>,
}

/// A mirror's settings in a `hosts.toml`. The top level of the file has the same keys for the registry itself.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Host {
    server: Option<String>,
    capabilities: Option<Vec<String>>,
    ca: Option<Files>,
    client: Option<Files>,
    skip_verify: bool,
    override_path: bool,
}

/// The value of `ca` or `client` in a `hosts.toml`: a path, or a list that may be nested.
#[derive(Clone, Deserialize)]
#[serde(untagged)]
enum Files {
    One(PathBuf),
    Several(Vec<Files>),
}

impl Files {
    /// Returns all the paths as a flat list. Relative paths are resolved against `directory`, and empty ones are left
    /// out.
    fn within(&self, directory: &Path) -> Vec<PathBuf> {
        match self {
            Files::One(path) if path.as_os_str().is_empty() => Vec::new(),
            Files::One(path) => vec![directory.join(path)],
            Files::Several(all) => all.iter().flat_map(|files| files.within(directory)).collect(),
        }
    }
}

/// Returns the endpoints of a registry, in the order in which a pull tries them. `settings` is the directory that
/// containerd calls `config_path`; with `None` there are no mirrors.
pub fn of_registry(settings: Option<&Path>, registry: &str) -> Result<Vec<Endpoint>> {
    let escaped = registry.rsplit_once(':').map(|(host, port)| format!("{host}_{port}_"));
    let names = escaped.as_deref().into_iter().chain([registry, DEFAULT_DIRECTORY]);
    let directory = names.filter_map(|name| Some(settings?.join(name))).find(|path| path.is_dir());
    let Some(directory) = directory else { return parse("", Path::new(""), registry) };

    let file = directory.join("hosts.toml");
    match std::fs::read_to_string(&file) {
        Ok(text) => parse(&text, &directory, registry).with_context(|| format!("in {}", file.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut certificates = mounts::entries(&directory)?;
            certificates.retain(|path| path.extension().is_some_and(|extension| extension == "crt"));

            let mut endpoints = parse("", &directory, registry)?;
            endpoints.iter_mut().for_each(|endpoint| endpoint.authorities.clone_from(&certificates));
            Ok(endpoints)
        }
        Err(error) => Err(error).with_context(|| format!("read {}", file.display())),
    }
}

/// Parses the text of a `hosts.toml`, and returns its endpoints that may resolve tags: first the mirrors, then the
/// registry itself. Relative paths of certificates are resolved against `directory`.
fn parse(text: &str, directory: &Path, registry: &str) -> Result<Vec<Endpoint>> {
    // The parser's full error quotes the line, which may have a header with a token. So only the message is used.
    let unreadable = |error: toml::de::Error| anyhow::anyhow!("{}", error.message());
    let own: Host = toml::from_str(text).map_err(unreadable)?;
    let mut mirrors = Vec::from_iter(toml::from_str::<Mirrors>(text).map_err(unreadable)?.host);
    mirrors.sort_by_key(|(url, _)| url.span().start);

    let mut hosts: Vec<(String, Host)> =
        mirrors.into_iter().map(|(url, host)| (url.into_inner(), host)).collect();
    let servers = own.server.clone().map_or_else(|| usual_urls(registry), |server| vec![server]);
    hosts.extend(servers.into_iter().map(|url| (url, own.clone())));

    let resolves =
        |host: &Host| host.capabilities.as_ref().is_none_or(|all| all.iter().any(|one| one == "resolve"));
    let resolving = hosts.iter().filter(|(_, host)| resolves(host));
    resolving.map(|(url, host)| Endpoint::new(url, host, directory)).collect()
}

/// Returns the URLs of a registry that has no `server` in its settings. A registry on this machine is tried over plain
/// HTTP first.
fn usual_urls(registry: &str) -> Vec<String> {
    let name = registry.rsplit_once(':').map_or(registry, |(name, _)| name);
    match name {
        "docker.io" => vec!["https://registry-1.docker.io".into()],
        "localhost" | "127.0.0.1" | "[::1]" => {
            vec![format!("http://{registry}"), format!("https://{registry}")]
        }
        _ => vec![format!("https://{registry}")],
    }
}

impl Endpoint {
    fn new(url: &str, host: &Host, directory: &Path) -> Result<Endpoint> {
        let url = if url.contains("://") { Url::parse(url) } else { Url::parse(&format!("https://{url}")) };
        let url = url.context("a host is not a URL")?;
        let name = url.host_str().context("a URL has no host")?;
        let authority = url.port().map_or_else(|| name.to_owned(), |port| format!("{name}:{port}"));

        let path = url.path().trim_end_matches('/');
        let version = if host.override_path || path.ends_with("/v2") { "" } else { "/v2" };
        let files = |files: &Option<Files>| files.iter().flat_map(|files| files.within(directory)).collect();
        Ok(Endpoint {
            api: format!("{}://{authority}{path}{version}", url.scheme()),
            host: authority,
            authorities: files(&host.ca),
            identity: files(&host.client),
            skips_verification: host.skip_verify,
        })
    }

    /// Returns an HTTP client for each set of CAs that the endpoint trusts: first its own CAs if it has any, then the
    /// system's. With `skip_verify`, returns one client that accepts any certificate.
    pub fn clients(&self) -> Result<Vec<Client>> {
        let read = |path: &PathBuf| std::fs::read(path).with_context(|| format!("read {}", path.display()));
        let mut trusted = vec![if self.skips_verification { Trust::Anybody } else { Trust::System }];
        if !self.authorities.is_empty() && !self.skips_verification {
            let bundles = self.authorities.iter().map(read).collect::<Result<Vec<_>>>()?;
            trusted.insert(0, Trust::Bundle(bundles.join(&b'\n')));
        }

        let mut identity = None;
        if let Some(certificate) = self.identity.first() {
            let key = Pem::read("key_file", self.identity.get(1).unwrap_or(certificate))?;
            identity = Some(private_key::tls::load(&Pem::read("cert_file", certificate)?, &key)?);
        }

        let clients = Clients::new(outbound::Config { proxy: Proxy::Environment, ..Default::default() });
        let mut usable = trusted.iter().map(|trust| clients.get(trust, identity.clone()));
        let first = usable.next().context("the endpoint trusts nobody")??;
        Ok(std::iter::once(first).chain(usable.flatten()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_come_first_in_the_order_of_their_file() {
        let text = r#"
            skip_verify = true
            [host."https://z.test"]
            ca = "z.crt"
            [host."http://a.test:5000/v2/proxy"]
            override_path = true
            [host."https://untrusted.test"]
            capabilities = ["pull"]
        "#;
        let endpoints = parse(text, Path::new("/etc/hub"), "docker.io").unwrap();

        assert_eq!(
            Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.api.as_str())),
            ["https://z.test/v2", "http://a.test:5000/v2/proxy", "https://registry-1.docker.io/v2"]
        );
        assert_eq!(endpoints[0].authorities, [Path::new("/etc/hub/z.crt")]);
        assert!(endpoints.iter().map(|endpoint| endpoint.skips_verification).eq([false, false, true]));
    }
}
