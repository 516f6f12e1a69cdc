//! k3s' `registries.yaml`: mirrors and TLS settings become a `hosts.toml` for each registry, logins a part of
//! containerd's configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::config_file;
use cri::api::AuthConfig;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::logins;

/// Tells the files that are written here from the user's own.
const HEADER: &str = "# Written by Isopod from registries.yaml; changes are lost at the next start.\n";
const HOSTS_FILE: &str = "hosts.toml";
/// Patterns of `rewrite` that match every repository.
const EVERYTHING: [&str; 2] = ["(.*)", "(.+)"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, Access>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Mirror {
    endpoint: Vec<String>,
    rewrite: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Access {
    auth: Option<Login>,
    tls: Tls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    auth: String,
    identity_token: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: bool,
}

/// The content of a `registries.yaml`.
#[derive(Clone, Default)]
pub struct Registries {
    /// The text of each `hosts.toml`, by the name of its directory.
    hosts: BTreeMap<String, String>,
    /// containerd's `registry.configs`.
    pub logins: Map<String, Value>,
}

impl Registries {
    pub fn read(text: &[u8]) -> Result<Registries> {
        let parsed = config_file::read(text)?;
        let decoded = parsed.decode_whole::<Option<File>>()?;
        // A misspelt field would send pulls to the wrong place, or without a login.
        if let Some(problem) = decoded.unknown.into_iter().chain(parsed.repeated).next() {
            return Err(problem.into());
        }
        let (file, mut registries) = (decoded.value.unwrap_or_default(), Registries::default());
        for name in file.mirrors.keys().chain(file.configs.keys()).collect::<BTreeSet<_>>() {
            ensure!(
                name == "*" || is_host(name),
                "{name:?} is not a registry's host, such as docker.io or example.org:5000"
            );
            if let Some(text) = file.hosts(name).with_context(|| name.clone())? {
                registries
                    .hosts
                    .insert(if name == "*" { "_default" } else { name.as_str() }.to_owned(), text);
            }
            if let Some(Login { username, password, auth, identity_token }) =
                file.configs.get(name).and_then(|c| c.auth.as_ref())
            {
                ensure!(name != "*", "a login cannot be for every registry");
                let login = json!({"username": username, "password": password, "auth": auth, "identitytoken": identity_token});
                registries.logins.insert(server_of(name).to_owned(), json!({"auth": login}));
            }
        }
        Ok(registries)
    }

    /// The login for a registry or a mirror.
    pub fn login(&self, host: &str) -> Option<AuthConfig> {
        self.logins.get(server_of(host)).map(|entry| logins::login(&entry["auth"]))
    }

    /// Fails if the user has a file of their own for one of these registries.
    pub fn check(&self, directory: &Path) -> Result<()> {
        for path in self.hosts.keys().map(|name| directory.join(name).join(HOSTS_FILE)) {
            ensure!(
                !path.exists() || is_written_here(&path),
                "{} and registries.yaml configure the same registry. Remove one",
                path.display()
            );
        }
        Ok(())
    }

    /// Writes the files, and removes those of registries that are no longer named.
    pub fn write(&self, directory: &Path) -> Result<()> {
        self.check(directory)?;
        for old in mounts::entries(directory)? {
            let is_named = self.hosts.keys().any(|name| old.ends_with(name));
            if !is_named && is_written_here(&old.join(HOSTS_FILE)) {
                fs::remove_file(old.join(HOSTS_FILE))?;
                // An empty directory would hide the one for all registries. It stays if the user has files in it.
                let _ = fs::remove_dir(old);
            }
        }
        for (name, text) in &self.hosts {
            let path = directory.join(name).join(HOSTS_FILE);
            if fs::read_to_string(&path).ok().as_ref() != Some(text) {
                atomic_file::replace(&path, text.as_bytes()).map_err(atomic_file::at(&path))?;
            }
        }
        Ok(())
    }
}

impl File {
    /// The `hosts.toml` of a registry, if it needs one. containerd tries the registry itself last.
    fn hosts(&self, name: &str) -> Result<Option<String>> {
        let (own, mirror) = (self.tls(name)?, self.mirrors.get(name));
        let (mut seen, mut endpoints) = (BTreeSet::new(), String::new());
        for (mirror, endpoint) in
            mirror.iter().flat_map(|mirror| mirror.endpoint.iter().map(move |e| (mirror, e)))
        {
            let (scheme, host, path) = parse_endpoint(endpoint)?;
            let path = path + &prefix(&mirror.rewrite)?;
            let mut settings = self.tls(&host)?;
            settings.insert("capabilities".into(), json!(["pull", "resolve"]));
            if path != "/v2" {
                settings.insert("override_path".into(), true.into());
            }
            let url = format!("{scheme}://{}{path}", server_of(&host));
            // One at a time, because their order counts.
            if seen.insert(url.clone()) {
                endpoints += &toml::to_string(&json!({"host": {url: settings}}))?;
            }
        }
        if own.is_empty() && endpoints.is_empty() {
            return Ok(None);
        }
        // containerd 1.6 needs the table `host` even if it is empty.
        Ok(Some(format!("{HEADER}{}[host]\n{endpoints}", toml::to_string(&own)?)))
    }

    fn tls(&self, host: &str) -> Result<Map<String, Value>> {
        let mut settings = Map::new();
        let Some(Access { tls, .. }) = self.configs.get(host).or_else(|| self.configs.get(server_of(host)))
        else {
            return Ok(settings);
        };
        for path in [&tls.ca_file, &tls.cert_file, &tls.key_file].into_iter().flatten() {
            ensure!(path.is_absolute(), "{} is not an absolute path", path.display());
            fs::File::open(path).map_err(atomic_file::at(path))?;
        }
        ensure!(
            tls.cert_file.is_some() == tls.key_file.is_some(),
            "cert_file and key_file must be set together"
        );
        settings.extend(tls.ca_file.as_ref().map(|file| ("ca".into(), json!(file))));
        settings.extend(tls.cert_file.as_ref().map(|file| ("client".into(), json!([[file, tls.key_file]]))));
        settings.extend(tls.insecure_skip_verify.then(|| ("skip_verify".into(), true.into())));
        Ok(settings)
    }
}

fn is_written_here(path: &Path) -> bool {
    fs::read_to_string(path).is_ok_and(|text| text.starts_with(HEADER))
}

/// It becomes the name of a directory.
fn is_host(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with('.')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c))
}

