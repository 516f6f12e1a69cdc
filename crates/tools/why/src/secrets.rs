//! Which values an answer must not show, and how they are taken out of what a container has written.

use erased::Sort;

/// Shorter values would match ordinary words.
const LENGTH_MIN: usize = 4;
/// A word of this length is taken for a token.
const TOKEN_LENGTH_MIN: usize = 16;

const SENSITIVE_PARTS: [&str; 8] = ["pass", "pw", "secret", "token", "key", "credential", "auth", "dsn"];
/// The last words of the names of variables whose values are ordinary settings.
const SETTING_NAMES: [&str; 32] = [
    "addr",
    "address",
    "database",
    "db",
    "dbname",
    "debug",
    "dir",
    "directory",
    "domain",
    "endpoint",
    "env",
    "file",
    "gid",
    "home",
    "host",
    "hostname",
    "hosts",
    "lang",
    "level",
    "mode",
    "name",
    "path",
    "port",
    "proxy",
    "server",
    "servers",
    "tz",
    "uid",
    "uri",
    "url",
    "user",
    "username",
];
/// Well-known settings whose names have no separate last word.
const JOINED_SETTING_NAMES: [&str; 7] =
    ["pgdata", "pgdatabase", "pghost", "pgport", "pguser", "pgid", "puid"];

/// Whether the name of a variable or key suggests that its value must not be shown.
pub fn is_sensitive(name: &str) -> bool {
    let name = name.to_lowercase();
    SENSITIVE_PARTS.iter().any(|part| name.contains(part))
}

/// Whether a variable is certainly an ordinary setting, such as a host, a port or a directory.
///
/// Compose keeps all variables in a Secret, so only names and values tell them apart. Whatever is in doubt is secret.
pub fn is_plain_setting(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    let last_word = name.rsplit(['_', '.', '-']).next().unwrap_or_default();
    let is_setting = SETTING_NAMES.contains(&last_word)
        || JOINED_SETTING_NAMES.contains(&last_word)
        || ["java_opts", "node_options"].iter().any(|end| name.ends_with(end))
        || matches!(value, "true" | "false");
    // KEYCLOAK_HOST and PASSWORD_FILE only say where something is.
    let is_location =
        matches!(last_word, "host" | "hostname" | "port") || last_word == "file" && value.starts_with('/');
    if !is_setting || !is_location && (is_sensitive(&name) || name.contains("hook")) {
        return false;
    }

    let has_login = value.contains(['@', '?', '\n']) || value.contains(['=', ' ']) && is_sensitive(value);
    // The path of a webhook is its password.
    let is_web_path =
        |(scheme, rest): (&str, &str)| scheme.starts_with("http") && rest.trim_end_matches('/').contains('/');
    let has_path = value.split_once("://").is_some_and(is_web_path);
    let has_token =
        value.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word.len() >= TOKEN_LENGTH_MIN);
    !(has_login || has_token || has_path)
}

/// Replaces the secrets in a text, and those parts of them that programs print alone. Each has a name, or an empty one.
pub fn redact<'s>(text: &str, secrets: impl IntoIterator<Item = (&'s str, &'s str)>) -> String {
    let mut parts = vec![];
    for (name, value) in secrets {
        for line in value.lines().map(str::trim) {
            parts.push(line);
            for password in passwords(name, line) {
                parts.push(password);
                // In a URL, these characters end the password early, and the rest appears as a host or a path.
                if !password.contains("://") && !password.trim_start().starts_with('/') {
                    parts.extend(password.split(['@', '/', '#', '?', ':']));
                }
            }
        }
    }

    let trimmed = parts.into_iter().map(|part| part.trim_matches([' ', '"', '\'', ',']));
    let mut parts = Vec::from_iter(trimmed.filter(|part| part.len() >= LENGTH_MIN));
    parts.order_by_key(|part| std::cmp::Reverse(part.len()));

    let mut text = text.to_owned();
    for part in parts {
        // Programs write a host in lower case.
        for spelling in [part, &part.to_lowercase()] {
            if text.contains(spelling) {
                text = text.replace(spelling, "(hidden)");
            }
        }
    }
    text
}

/// The passwords in a line of a secret: in `password: abc`, `Server=db;Password=abc` or `postgres://app:abc@db`, or the
/// whole line if its name says so.
fn passwords<'s>(name: &str, line: &'s str) -> Vec<&'s str> {
    let is_password = ["pass", "pw"].iter().any(|part| name.to_lowercase().contains(part));
    let mut found = Vec::from_iter(is_password.then_some(line));

    let settings = line.split([';', '&', '?', ' ']).filter_map(|setting| setting.split_once('='));
    let settings = line.split_once(['=', ':']).into_iter().chain(settings);
    found.extend(settings.filter(|(name, _)| is_sensitive(name)).map(|(_, value)| value));

    if let Some((login, _)) = line.rsplit_once('@') {
        let login = login.split_once("://").map_or(login, |(_, login)| login);
        found.extend(login.split_once(':').map(|(_, password)| password));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_ports_and_similar_settings_are_plain() {
        for (name, value, is_plain) in [
            ("DB_HOST", "localhost", true),
            ("PGPORT", "5432", true),
            ("KEYCLOAK_HOST", "keycloak", true),
            ("REDIS_URL", "redis://cache:6379/0", true),
            ("DATA_DIR", "/var/lib/app", true),
            ("JAVA_OPTS", "-Xmx2g", true),
            ("PASSWORD_FILE", "/run/secrets/db", true),
            ("DB_PASSWORD", "localhost", false),
            ("SECRET_KEY_FILE", "abcd", false),
            ("NONCE_SALT", "abcd", false),
            ("MYSQL_OPTS", "-pabcd", false),
            ("GHOST", "abcd", false),
            ("DATABASE_URL", "postgres://app:abcd@db/app", false),
            ("JAVA_OPTS", "-Ddb.password=abcd", false),
            ("PING_URL", "https://example.org/ab-cd", false),
            ("WEBHOOK_URL", "https://abcd.example.org", false),
            ("SYNC_HOST", "0123456789abcdef.example.org", false),
        ] {
            assert_eq!(is_plain_setting(name, value), is_plain, "{name}={value}");
        }
    }

    #[test]
    fn no_part_of_a_password_is_left() {
        for (name, value, text, want) in [
            ("URL", "postgres://app:p@Hunter2@db/a", "host \"Hunter2@db\"", "host \"(hidden)@db\""),
            ("URL", "postgres://app:p@Hunter2@db/a", "lookup hunter2", "lookup (hidden)"),
            ("URL", "mysql://app:left:right@db", "app left:right", "app (hidden)"),
            ("DB_PASSWORD", "head@tail/end", "head at tail", "(hidden) at (hidden)"),
            ("LINK", "Server=main;Password=hunter2;Pool=1", "main hunter2", "main (hidden)"),
            ("", "user: ada\npassword: 'hunter2'", "ada hunter2", "ada (hidden)"),
            ("PIN", "123", "123", "123"),
        ] {
            assert_eq!(redact(text, [(name, value)]), want, "{value}");
        }
    }
}
