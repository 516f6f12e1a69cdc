//! Service Lease.

use std::sync::Arc;

use storage::{Error, KeyRange};
use tonic::Status;

use super::failure::{self, status};
use super::grpc::{self, Frames, Requests};
use super::{Call, Member};
use crate::api;
use crate::auth::Identity;
use crate::auth::permission::Access;

impl Member {
    pub async fn lease_grant(
        &self,
        request: api::LeaseGrantRequest,
    ) -> Result<api::LeaseGrantResponse, Status> {
        self.check_intact()?;
        let granted = self.engine.grant(request.id, request.ttl).await.map_err(status)?;
        self.metrics.leases_granted.add(1);
        let header = self.header.message(self.engine.current_revision());
        Ok(api::LeaseGrantResponse { header, id: granted.id, ttl: granted.ttl_seconds, error: String::new() })
    }

    pub async fn lease_revoke(
        &self,
        who: &Option<Identity>,
        request: api::LeaseRevokeRequest,
    ) -> Result<api::LeaseRevokeResponse, Status> {
        self.check_intact()?;
        self.check_lease_use(who, request.id)?;
        self.engine.revoke(request.id).await.map_err(status)?;
        self.metrics.leases_revoked.add(1);
        Ok(api::LeaseRevokeResponse { header: self.header.message(self.engine.current_revision()) })
    }

    /// A user who may not write or delete a lease's keys may not keep them alive either.
    fn check_lease_use(&self, who: &Option<Identity>, lease: i64) -> Result<(), Status> {
        if !self.auth.enabled() {
            return Ok(());
        }
        self.auth.check_user(who)?;
        self.check_lease_puts(who, lease)
    }

    /// A missing lease reports a TTL of 0 rather than an error.
    pub async fn lease_renew(
        &self,
        who: &Option<Identity>,
        id: i64,
    ) -> Result<api::LeaseKeepAliveResponse, Status> {
        self.check_lease_use(who, id)?;
        let header = self.header.message(self.engine.current_revision());
        let ttl = match self.engine.renew(id).await {
            Ok(ttl) => ttl,
            Err(Error::LeaseNotFound) => 0,
            Err(error) => return Err(status(error)),
        };
        self.metrics.leases_renewed.add(1);
        Ok(api::LeaseKeepAliveResponse { header, id, ttl })
    }

    pub fn lease_keep_alive(self: &Arc<Member>, call: Call, requests: Requests) -> Frames {
        let (member, call) = (self.clone(), Arc::new(call));
        Box::pin(futures::stream::try_unfold(requests, move |mut requests| {
            let (member, call) = (member.clone(), call.clone());
            async move {
                let request = tokio::select! {
                    request = requests.next::<api::LeaseKeepAliveRequest>() => request?,
                    () = member.shutdown.cancelled() => return Err(failure::STOPPED.into()),
                };
                let Some(request) = request else { return Ok(None) };
                let answer = member.lease_renew(&member.identify(&call)?, request.id).await?;
                Ok(Some((grpc::frame(&answer), requests)))
            }
        }))
    }

    pub async fn lease_time_to_live(
        &self,
        who: &Option<Identity>,
        request: api::LeaseTimeToLiveRequest,
    ) -> Result<api::LeaseTimeToLiveResponse, Status> {
        self.auth.check_user(who)?;
        let header = self.header.message(self.engine.current_revision());
        let found = self.engine.lease_time(request.id, request.keys).await.map_err(status)?;
        for key in found.iter().flat_map(|lease| &lease.keys) {
            self.auth.check(who, Access::Read, &KeyRange::key(key.clone()))?;
        }
        Ok(match found {
            Some(lease) => api::LeaseTimeToLiveResponse {
                header,
                id: request.id,
                ttl: lease.remaining_seconds,
                granted_ttl: lease.granted_seconds,
                keys: lease.keys,
            },
            None => api::LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() },
        })
    }

    /// Lists all leases by expiry. The user must be able to read all their keys.
    pub fn lease_leases(&self, who: &Option<Identity>) -> Result<api::LeaseLeasesResponse, Status> {
        self.auth.check_user(who)?;
        let leases = self.engine.leases_by_expiry();
        if self.auth.check_admin(who).is_err() {
            for lease in leases.iter().filter_map(|id| self.engine.lease_status(*id, true)) {
                for key in lease.keys {
                    self.auth.check(who, Access::Read, &KeyRange::key(key))?;
                }
            }
        }
        Ok(api::LeaseLeasesResponse {
            header: self.header.message(self.engine.current_revision()),
            leases: leases.into_iter().map(|id| api::LeaseStatus { id }).collect(),
        })
    }
}
