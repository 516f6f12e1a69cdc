//! The IDs of members and clusters, derived as in etcd.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use storage::Error;

use crate::Engine;
use crate::members::Record;

/// A member's identity and URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
}

pub(crate) fn first_eight(data: &[u8]) -> u64 {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, data);
    hash.as_ref().first_chunk::<8>().map_or(0, |first| u64::from_be_bytes(*first))
}

/// A cluster's id is derived from those of its first members.
pub fn cluster_id(members: impl Iterator<Item = u64>) -> u64 {
    let mut members: Vec<u64> = members.collect();
    members.sort_unstable();
    first_eight(&members.iter().flat_map(|id| id.to_be_bytes()).collect::<Vec<u8>>())
}

impl Identity {
    /// A member's id is derived from its peer URLs and the cluster's token, the cluster's from its members, as in etcd.
    pub fn new(name: &str, token: &str, mut peer_urls: Vec<String>, client_urls: Vec<String>) -> Identity {
        peer_urls.sort();
        let member_id = first_eight([&peer_urls.concat(), token].concat().as_bytes());
        let cluster_id = cluster_id(std::iter::once(member_id));
        Identity { cluster_id, member_id, name: name.to_owned(), peer_urls, client_urls }
    }

    /// Reads the identity stored in a standalone member's data directory.
    pub fn read(engine: &Engine) -> Option<Identity> {
        let Record { id, name, peer_urls, client_urls, .. } = engine.members().into_iter().next()?;
        let cluster_id = cluster_id(std::iter::once(id));
        Some(Identity { cluster_id, member_id: id, name, peer_urls, client_urls })
    }

    fn to_record(&self) -> Record {
        Record {
            id: self.member_id,
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            client_urls: self.client_urls.clone(),
            learner: false,
        }
    }

    /// The record, with its key.
    pub fn record(&self) -> (bytes::Bytes, bytes::Bytes) {
        let (key, value) = self.to_record().change();
        (key, value.unwrap_or_default())
    }

    pub async fn write(&self, engine: &Engine) -> Result<(), Error> {
        engine.meta_write(None, vec![self.to_record().change()]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_match_etcds() {
        // etcd's default peer URL.
        let urls = vec!["http://localhost:2380".to_owned()];
        let identity = Identity::new("default", "etcd-cluster", urls, Vec::new());
        assert_eq!(format!("{:x}", identity.member_id), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", identity.cluster_id), "cdf818194e3a8c32");
    }
}
