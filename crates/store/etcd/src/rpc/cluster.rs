//! Service Cluster.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use storage::Error;
use tonic::Status;

use super::{Member, failure};
use crate::api;
pub use crate::cluster::identity::Identity;
use crate::cluster::identity::first_eight;
use crate::cluster::{Change, Owner};
use crate::members::Record;

/// How many times to poll for a membership change, 10 ms apart.
const SETTLING: usize = 100;

fn message(record: &Record) -> api::Member {
    let Record { id, name, peer_urls, client_urls, learner } = record.clone();
    api::Member { id, name, peer_urls, client_urls, is_learner: learner }
}

/// Whether etcd accepts these peer URLs: a known scheme, a host with a port, and no path.
fn valid_urls(urls: &[String]) -> bool {
    let valid = |url: &String| {
        let Some((scheme, rest)) = url.split_once("://") else { return false };
        match scheme {
            "unix" | "unixs" => !rest.is_empty(),
            "http" | "https" => {
                let port = rest.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>()));
                matches!(port, Some((host, Ok(_))) if !host.contains('/'))
            }
            _ => false,
        }
    };
    !urls.is_empty() && urls.iter().all(valid)
}

/// Whether enough voters have started for a quorum after a change: `members` are those that vote then, and `new` is one
/// more that has not started.
fn enough_started(members: &[&Record], new: bool) -> bool {
    let started = members.iter().filter(|record| record.started()).count();
    let count = members.len() + usize::from(new);
    // Growing from one member to two is allowed, although the quorum then needs both.
    (new && started == 1 && count == 2) || started > count / 2
}

/// Converts the leader's rejection to etcd's status code.
fn refused(error: Error) -> Status {
    match &error {
        Error::Unavailable(why) if why == crate::replica::NOT_IN_SYNC => failure::LEARNER_NOT_READY.into(),
        _ => failure::status(error),
    }
}

impl Member {
    /// Membership responses carry no revision.
    fn cluster_header(&self) -> Option<api::ResponseHeader> {
        self.header.message(0)
    }

    pub fn members(&self) -> Vec<api::Member> {
        self.engine.members().iter().map(message).collect()
    }

    pub async fn member_list(&self, linearizable: bool) -> Result<api::MemberListResponse, Status> {
        if linearizable {
            self.engine.linearize().await.map_err(failure::status)?;
        }
        Ok(api::MemberListResponse { header: self.cluster_header(), members: self.members() })
    }

    fn strict(&self) -> bool {
        self.replication.get().is_none_or(|replication| replication.strict())
    }

    /// The members as the cluster knows them now.
    async fn records(&self) -> Result<Vec<Record>, Status> {
        self.engine.linearize().await.map_err(failure::status)?;
        Ok(self.engine.members())
    }

    /// Adds a member. Returns the names and URLs of all members, for `Peering::initial`.
    pub async fn add_member(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
    ) -> Result<Vec<(String, String)>, Status> {
        let request = api::MemberAddRequest { peer_urls, is_learner: learner };
        let members = self.member_add(request).await?.members;
        let named = |member: api::Member| {
            let name = member.name;
            member.peer_urls.into_iter().map(move |url| (name.clone(), url))
        };
        Ok(members.into_iter().flat_map(named).collect())
    }

