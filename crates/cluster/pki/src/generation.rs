//! Which files all servers of a cluster share, and which version of them this server has.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::authority::{NEXT, PREVIOUS_KEYS, SHORTCUTS, VOUCHED};
use super::files::{CLIENT_CA, CLUSTER_SETTINGS, Changes, Locked, PROTECTIONS, make_directory};
use super::{SA_KEY, SA_PUBLIC, SECRETS_ENCRYPTION, SERVER_PASSWORD, fingerprint, holders, random_text};

pub(super) const FILE: &str = "generation.json";

/// Every cluster has these.
const REQUIRED: [&str; 5] = ["ca.crt", "ca.key", "front-proxy-ca.crt", "front-proxy-ca.key", SA_KEY];
/// Shared if they exist.
const OPTIONAL: [&str; 13] = [
    SA_PUBLIC,
    SECRETS_ENCRYPTION,
    "etcd-ca.crt",
    "etcd-ca.key",
    SERVER_PASSWORD,
    NEXT,
    VOUCHED,
    SHORTCUTS,
    PREVIOUS_KEYS,
    CLIENT_CA,
    CLUSTER_SETTINGS,
    PROTECTIONS,
    holders::FILE,
];

/// One version of the shared files.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// A secret for each generation up to this one. The last proves that a server has this generation; those before it
    /// prove that the generation was made by a server that had the earlier ones.
    secrets: Vec<String>,
    /// The servers that get the next generation.
    pub servers: Vec<Server>,
    /// The files that have been published, and whether they still exist.
    files: BTreeMap<String, bool>,
}

/// A server to which generations are sealed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub name: String,
    /// Its public key.
    pub key: String,
    /// Its ID as a member of the replicated store; 0 with an external datastore.
    pub member: u64,
}

impl Generation {
    /// Fails if a published file is missing, so that its loss does not spread to other servers.
    pub fn read(directory: &Locked) -> Result<Generation> {
        let Some(generation) = directory.read_json::<Generation>(FILE)? else {
            // Until the first change, all servers have the service account key of the cluster's first start.
            let secret = fingerprint(format!("generation 0\n{}", directory.require(SA_KEY)?).as_bytes());
            return Ok(Generation { secrets: vec![secret], ..Generation::default() });
        };
        ensure!(!generation.secrets.is_empty(), "{} is damaged", directory.path(FILE).display());
        for (name, _) in generation.files.iter().filter(|(_, exists)| **exists) {
            directory.require(name)?;
        }
        Ok(generation)
    }

    /// The generation among a full set of files.
    pub fn among(files: &Changes) -> Option<Generation> {
        serde_json::from_str(files.get(FILE)?.as_ref()?).ok()
    }

    pub fn number(&self) -> u64 {
        self.secrets.len().saturating_sub(1) as u64
    }

    pub fn secret(&self) -> &str {
        self.secrets.last().map_or("", String::as_str)
    }

    /// Whether this generation was made from `earlier`.
    pub fn descends_from(&self, earlier: &Generation) -> bool {
        self.secrets.starts_with(&earlier.secrets)
    }

    /// Whether both generations go back to the same first start of a cluster.
    pub(super) fn is_of_same_cluster(&self, other: &Generation) -> bool {
        self.secrets.first() == other.secrets.first()
    }

    /// The names of the published files, each with whether the file still exists.
    pub(super) fn published(&self) -> &BTreeMap<String, bool> {
        &self.files
    }

    /// This generation's record for a directory that had the files of `earlier`, and then got the `changes`.
    pub(super) fn record_after(&self, earlier: &Generation, changes: &Changes) -> Result<Changes> {
        let mut files = earlier.files.clone();
        files.extend(changes.iter().map(|(name, text)| (name.clone(), text.is_some())));

        let record = serde_json::to_string(&Generation { files, ..self.clone() })?;
        Ok([(FILE.to_owned(), Some(record))].into())
    }

    /// The full set of this generation's files.
    pub fn files(&self, directory: &Locked) -> Result<Changes> {
        let mut files = Changes::new();
        for name in REQUIRED {
            files.insert(name.to_owned(), Some(directory.require(name)?));
        }
        for name in OPTIONAL.into_iter().chain([FILE]) {
            files.extend(directory.read(name)?.map(|text| (name.to_owned(), Some(text))));
        }
        for (name, exists) in &self.files {
            files.insert(name.clone(), exists.then(|| directory.require(name)).transpose()?);
        }
        Ok(files)
    }

    /// The next generation, and the full set of its files.
    pub fn next(
        &self,
        directory: &Locked,
        changes: Changes,
        servers: Vec<Server>,
    ) -> Result<(Generation, Changes)> {
        let mut files = self.files(directory)?;
        files.extend(changes);
        files.remove(FILE);
        let mut secrets = self.secrets.clone();
        secrets.push(random_text(50));
        let published = files.iter().map(|(name, text)| (name.clone(), text.is_some())).collect();
        let next = Generation { secrets, servers, files: published };
        files.insert(FILE.to_owned(), Some(serde_json::to_string(&next)?));
        Ok((next, files))
    }
}

/// Takes over the shared files of another server.
pub fn adopt(directory: &Path, files: &BTreeMap<String, String>) -> Result<()> {
    for name in REQUIRED {
        files.get(name).with_context(|| format!("the other server did not send {name}"))?;
    }

    let mut changes: Changes = files.iter().map(|(name, text)| (name.clone(), Some(text.clone()))).collect();
    make_directory(directory)?;
    let directory = Locked::open(directory)?;
    // A cluster that was restored may lack files that this server had from it. A damaged list must not prevent the join.
    let mut published = directory.read_json::<Generation>(FILE).ok().flatten().unwrap_or_default().files;
    published.extend(Generation::among(&changes).unwrap_or_default().files);
    for name in OPTIONAL.into_iter().chain([FILE]).map(str::to_owned).chain(published.into_keys()) {
        changes.entry(name).or_insert(None);
    }
    directory.commit(&changes)
}
