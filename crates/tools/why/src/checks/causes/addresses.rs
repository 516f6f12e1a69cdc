//! The hosts and ports that a container is told to connect to.

use std::sync::LazyLock;

use erased::Sort;
use regex::Regex;

use super::Subject;
use super::environment::expansions;
use super::output::{NO_CONNECTION, NO_NAME};
use crate::kinds::SECRET;
use crate::secrets::{is_plain_setting, is_sensitive};
use crate::words::{pattern, says};

const ADDRESSES_MAX: usize = 12;
/// Of a longer text, no variables are replaced and no addresses are taken.
const TEXT_MAX: usize = 64 << 10;
/// In a stack trace, `FILE:LINE` looks like `HOST:PORT`.
const SOURCE_FILES: [&str; 6] = [".js", ".ts", ".go", ".java", ".rb", ".php"];

pub struct Address {
    pub host: String,
    pub port: Option<u16>,
    /// `variable DB_HOST`, `its command`.
    pub origin: String,
    /// Whether it is part of a Secret's value, and so must not be shown.
    pub is_secret: bool,
}

/// Replaces the variables in a text, except those from Secrets.
pub fn substitute(subject: &Subject<'_>, text: &str) -> String {
    let mut all = expansions(text);
    all.order_by_key(|(written, _)| std::cmp::Reverse(written.len()));
    all.into_iter().fold(text.to_owned(), |text, (written, name)| {
        match subject
            .inputs
            .variable(name)
            .filter(|variable| !variable.is_secret())
            .and_then(|variable| variable.value.as_ref())
        {
            Some(value) if text.len() + value.len() * text.matches(written).count() < TEXT_MAX => {
                text.replace(written, value)
            }
            _ => text,
        }
    })
}

/// The hosts in URLs, in `HOST:PORT`, in the arguments of well-known clients and in resolvers' errors.
pub fn parse(text: &str) -> Vec<(String, Option<u16>)> {
    static FORMS: LazyLock<[Regex; 5]> = LazyLock::new(|| {
        [
            r"(?<scheme>[a-z]+)://(?:\S*@)?HOST(?::(?<port>[\w$]+))?",
            r#"(?:^|[\s,='"(@])HOST:(?<port>\d{2,5})(?:$|[\s,/;:'")])"#,
            r#"\b(?:nc|telnet)(?: +-[a-z]*w +\d+| +-[zvnw\d]+)* +"?HOST"? +"?(?<port>\d+)"#,
            r#"\b(?:nslookup|getent hosts|wget|curl)(?: +-[a-zA-Z]*[OoTtmXYHUuwd] +\S+| +-\S+)* +"?HOST(?:$|[\s/;")])"#,
            r#"(?:bad address '|server host '|getaddrinfo for |resolve host: |dial tcp: lookup |ENOTFOUND |UnknownHostException: |host name "|in upstream ")HOST(?::(?<port>\d+))?"#,
        ]
        .map(|form| pattern(&form.replace("HOST", r"(?<host>_?[A-Za-z][A-Za-z0-9_.${}-]*|\d+\.\d+\.\d+\.\d+)")))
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
        let host = group("host")?.to_lowercase();
        let is_source_line = group("scheme").is_none() && SOURCE_FILES.iter().any(|end| host.ends_with(end));
        (!is_source_line).then_some((host, port))
    });
    addresses.filter(|(host, _)| !host.contains(['$', '{', '}']) && host != "0.0.0.0").collect()
}

/// Whether the only address in a URL is the host after its login. A strange password can look like a second one.
fn has_plain_host(url: &str) -> bool {
    let Some((_, after_login)) = url.rsplit_once('@').filter(|_| url.contains("://")) else { return false };
    let after_login = after_login.to_lowercase();
    parse(url).iter().all(|(host, _)| after_login.starts_with(host) && is_plain_setting("HOST", host))
}

pub fn of(subject: &Subject<'_>) -> Vec<Address> {
    let mut all: Vec<Address> = vec![];
    let mut add = |text: &str, origin: String, is_secret: bool| {
        for (host, port) in parse(if text.len() < TEXT_MAX { text } else { "" }) {
            if !all.iter().any(|known| known.host == host && (known.port == port || port.is_none())) {
                let is_secret = is_secret || origin == "its log" && subject.inputs.redact(&host) != host;
                all.push(Address { host, port, origin: origin.clone(), is_secret });
            }
        }
    };

    for variable in subject.inputs.effective() {
        let value = substitute(subject, variable.text());
        // In a Compose file, the login of a database's URL is secret, but its host is not.
        let is_secret = variable.is_secret() && !(variable.is_from_compose && has_plain_host(&value));
        let stem = ["HOST", "HOSTNAME", "_SERVER", "_ADDR", "_ADDRESS"]
            .iter()
            .find_map(|end| variable.name.strip_suffix(end));
        match stem.filter(|stem| !stem.is_empty() && !value.contains([':', '/'])) {
            Some(stem) => {
                let port =
                    ["PORT", "_PORT"].iter().find_map(|end| subject.inputs.variable(&format!("{stem}{end}")));
                let port = port.filter(|port| !port.is_secret()).map_or("", |port| port.text());
                add(&format!("tcp://{value}:{port}"), variable.title(), is_secret);
            }
            None if value.contains("://")
                || !is_sensitive(&variable.name) && !says(&variable.name, &["image"]) =>
            {
                add(&value, variable.title(), is_secret);
            }
            None => {}
        }
    }
    add(&substitute(subject, &subject.script), "its command".to_owned(), false);

    // Files hold many addresses that are never used, so they count only once connections fail.
    let failures = subject.output.saying(&[NO_NAME, NO_CONNECTION].concat());
    for (path, file) in subject
        .inputs
        .files()
        .into_iter()
        .filter(|_| !failures.is_empty() || subject.symptom == "application-error")
    {
        add(&file.content, format!("{path} of {}", file.origin), file.origin.kind == SECRET.name);
    }
    failures.into_iter().for_each(|line| add(line, "its log".to_owned(), false));

    all.order_by_key(|address| !subject.output.names(&address.host));
    all.truncate(ADDRESSES_MAX);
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
            ("wget -q -O out -T 2 api", Some(("api", None))),
            ("until nc -z -w 2 db 5432; do", Some(("db", Some(5432)))),
            ("wget: bad address 'my_db:80'", Some(("my_db", Some(80)))),
            ("http://web-$i.web/", None),
            ("httpd -p 0.0.0.0:80 at 12:30", None),
            ("nc -l -p 80", None),
            ("wget -Y off api", Some(("api", None))),
            ("at connect (net.js:1159:16)", None),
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
