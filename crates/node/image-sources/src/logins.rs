//! Registry logins in Docker's format, and the images to which each applies.

use std::collections::BTreeMap;

use base64::Engine;
use cri::api::AuthConfig;
use erased::Sort;
use serde_json::Value;

/// A Secret's values, by key.
pub type SecretData = BTreeMap<String, Vec<u8>>;

/// The credentials for a fully qualified image in a Docker configuration (`.dockerconfigjson`, or the bare map of
/// `.dockercfg`).
pub fn in_secret(data: &SecretData, image: &str) -> Vec<AuthConfig> {
    let parse = |key: &str| data.get(key).and_then(|d| serde_json::from_slice::<Value>(d).ok());
    let map = parse(".dockerconfigjson").map(|v| field(&v, "auths").clone()).or_else(|| parse(".dockercfg"));
    by_server(&map.unwrap_or_default(), image)
}

/// The entries of a map from servers to logins that apply to an image, most specific first.
pub(crate) fn by_server(map: &Value, image: &str) -> Vec<AuthConfig> {
    let Value::Object(map) = map else { return vec![] };
    let fitting =
        map.iter().map(|(server, entry)| (location(server), entry)).filter(|(l, _)| matches(l, image));
    let mut found: Vec<(usize, AuthConfig)> = fitting.map(|(l, entry)| (l.len(), login(entry))).collect();
    found.order_by_key(|(length, _)| std::cmp::Reverse(*length));
    found.into_iter().map(|(_, login)| login).collect()
}

/// Some tools write `Username` and `Password`, which programs in Go read like the usual names.
pub(crate) fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let in_any_case = || Some(object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?.1);
    object.get(name).or_else(in_any_case).unwrap_or(&Value::Null)
}

pub(crate) fn login(entry: &Value) -> AuthConfig {
    let text = |k: &str| field(entry, k).as_str().unwrap_or_default().to_owned();
    let (mut username, mut password) = (text("username"), text("password"));
    // `base64` wraps long lines, and some tools leave out the padding.
    let auth = text("auth").replace(['\r', '\n', '='], "");
    if let Ok(plain) = base64::engine::general_purpose::STANDARD_NO_PAD.decode(auth)
        && let Some((u, p)) = String::from_utf8_lossy(&plain).split_once(':')
    {
        (username, password) = (u.to_owned(), p.to_owned());
    }
    AuthConfig { username, password, ..AuthConfig::default() }
}

/// Normalizes a Docker configuration key to host and path, without the scheme and API version that older clients add.
pub fn location(server: &str) -> String {
    let rest = server.strip_prefix("https://").or(server.strip_prefix("http://")).unwrap_or(server);
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path = ["v1", "v2"]
        .iter()
        .find_map(|v| {
            let rest = path.strip_prefix(v)?;
            (rest.is_empty() || rest.starts_with('/')).then(|| rest.trim_start_matches('/'))
        })
        .unwrap_or(path);
    let host = if host == "index.docker.io" { "docker.io" } else { host };
    format!("{host}/{path}")
}

/// Whether `pattern` matches `image`: the same port, a host matched label by label (`*.example.org`), and a path
/// prefix.
pub fn matches(pattern: &str, image: &str) -> bool {
    let split = |text: &str| {
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        let (host, port) = host.split_once(':').unwrap_or((host, ""));
        (host.to_owned(), port.to_owned(), path.to_owned())
    };
    let ((host, port, path), (image_host, image_port, image_path)) = (split(pattern), split(image));
    let (parts, image_parts): (Vec<&str>, Vec<&str>) =
        (host.split('.').collect(), image_host.split('.').collect());
    port == image_port
        && parts.len() == image_parts.len()
        && image_path.starts_with(&path)
        && parts.iter().zip(image_parts).all(|(p, part)| fits(p.as_bytes(), part.as_bytes()))
}

