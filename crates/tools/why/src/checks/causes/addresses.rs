//! The hosts and ports that a container says it cannot reach.

use std::sync::LazyLock;

use regex::Regex;

use super::Subject;
use crate::secrets::{is_plain_setting, is_sensitive};
use crate::words::pattern;

const HOST: &str = r"(?<host>[A-Za-z][A-Za-z0-9_.${}-]*|\d+\.\d+\.\d+\.\d+)";

pub struct Address {
    pub host: String,
    pub port: Option<u16>,
    /// The variable that holds it, such as `variable DB_HOST`. `None` if only the log has it.
    pub variable: Option<String>,
    /// Whether it is part of a Secret's value, and so must not be shown.
    pub is_secret: bool,
}

impl Address {
    pub fn is_local(&self) -> bool {
        matches!(self.host.as_str(), "localhost" | "127.0.0.1")
    }
}

/// `db:5432, from variable DB_HOST`.
impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.port {
            _ if self.is_secret => f.write_str("a secret address")?,
            Some(port) => write!(f, "{}:{port}", self.host)?,
            None => f.write_str(&self.host)?,
        }
        self.variable.iter().try_for_each(|variable| write!(f, ", from {variable}"))
    }
}

/// The host in the error of a well-known resolver.
pub fn unresolved(line: &str) -> Option<String> {
    const BEFORE: &str = r#"bad address '|server host '|getaddrinfo for |resolve host: |dial tcp: lookup |ENOTFOUND |EAI_AGAIN |UnknownHostException: |host name "|in upstream ""#;
    static ERROR: LazyLock<Regex> = LazyLock::new(|| pattern(&format!("(?:{BEFORE}){HOST}")));
    Some(ERROR.captures(line)?["host"].to_lowercase())
}

/// The hosts in URLs, in `HOST:PORT`, and in the errors of PostgreSQL's clients.
fn parse(text: &str) -> Vec<(String, Option<u16>)> {
    static FORMS: LazyLock<[Regex; 3]> = LazyLock::new(|| {
        [
            r"(?<scheme>[a-z]+)://(?:\S*@)?HOST(?::(?<port>[\w$]+))?",
            r#"(?:^|[\s,='"(@])HOST:(?<port>\d{2,5})(?:$|[\s,/;:'")])"#,
            r#"server at "HOST"(?: \([^)]*\))?, port (?<port>\d+)"#,
        ]
        .map(|form| pattern(&form.replace("HOST", HOST)))
    });

    let matches = FORMS.iter().flat_map(|form| form.captures_iter(text));
    let addresses = matches.filter_map(|found| {
        let group = |name: &str| found.name(name).map(|group| group.as_str());
        let port = match (group("port"), group("scheme")) {
            (_, Some("file" | "unix" | "sqlite" | "gs")) => return None,
            (Some(port), _) => port.parse().ok(),
            (_, Some("http" | "ws")) => Some(80),
            (_, Some("https" | "wss")) => Some(443),
            _ => None,
        };
        Some((group("host")?.to_lowercase(), port))
    });
    addresses.filter(|(host, _)| !host.contains(['$', '{', '}']) && host != "0.0.0.0").collect()
}

/// Whether the only address in a URL is the host after its login. A strange password can look like a second one.
fn has_plain_host(url: &str) -> bool {
    let Some((_, after_login)) = url.rsplit_once('@').filter(|_| url.contains("://")) else { return false };
    let after_login = after_login.to_lowercase();
    parse(url).iter().all(|(host, _)| after_login.starts_with(host) && is_plain_setting("HOST", host))
}

/// The addresses in the container's variables, and then those in a line of its log.
pub fn candidates(subject: &Subject<'_>, line: &str) -> Vec<Address> {
    let logged = parse(line);
    let mut all = vec![];
    for variable in subject.inputs.effective() {
        let value = variable.text();
        // In a Compose file, the login of a database's URL is secret, but its host is not.
        let is_secret = variable.is_secret() && !(variable.is_from_compose && has_plain_host(value));
        let stem = ["HOST", "HOSTNAME", "_SERVER", "_ADDR", "_ADDRESS"]
            .iter()
            .find_map(|end| variable.name.strip_suffix(end));
        let found = match stem.filter(|stem| !stem.is_empty() && !value.contains([':', '/'])) {
            Some(stem) => {
                let port =
                    ["PORT", "_PORT"].iter().find_map(|end| subject.inputs.variable(&format!("{stem}{end}")));
                let port = port.filter(|port| !port.is_secret()).map_or("", |port| port.text());
                parse(&format!("tcp://{value}:{port}"))
            }
            None if value.contains("://") || !is_sensitive(&variable.name) => parse(value),
            None => continue,
        };

        for (host, port) in found {
            let is_contradicted =
                port.is_some() && logged.iter().any(|other| other.0 == host && other.1 != port);
            if !is_contradicted {
                all.push(Address { host, port, variable: Some(variable.title()), is_secret });
            }
        }
    }

    for (host, port) in logged.into_iter().chain(unresolved(line).map(|host| (host, None))) {
        let is_secret = subject.inputs.redact(&host) != host
            || all.iter().any(|known| known.is_secret && known.host == host);
        all.push(Address { host, port, variable: None, is_secret });
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_found_without_logins_and_listeners() {
        for (text, want) in [
            ("postgres://app:1234@db.shop:5432/app", Some(("db.shop", Some(5432)))),
            ("wget -qO- http://api/x", Some(("api", Some(80)))),
            ("wget: bad address 'my_db:80'", Some(("my_db", Some(80)))),
            (r#"connection to server at "db" (10.96.0.7), port 5432 failed"#, Some(("db", Some(5432)))),
            ("http://web-$i.web/", None),
            ("httpd -p 0.0.0.0:80 at 12:30", None),
        ] {
            let mut found = parse(text);
            found.dedup();
            assert_eq!(found, Vec::from_iter(want.map(|(host, port)| (host.to_owned(), port))), "{text}");
        }
    }

    #[test]
    fn a_part_of_a_password_does_not_pass_for_a_plain_host() {
        assert!(has_plain_host("postgres://app:p@hunter2@db:5432/app"));
        for url in ["postgres://app:p@hunter:22/x@db/app", "postgres://hunter2 x@db", "https://hunter2/a"] {
            assert!(!has_plain_host(url), "{url}");
        }
    }
}
