//! `--config-file`: etcd's settings as YAML. With it, other flags and the environment are ignored.

use std::path::Path;

use anyhow::{Context, Result, bail};
use apimachinery::config_file;
use clap::{CommandFactory, FromArgMatches};
use serde_json::{Map, Value};

use super::Flags;
use super::unsupported::{Alone, Names};

/// Client and peer settings are nested in sections, without the flags' prefix.
const GROUPS: &[(&str, &str)] = &[("client-transport-security", ""), ("peer-transport-security", "peer-")];
/// Settings whose name in a section differs from the flag's.
const RENAMED: &[(&str, &str)] = &[
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
    ("skip-client-san-verification", "client-skip-client-san-verification"),
];
/// Only relevant together with settings that are rejected, or covered by another one.
const PASSED_OVER: &[&str] = &[
    "discovery-fallback",
    "log-level",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
];

pub fn read(path: &Path) -> Result<Flags> {
    let wrong = || format!("--config-file {}", path.display());
    std::fs::read(path).with_context(wrong).and_then(|bytes| parse(&bytes).with_context(wrong))
}

fn parse(bytes: &[u8]) -> Result<Flags> {
    let settings = match config_file::read(bytes)?.value {
        Value::Object(settings) => settings,
        Value::Null => Map::new(),
        _ => bail!("expected settings such as `name: NAME`, one per line"),
    };
    let names = Names::new();
    let mut arguments = Vec::new();
    for (name, value) in settings {
        let name = name.to_lowercase();
        match (GROUPS.iter().find(|(group, _)| *group == name), value) {
            (Some((group, prefix)), Value::Object(members)) => {
                for (member, value) in members {
                    let name = format!("{prefix}{}", member.to_lowercase());
                    let renamed = RENAMED.iter().find(|(given, _)| *given == name).map(|(_, flag)| *flag);
                    add(
                        &names,
                        renamed.unwrap_or(&name),
                        &value,
                        &format!("{group}.{member}"),
                        &mut arguments,
                    )?;
                }
            }
            (Some(_), Value::Null) => {}
            (Some((group, _)), _) => bail!("{group}: expected settings below it"),
            (None, value) => add(&names, &name, &value, &name, &mut arguments)?,
        }
    }
    let mut command = Alone::command().mut_args(|flag| flag.env(None::<&str>));
    let matches = command.try_get_matches_from_mut(arguments).map_err(plain)?;
    Ok(Alone::from_arg_matches(&matches).map_err(plain)?.flags)
}

/// Keeps only the first line of a clap error; the rest is command line usage.
fn plain(error: clap::Error) -> anyhow::Error {
    let text = error.to_string();
    anyhow::anyhow!("{}", text.lines().next().unwrap_or_default().trim_start_matches("error: "))
}

/// Converts a setting to its flag.
fn add(names: &Names, name: &str, value: &Value, written: &str, arguments: &mut Vec<String>) -> Result<()> {
    let plain = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    let text = match value {
        Value::Null => return Ok(()),
        Value::Array(items) => {
            items.iter().map(plain).collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        value => plain(value),
    };
    let Some(text) = text else { bail!("{written}: expected a value or a list of values") };
    if text.is_empty() || PASSED_OVER.contains(&name) {
        return Ok(());
    }
    if names.admit(name, &text, written)? {
        arguments.push(format!("--{name}={text}"));
    } else if names.look_up(name) == super::unsupported::Known::Unknown {
        bail!("{written}: no such setting");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# a comment
name: 'one'
data-dir:
quota-backend-bytes: 0
listen-client-urls: http://localhost:1
Advertise-Client-URLs: http://a:1,http://b:1
discovery:
discovery-fallback: 'proxy'
enable-pprof: true
proxy: 'off'
client-transport-security:
  cert-file: c
  client-cert-auth: true
  allowed-hostname:
peer-transport-security:
  auto-tls: false
force-new-cluster: false
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
";

    #[test]
    fn settings_are_flags() {
        for text in [FILE.to_owned(), FILE.replace('\n', "\r\n")] {
            let flags = parse(text.as_bytes()).unwrap();
            assert_eq!((flags.name.as_str(), flags.data_dir().to_str()), ("one", Some("one.etcd")));
            assert_eq!(flags.advertise_client_urls, ["http://a:1", "http://b:1"]);
            assert_eq!((flags.cert_file, flags.client_cert_auth), (Some("c".into()), true));
            assert_eq!(flags.security.cipher_suites.len(), 2);
        }
        assert_eq!(parse(b"").unwrap().name, "default");
        // As etcd's YAML library resolves them.
        let flags =
            parse(b"client-transport-security: {client-cert-auth: yes}\nquota-backend-bytes: 0x10").unwrap();
        assert_eq!((flags.client_cert_auth, flags.quota_backend_bytes), (true, 16));
    }

    #[test]
    fn errors_name_the_setting() {
        for (text, part) in [
            ("wal-dir: /w", "wal-dir"),
            ("client-transport-security: {allowed-hostname: a}", "allowed-hostname"),
            ("no-such: 1", "no-such"),
            ("name: {a: b}", "name"),
            ("max-txn-ops: many", "max-txn-ops"),
            ("just words", "name: NAME"),
        ] {
            let error = format!("{:#}", parse(text.as_bytes()).unwrap_err());
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let utf16: Vec<u8> = "name: ä".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [
            "name: ä".into(),
            [b"\xef\xbb\xbf", "name: ä".as_bytes()].concat(),
            [&[0xff, 0xfe], &utf16[..]].concat(),
        ] {
            assert_eq!(parse(&bytes).unwrap().name, "ä");
        }
        assert!(parse(b"name: one\ndata-dir: \xe4").unwrap_err().to_string().contains("line 2"));
    }
}
