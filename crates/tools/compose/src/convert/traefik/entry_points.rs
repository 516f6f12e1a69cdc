//! Applies the restrictions of Traefik's entry points to their routers.

use anyhow::{Context, Result, bail};

use super::labels::{items, key_of};
use super::middlewares::effects;
use crate::convert::draft::Draft;

/// A router's `own` list of middlewares, after those of the entry points that it has `named`. A router that names none
/// is on all of them. Fails if one of these entry points has, or may have, a restriction that the Ingress cannot honour.
pub fn middlewares(draft: &Draft<'_>, named: &[&str], own: &str) -> Result<String> {
    let is_used = |name: &str| named.is_empty() || named.contains(&name);
    let mut list: Vec<String> = Vec::new();

    for traefik in draft.facts.entry_points() {
        if let Some(reason) = &traefik.unreadable {
            bail!("Traefik's entry points may have restrictions that are unknown ({reason})");
        }
        if let Some((name, options)) = traefik.tls_options.iter().find(|(name, _)| is_used(name)) {
            bail!("the Ingress cannot honour the TLS options {options} of Traefik's entry point {name}");
        }

        for (name, middlewares) in traefik.middlewares.iter().filter(|(name, _)| is_used(name)) {
            for key in middlewares.iter().map(|reference| key_of(reference)) {
                effects(draft.project, &key)
                    .with_context(|| format!("Traefik's entry point {name} has the middleware {key}"))?;
                if !list.contains(&key) && items(own).all(|other| key_of(other) != key) {
                    list.push(key);
                }
            }
        }
    }

    list.push(own.to_owned());
    Ok(list.join(","))
}