    pub async fn member_add(&self, request: api::MemberAddRequest) -> Result<api::MemberAddResponse, Status> {
        if !valid_urls(&request.peer_urls) {
            return Err(failure::MEMBER_BAD_URLS.into());
        }
        let records = self.records().await?;
        if records.iter().flat_map(|record| &record.peer_urls).any(|url| request.peer_urls.contains(url)) {
            return Err(failure::PEER_URL_EXISTS.into());
        }
        let voters: Vec<&Record> = records.iter().filter(|record| !record.learner).collect();
        if request.is_learner {
            if records.len() - voters.len() >= self.limits.learners_max {
                return Err(failure::TOO_MANY_LEARNERS.into());
            }
        } else if self.strict() && !enough_started(&voters, true) {
            return Err(failure::MEMBER_NOT_ENOUGH_STARTED.into());
        }
        self.replicate(&records).await?;
        let mut peer_urls = request.peer_urls;
        peer_urls.sort();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_nanos());
        let id = first_eight(format!("{}{now}", peer_urls.concat()).as_bytes());
        let record = Record { id, peer_urls, learner: request.is_learner, ..Record::default() };
        let change = if request.is_learner { Change::AddLearner } else { Change::AddVoter };
        self.engine.reconfigure(change, id, Some(record.clone())).await.map_err(refused)?;
        self.settled(|records| records.iter().any(|record| record.id == id)).await;
        let (header, members) = (self.cluster_header(), self.members());
        Ok(api::MemberAddResponse { header, member: Some(message(&record)), members })
    }

    /// Starts replication on a standalone member.
    async fn replicate(&self, records: &[Record]) -> Result<(), Status> {
        if self.engine.is_replicated() {
            return Ok(());
        }
        let failed = |why: String| Status::unavailable(format!("etcdserver: {why}"));
        let replication =
            self.replication.get().ok_or_else(|| failed("this member runs without replication".into()))?;
        let identity = self.identity.lock().clone();
        let owner = Owner { member: identity.member_id, cluster: identity.cluster_id };
        replication.begin(owner, records, &identity).await.map_err(|error| failed(format!("{error:#}")))?;
        // It elects itself within a moment.
        self.engine.linearize().await.map_err(failure::status)
    }

    /// Waits briefly for a committed change to be applied locally. The cluster may now lack a quorum.
    async fn settled(&self, holds: impl Fn(&[Record]) -> bool) {
        for _ in 0..SETTLING {
            if holds(&self.engine.members()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn member_remove(&self, id: u64) -> Result<api::MemberRemoveResponse, Status> {
        let records = self.records().await?;
        let gone = records.iter().find(|record| record.id == id).ok_or(failure::MEMBER_NOT_FOUND)?;
        let left: Vec<&Record> = records.iter().filter(|r| !r.learner && r.id != id).collect();
        if left.is_empty() || (!gone.learner && self.strict() && !enough_started(&left, false)) {
            return Err(failure::MEMBER_NOT_ENOUGH_STARTED.into());
        }
        let alarms = self.engine.alarms().into_iter().filter(|alarm| alarm.member == id);
        self.engine.reconfigure(Change::Remove, id, None).await.map_err(refused)?;
        self.settled(|records| records.iter().all(|record| record.id != id)).await;
        for alarm in alarms {
            // The removal stands; a member that has removed itself can no longer write.
            if let Err(error) = self.engine.set_alarm(alarm, false).await {
                tracing::warn!(
                    alarm = ?alarm.kind,
                    member = format!("{id:x}"),
                    %error,
                    "failed to disarm an alarm of the removed etcd member"
                );
            }
        }
        let members = self.members().into_iter().filter(|member| member.id != id).collect();
        Ok(api::MemberRemoveResponse { header: self.cluster_header(), members })
    }

    pub async fn member_promote(&self, id: u64) -> Result<api::MemberPromoteResponse, Status> {
        let records = self.records().await?;
        let record = records.iter().find(|record| record.id == id).ok_or(failure::MEMBER_NOT_FOUND)?;
        if !record.learner {
            return Err(failure::MEMBER_NOT_LEARNER.into());
        }
        let voters: Vec<&Record> =
            records.iter().filter(|record| !record.learner || record.id == id).collect();
        if self.strict() && !enough_started(&voters, false) {
            return Err(failure::MEMBER_NOT_ENOUGH_STARTED.into());
        }
        let promoted = Record { learner: false, ..record.clone() };
        self.engine.reconfigure(Change::AddVoter, id, Some(promoted)).await.map_err(refused)?;
        self.settled(|records| records.iter().any(|record| record.id == id && !record.learner)).await;
        Ok(api::MemberPromoteResponse { header: self.cluster_header(), members: self.members() })
    }

    pub async fn member_update(
        &self,
        request: api::MemberUpdateRequest,
    ) -> Result<api::MemberUpdateResponse, Status> {
        let records = self.records().await?;
        let version = self.engine.meta_version();
        let there = records.iter().find(|record| record.id == request.id).ok_or(failure::MEMBER_NOT_FOUND)?;
        let taken = |record: &Record| record.peer_urls.iter().any(|url| request.peer_urls.contains(url));
        if records.iter().any(|record| record.id != request.id && taken(record)) {
            return Err(failure::PEER_URL_EXISTS.into());
        }
        let changed = Record { peer_urls: request.peer_urls, ..there.clone() };
        let written = self.engine.meta_write(Some(version), vec![changed.change()]).await;
        if written.map_err(failure::status)?.is_err() {
            return Err(Status::unavailable("etcdserver: another membership change is in progress"));
        }
        if request.id == self.header.member_id {
            self.identity.lock().peer_urls = changed.peer_urls;
        }
        Ok(api::MemberUpdateResponse { header: self.cluster_header(), members: self.members() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_urls_are_validated() {
        for (url, valid) in [
            ("http://a:1", true),
            ("https://[::1]:2", true),
            ("http://a", false),
            ("a:1", false),
            ("http://a:1/x", false),
        ] {
            assert_eq!(valid_urls(&[url.to_owned()]), valid, "{url}");
        }
        assert!(!valid_urls(&[]));
    }

    #[test]
    fn a_quorum_of_voters_must_have_started() {
        let started = Record { name: "a".into(), ..Record::default() };
        let new = Record::default();
        for (members, adding, enough) in [
            (vec![&started], true, true),
            (vec![&started, &new], true, false),
            (vec![&started, &started], true, true),
            (vec![&started, &started, &new], true, false),
            (vec![&started, &started, &started, &new], true, true),
            (vec![&started, &new], false, false),
            (vec![&started, &started, &new], false, true),
        ] {
            assert_eq!(enough_started(&members, adding), enough, "{members:?} {adding}");
        }
    }
}
