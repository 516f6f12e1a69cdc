//! What each server claims for itself, kept in the store so that it also counts while that server is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use etcd::rpc::Member;
use pki::keyring::{self, Keyring};
use storage::{Change, Expect, KeyRange, RangeRequest, Store, WriteRequest};

#[derive(Clone, Copy, Debug)]
pub enum Subject {
    /// The names and addresses in its API server's certificate.
    Names,
    /// The objects in its manifests.
    Objects,
    /// The ACME directory from which it would order wildcard certificates.
    AcmeDirectory,
    /// The fingerprints of all client certificates that it has had, which its deletion revokes.
    Certificates,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] storage::Error),
    #[error("list the servers: {0}")]
    Servers(#[from] keyring::Error),
}

/// One server's access to the claims of all.
#[derive(Clone)]
pub struct Claims {
    pub name: String,
    pub store: Arc<dyn Store>,
    /// `None` unless the store is replicated.
    pub member: Option<Arc<Member>>,
    pub keyring: Arc<Keyring>,
}

fn key(subject: Subject, server: &str) -> String {
    let subject = match subject {
        Subject::Names => "names",
        Subject::Objects => "objects",
        Subject::AcmeDirectory => "acme-directory",
        Subject::Certificates => "certificates",
    };
    format!("/registry/isopod-claims/{subject}/{server}")
}

impl Claims {
    /// Replaces this server's claims.
    pub async fn set(&self, subject: Subject, claimed: &BTreeSet<String>) -> Result<(), Error> {
        if self.read(subject, &self.name).await?.as_ref() != Some(claimed) {
            let value = serde_json::json!(claimed).to_string().into_bytes().into();
            let key = key(subject, &self.name).into();
            let change = Change::Put { value, lease: 0 };
            self.store.write(WriteRequest { key, expect: Expect::Anything, change }).await?;
        }
        Ok(())
    }

    /// Adds to this server's claims.
    pub async fn add(&self, subject: Subject, mut claimed: BTreeSet<String>) -> Result<(), Error> {
        claimed.extend(self.read(subject, &self.name).await?.unwrap_or_default());
        self.set(subject, &claimed).await
    }

    /// Deletes the claims of a server that was removed.
    pub(crate) async fn forget(&self, subject: Subject, server: &str) -> Result<(), Error> {
        let key = key(subject, server).into();
        self.store.write(WriteRequest { key, expect: Expect::Anything, change: Change::Delete }).await?;
        Ok(())
    }

    /// The claims of the other servers that have not been removed, by name. The value is `None` for a server that has
    /// not stated any yet, because it is starting.
    pub async fn of_others(
        &self,
        subject: Subject,
    ) -> Result<BTreeMap<String, Option<BTreeSet<String>>>, Error> {
        let names: Vec<String> = match &self.member {
            Some(member) => {
                let members = member.engine.members().into_iter();
                let others = members.filter(|other| other.started() && other.id != member.header.member_id);
                others.map(|other| other.name).collect()
            }
            None => self.keyring.servers().await?.into_iter().map(|state| state.server.name).collect(),
        };

        let mut all = BTreeMap::new();
        for name in names.into_iter().filter(|name| *name != self.name) {
            let claimed = self.read(subject, &name).await?;
            all.insert(name, claimed);
        }
        Ok(all)
    }

    pub(crate) async fn read(
        &self,
        subject: Subject,
        server: &str,
    ) -> Result<Option<BTreeSet<String>>, Error> {
        let response = self.store.range(RangeRequest::new(KeyRange::key(key(subject, server)))).await?;
        Ok(response.kvs.first().and_then(|kv| serde_json::from_slice(&kv.value).ok()))
    }
}