/// `*` for any text, `?` for any character. Users write the pattern, so only the last `*` is ever tried again.
fn fits(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t, mut last_star) = (0, 0, None);
    while t < text.len() {
        match (pattern.get(p), last_star) {
            (Some(b'*'), _) => (p, last_star) = (p + 1, Some((p + 1, t))),
            (Some(c), _) if *c == b'?' || *c == text[t] => (p, t) = (p + 1, t + 1),
            (_, Some((after, from))) => (p, t, last_star) = (after, from + 1, Some((after, from + 1))),
            (_, None) => return false,
        }
    }
    pattern[p..].iter().all(|c| *c == b'*')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_for_registries_repositories_and_wildcards() {
        let image = |name: &str| image_name::ImageName::new(name).full().unwrap();
        for (server, name, want) in [
            ("https://index.docker.io/v1/", "nginx", true),
            ("index.docker.io", "index.docker.io/a/b", true),
            ("registry.example.org", "registry.example.org/a/b:1", true),
            ("registry.example.org/a", "registry.example.org/a/b:1", true),
            ("registry.example.org/c", "registry.example.org/a/b:1", false),
            ("https://registry.example.org/v2/a", "registry.example.org/a/b:1", true),
            ("*.example.org", "registry.example.org/a/b:1", true),
            ("*.example.org", "a.registry.example.org/b:1", false),
            ("*.*.org", "registry.example.org/a", true),
            ("reg*y.example.org", "registry.example.org/a", true),
            ("registry.example.org:5000", "registry.example.org/a", false),
            ("registry.example.org:5000", "registry.example.org:5000/a", true),
            ("registry.example.org", "registry.example.org:5000/a", false),
        ] {
            assert_eq!(matches(&location(server), &image(name)), want, "{server} {name}");
        }
    }

    #[test]
    fn the_most_specific_login_comes_first() {
        let auths = json!({"auths": {
            "*.example.org": {"auth": "YTpi"},
            "registry.example.org/team": {"username": "team", "password": "t"},
            "other.org": {"username": "no", "password": "n"}}});
        let data: SecretData = [(".dockerconfigjson".to_owned(), auths.to_string().into_bytes())].into();
        let found = in_secret(&data, "registry.example.org/team/app:1");
        let users: Vec<&str> = found.iter().map(|a| a.username.as_str()).collect();
        assert_eq!(users, ["team", "a"]);
    }

    #[test]
    fn no_pattern_in_a_secret_exhausts_stack_or_time() {
        let host = "a".repeat(200);
        for (pattern, want) in
            [("*".repeat(1 << 20), true), ("*a".repeat(50) + "b", false), ("*a".repeat(50), true)]
        {
            assert_eq!(fits(pattern.as_bytes(), host.as_bytes()), want);
        }
    }

    #[test]
    fn the_auth_field_counts_however_it_is_padded_or_wrapped() {
        for auth in ["YTpiYw==", "YTpiYw", "YTpi\nYw==\n"] {
            let found = login(&json!({"username": "old", "auth": auth}));
            assert_eq!((found.username.as_str(), found.password.as_str()), ("a", "bc"), "{auth}");
        }
    }

    #[test]
    fn the_fields_of_a_secret_count_in_any_case() {
        for entry in [json!({"Username": "a", "Password": "b"}), json!({"Auth": "YTpi"})] {
            let text = json!({"Auths": {"r.io": entry}}).to_string();
            let found = in_secret(&[(".dockerconfigjson".to_owned(), text.into_bytes())].into(), "r.io/a:1");
            assert_eq!(found.iter().map(|a| (&*a.username, &*a.password)).collect::<Vec<_>>(), [("a", "b")]);
        }
    }

    #[test]
    fn a_path_that_ends_with_a_slash_does_not_cover_its_neighbours() {
        let covers = |image| matches(&location("r.io/team/"), image);
        assert_eq!(["r.io/team/app", "r.io/team-b/app"].map(covers), [true, false]);
    }
}
