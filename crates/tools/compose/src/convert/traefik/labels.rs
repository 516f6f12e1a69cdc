//! Traefik's labels, grouped by what they define.

use std::collections::BTreeMap;

use crate::file::Service;

/// By their keys in lower case, since Traefik ignores the case.
pub type Options = BTreeMap<String, String>;

/// A service's `routers`, `services` or `middlewares`, by name.
pub fn defined(service: &Service, kind: &str) -> BTreeMap<String, Options> {
    let prefix = format!("traefik.http.{kind}.");
    let mut found: BTreeMap<String, Options> = BTreeMap::new();
    for (key, value) in &service.labels {
        if let Some((name, option)) =
            key.to_lowercase().strip_prefix(&prefix).and_then(|rest| rest.split_once('.'))
        {
            found.entry(name.into()).or_default().insert(option.into(), value.clone());
        }
    }
    found
}

pub fn get<'a>(options: &'a Options, key: &str) -> &'a str {
    options.get(key).map_or("", |value| value.trim())
}

pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The key in [`defined`] that a reference means.
pub fn key_of(reference: &str) -> String {
    reference.trim_end_matches("@docker").to_lowercase()
}