/// Docker Hub's server has another name than its images.
fn server_of(host: &str) -> &str {
    if host == "docker.io" { "registry-1.docker.io" } else { host }
}

/// Scheme, host and the path of the API. Without a scheme, a port of this machine other than 443 is plain HTTP.
fn parse_endpoint(text: &str) -> Result<(&str, String, String)> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    // The text is not repeated, as it may have a password.
    ensure!(
        matches!(scheme, "" | "http" | "https") && is_host(host),
        "an endpoint is not a URL such as https://example.org:5000"
    );
    let is_local = host
        .rsplit_once(':')
        .is_some_and(|(name, port)| port != "443" && matches!(name, "localhost" | "127.0.0.1" | "[::1]"));
    let scheme = match scheme {
        "" if is_local => "http",
        "" => "https",
        given => given,
    };
    let path = path.trim_end_matches('/');
    Ok((scheme, host.to_owned(), format!("/{}", if path.is_empty() { "v2" } else { path })))
}

/// The path that a `rewrite` puts before every repository. containerd can do no other rewriting.
fn prefix(rewrite: &BTreeMap<String, String>) -> Result<String> {
    let Some((pattern, replacement)) = rewrite.first_key_value() else { return Ok(String::new()) };
    let matches_all = EVERYTHING.contains(&pattern.trim_start_matches('^').trim_end_matches('$'));
    match replacement.strip_suffix("/$1") {
        Some(prefix) if rewrite.len() == 1 && matches_all && !prefix.contains('$') => {
            Ok(format!("/{prefix}"))
        }
        _ => bail!(r#"rewrite can only put a path before every repository, as "^(.*)$": "proxy/$1" does"#),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_keep_their_order_and_get_their_own_tls_settings() {
        let text = r#"
mirrors:
  docker.io: {endpoint: ["z.test/", "localhost:5000", "https://z.test/v2"]}
  "*": {endpoint: ["http://a.test"], rewrite: {"^(.*)$": "proxy/$1"}}
configs:
  z.test: {tls: {insecure_skip_verify: true}}
  docker.io: {auth: {username: u, password: 'p"'}}
"#;
        let read = Registries::read(text.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(read.hosts.keys()), ["_default", "docker.io", "z.test"]);
        let hub = &read.hosts["docker.io"];
        assert!(
            hub.find("https://z.test/v2").unwrap() < hub.find("http://localhost:5000/v2").unwrap(),
            "{hub}"
        );
        let parsed = |name: &str| toml::from_str::<Value>(&read.hosts[name]).unwrap();
        assert_eq!(parsed("docker.io")["host"]["https://z.test/v2"]["skip_verify"], true);
        assert!(parsed("docker.io")["skip_verify"].is_null());
        assert_eq!(parsed("z.test")["skip_verify"], true);
        assert_eq!(parsed("_default")["host"]["http://a.test/v2/proxy"]["override_path"], true);
        assert_eq!(read.logins["registry-1.docker.io"]["auth"]["password"], "p\"");
        assert!(Registries::read(b"# Nothing yet.\n").unwrap().hosts.is_empty());
    }

    #[test]
    fn what_cannot_be_honoured_is_refused() {
        for (text, want) in [
            ("mirrors: {a.test: {endpoints: [b.test]}}", "unknown field"),
            ("mirrors: {../a: {endpoint: [b.test]}}", "not a registry's host"),
            ("mirrors: {a.test: {endpoint: ['https://u:hidden@b.test']}}", "not a URL"),
            ("mirrors: {a.test: {endpoint: [b.test], rewrite: {'^x/(.*)': y/$1}}}", "rewrite can only"),
            ("configs: {'*': {auth: {username: u}}}", "every registry"),
            ("configs: {a.test: {tls: {ca_file: /nonexistent}}}", "/nonexistent"),
            ("configs: {a.test: {tls: {cert_file: /dev/null}}}", "set together"),
        ] {
            let refusal = format!("{:#}", Registries::read(text.as_bytes()).err().unwrap());
            assert!(refusal.contains(want) && !refusal.contains("hidden"), "{text}: {refusal}");
        }
    }

    #[test]
    fn the_users_own_files_are_neither_replaced_nor_removed() {
        let directory = tempfile::tempdir().unwrap();
        let own = directory.path().join("own.test").join(HOSTS_FILE);
        atomic_file::replace(&own, b"kept").unwrap();
        let mirror = |name: &str| {
            Registries::read(format!("mirrors: {{{name}: {{endpoint: [m.test]}}}}").as_bytes()).unwrap()
        };
        for name in ["first.test", "second.test", "second.test"] {
            mirror(name).write(directory.path()).unwrap();
        }
        assert!(mirror("own.test").write(directory.path()).is_err());
        assert_eq!(
            ["first.test", "second.test"].map(|name| directory.path().join(name).exists()),
            [false, true]
        );
        assert_eq!(fs::read_to_string(own).unwrap(), "kept");
    }
}
