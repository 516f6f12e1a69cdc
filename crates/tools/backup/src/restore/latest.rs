//! Chooses the backup. `latest` is the newest one that has what was asked for.

use anyhow::Result;
use recovery::connection::Connection;
use recovery::object::Id;
use recovery::rebind::find_claim;
use recovery::typed::Claim;

use super::options::{Options, Request};
use super::rollback;
use super::source::Source;
use crate::catalog::{Backup, Catalog, LATEST};
use crate::lineage::Lineage;
use crate::restic::Restic;

/// Opens the backup that `options` name. If none `has_all`, that is the newest of the whole cluster, and the restore
/// says what it lacks.
pub fn open<'a>(
    restic: &'a Restic,
    catalog: &'a Catalog,
    own: Option<&Lineage>,
    options: &Options,
    has_all: impl Fn(&Source<'a>) -> Result<bool>,
) -> Result<Source<'a>> {
    if let Some(namespace) = options.namespace.as_deref().filter(|_| options.backup == LATEST) {
        for backup in catalog.candidates(own, namespace) {
            let source = Source::read(restic, catalog, backup)?;
            if has_all(&source)? {
                return source.announce(options);
            }
        }
    }
    Source::open(restic, catalog, catalog.select(&options.backup, own)?, options)
}

/// Whether a backup has what a restore without an application's name asks for. `api` is `None` without a cluster.
pub fn has_requested(source: &Source<'_>, api: Option<&Connection>, options: &Options) -> Result<bool> {
    let scope = options.namespace.as_deref().unwrap_or_default();
    match (options.request(), api) {
        (Request::Extract(_) | Request::Files, _) => rollback::has_selected_files(source, options),
        (Request::Values, _) => {
            let saved: Vec<String> =
                source.objects_of(scope)?.iter().map(|object| Id::of(object).to_string()).collect();
            Ok(options.values_of.iter().all(|wanted| saved.contains(wanted)))
        }
        (_, Some(api)) if !source.backup.is_of_whole_cluster() => {
            has_missing_files(source, api, options, scope)
        }
        _ => Ok(source.backup.is_of_whole_cluster() && !source.objects_of(scope)?.is_empty()),
    }
}

/// An application's backup has all objects of its namespace, but can restore that only if no other files are needed.
fn has_missing_files(source: &Source<'_>, api: &Connection, options: &Options, scope: &str) -> Result<bool> {
    let objects = source.objects_of(scope)?;
    let saved = source.backup.claims_in(scope);
    for claim in Claim::among(&objects)?.iter().filter(|claim| !saved.contains_key(claim.name())) {
        let live = find_claim(api, claim.key())?;
        if options.is_copy() || live.is_none_or(|live| live.uid() != claim.uid()) {
            return Ok(false);
        }
    }

    // It has neither imported images nor other applications' host paths, which another cluster would need.
    let own = Lineage::load(api)?;
    let Some(whole) = source.catalog.of_whole_clusters().rfind(|backup| backup.is_past_of(&own)) else {
        return Ok(source.backup.is_past_of(&own));
    };
    let inventory = whole.index(source.restic)?.inventory;
    let mut paths = inventory
        .iter()
        .filter(|entry| entry.namespaces.contains(scope))
        .filter_map(|entry| entry.host.as_ref());
    Ok(paths.all(|host| source.copy_at(host).is_ok() || !whole.volumes().contains_key(&*host.key())))
}

/// The name of the newest backup with the files of all these claims.
pub fn with_claims(catalog: &Catalog, own: &Lineage, namespace: &str, claims: &[&str]) -> Option<String> {
    let has_all = |backup: &&Backup| {
        let saved = backup.claims_in(namespace);
        claims.iter().all(|claim| saved.contains_key(claim))
    };
    catalog.candidates(Some(own), namespace).find(has_all).map(|backup| backup.name.clone())
}
