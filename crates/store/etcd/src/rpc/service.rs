//! Routes gRPC paths to their handlers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
use tonic::{Code, Status};

use super::auth::unknown;
use super::grpc::{self, Body, Requests, decode, frame};
use super::{Call, Member};
use crate::api;

/// The maximum number of keys in a range read that runs on the connection's task.
const SHORT_RANGE_KEYS_MAX: i64 = 256;

/// Whether a range may read any amount.
fn may_be_long(request: &api::RangeRequest) -> bool {
    let limited = (1..=SHORT_RANGE_KEYS_MAX).contains(&request.limit);
    !request.range_end.is_empty() && !limited
}

/// The messages of a call that has one request.
fn encode(message: &impl Message) -> Result<Bytes, Status> {
    Ok(frame(message))
}

impl Member {
    /// Answers a gRPC call.
    pub async fn call(
        self: Arc<Member>,
        request: Request<Incoming>,
        common_name: Option<Arc<str>>,
    ) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path();
        let needs_leader = parts.headers.get("hasleader").is_some_and(|value| value == "true");
        if needs_leader && self.is_leaderless() {
            return grpc::response(Err(super::failure::NO_LEADER.into()));
        }
        let requests = Requests::new(body, self.message_bytes_max()).counted(self.clone());
        let answer = match path {
            "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/Txn" => {
                // The caller's credentials are not needed while authentication is disabled.
                let known = self.auth.enabled().then(|| Call::new(&parts.headers, common_name));
                if let Some(call) = &known {
                    self.learn_token(call).await;
                }
                self.key_value_call(path, known.unwrap_or_default(), requests).await.map(Body::Unary)
            }
            _ => {
                let call = Call::new(&parts.headers, common_name);
                self.learn_token(&call).await;
                Box::pin(self.clone().other_call(path, call, requests)).await
            }
        };
        let answer = match answer {
            Ok(Body::Stream(frames)) if needs_leader => Ok(Body::Stream(self.while_led(frames))),
            answer => answer,
        };
        if let Ok(Body::Unary(bytes)) = &answer {
            self.metrics.sent_bytes.add(bytes.len() as u64);
        }
        self.metrics.handled(path, answer.as_ref().err().map_or(Code::Ok, Status::code));
        grpc::response(answer)
    }

    fn is_leaderless(&self) -> bool {
        self.engine.is_replicated() && self.engine.lead().leader == 0
    }

    /// Ends a stream when no leader has been known for three election timeouts, as etcd does for clients that ask for it.
    fn while_led(self: &Arc<Member>, frames: grpc::Frames) -> grpc::Frames {
        let member = self.clone();
        let lost = Box::pin(async move {
            let max_wait = 3 * member.replication.get().map_or(Duration::from_secs(1), |r| r.election());
            let mut leadership = member.engine.leadership();
            while leadership.wait_for(|now| now.leader == 0 && now.term > 0).await.is_ok() {
                let found = leadership.wait_for(|now| now.leader != 0);
                if tokio::time::timeout(max_wait, found).await.is_err() {
                    return;
                }
            }
            std::future::pending().await
        });
        Box::pin(futures::stream::unfold(Some((frames, lost)), |state| async move {
            let (mut frames, mut lost) = state?;
            tokio::select! {
                frame = frames.next() => frame.map(|frame| (frame, Some((frames, lost)))),
                () = &mut lost => Some((Err(super::failure::NO_LEADER.into()), None)),
            }
        }))
    }

    /// The hot-path calls, whose futures are not boxed.
    async fn key_value_call(
        self: &Arc<Member>,
        path: &str,
        call: Call,
        mut requests: Requests,
    ) -> Result<Bytes, Status> {
        if path != "/etcdserverpb.KV/Range" && self.is_learner() {
            return Err(super::failure::LEARNER_NOT_SUPPORTED.into());
        }
        match path {
            "/etcdserverpb.KV/Put" => {
                let request = requests.one().await?;
                self.put(self.identify(&call)?, request).await
            }
            "/etcdserverpb.KV/Range" => {
                let request: api::RangeRequest = requests.one().await?;
                if !request.serializable && self.is_learner() {
                    return Err(super::failure::LEARNER_NOT_SUPPORTED.into());
                }
                let who = self.identify(&call)?;
                if !may_be_long(&request) {
                    return self.range(who, request).await;
                }
                // The connection's other calls do not wait for it.
                let member = self.clone();
                let ranging = tokio::spawn(async move { member.range(who, request).await });
                ranging.await.map_err(|e| Status::internal(e.to_string()))?
            }
            _ => {
                let request = requests.one().await?;
                self.txn(self.identify(&call)?, request).await
            }
        }
    }

    async fn other_call(
        self: Arc<Member>,
        path: &str,
        call: Call,
        mut requests: Requests,
    ) -> Result<Body, Status> {
        let Some((service, method)) = path.strip_prefix('/').and_then(|p| p.split_once('/')) else {
            return Err(Status::unimplemented(format!("malformed method name: {path:?}")));
        };
        let for_learners =
            matches!(method, "Status" | "Snapshot" | "HashKV" | "Hash" | "Defragment" | "Check");
        if !for_learners && self.is_learner() {
            return Err(super::failure::LEARNER_NOT_SUPPORTED.into());
        }
        match (service, method) {
            ("etcdserverpb.Watch", "Watch") => return Ok(Body::Stream(self.watch(call, requests))),
            ("etcdserverpb.Lease", "LeaseKeepAlive") => {
                return Ok(Body::Stream(self.lease_keep_alive(call, requests)));
            }
            ("grpc.health.v1.Health", "Watch") => return Err(unknown(service, method)),
            _ => {}
        }
        let body = match std::future::poll_fn(|cx| requests.poll_next(cx)).await? {
            Some(body) => body,
            None => return Err(Status::internal("the call carried no message")),
        };
        match (service, method) {
            ("etcdserverpb.Maintenance", "Snapshot") => {
                self.auth.check_admin(&self.identify(&call)?)?;
                Ok(Body::Stream(self.snapshot()))
            }
            ("v3electionpb.Election", "Observe") => {
                let request: api::LeaderRequest = decode(&body)?;
                self.may_observe(&self.identify(&call)?, &request.name)?;
                Ok(Body::Stream(self.observe(request.name)))
            }
            _ => self.unary(service, method, &call, &body).await.map(Body::Unary),
        }
    }

    /// Handles a unary call. The JSON gateway uses this too.
    pub async fn unary(
        self: &Arc<Member>,
        service: &str,
        method: &str,
        call: &Call,
        body: &[u8],
    ) -> Result<Bytes, Status> {
        match (service, method) {
            ("etcdserverpb.Auth", "Authenticate") => self.auth_call(method, None, body).await,
            ("etcdserverpb.Auth", _) => self.auth_call(method, self.identify(call)?, body).await,
            ("etcdserverpb.KV", "Range") => self.range(self.identify(call)?, decode(body)?).await,
            ("etcdserverpb.KV", "Put") => self.put(self.identify(call)?, decode(body)?).await,
            ("etcdserverpb.KV", "DeleteRange") => {
                self.delete_range(self.identify(call)?, decode(body)?).await
            }
            ("etcdserverpb.KV", "Txn") => self.txn(self.identify(call)?, decode(body)?).await,
            ("etcdserverpb.KV", "Compact") => {
                self.auth.check_admin(&self.identify(call)?)?;
                encode(&self.compact(decode(body)?).await?)
            }
            ("etcdserverpb.Lease", "LeaseGrant") => {
                self.auth.check_user(&self.identify(call)?)?;
                encode(&self.lease_grant(decode(body)?).await?)
            }
            ("etcdserverpb.Lease", "LeaseRevoke") => {
                encode(&self.lease_revoke(&self.identify(call)?, decode(body)?).await?)
            }
            ("etcdserverpb.Lease", "LeaseTimeToLive") => {
                encode(&self.lease_time_to_live(&self.identify(call)?, decode(body)?).await?)
            }
            ("etcdserverpb.Lease", "LeaseLeases") => encode(&self.lease_leases(&self.identify(call)?)?),
            ("etcdserverpb.Cluster", _) => self.cluster_call(method, call, body).await,
            ("etcdserverpb.Maintenance", _) => self.maintenance_call(method, call, body).await,
            ("v3lockpb.Lock" | "v3electionpb.Election", _) => {
                // etcd serves these as a client of itself, whose errors lose their code on the way.
                let lost = |status: Status| match status.code() {
                    Code::Unimplemented | Code::Internal | Code::Unavailable => status,
                    _ => Status::unknown(status.message()),
                };
                self.recipe_call(method, call, body).await.map_err(lost)
            }
            ("grpc.health.v1.Health", "Check") => {
                let request: api::HealthCheckRequest = decode(body)?;
                if !request.service.is_empty() {
                    return Err(Status::not_found("unknown service"));
                }
                encode(&self.health_check())
            }
            (
                "etcdserverpb.KV" | "etcdserverpb.Watch" | "etcdserverpb.Lease" | "grpc.health.v1.Health",
                _,
            ) => Err(unknown(service, method)),
            _ => Err(Status::unimplemented(format!("unknown service {service}"))),
        }
    }

    async fn recipe_call(
        self: &Arc<Member>,
        method: &str,
        call: &Call,
        body: &[u8],
    ) -> Result<Bytes, Status> {
        let who = self.identify(call)?;
        self.auth.check_user(&who)?;
        match method {
            "Lock" => encode(&self.lock(who, decode(body)?).await?),
            "Unlock" => encode(&self.unlock(who, decode(body)?).await?),
            "Campaign" => encode(&self.campaign(who, decode(body)?).await?),
            "Proclaim" => encode(&self.proclaim(who, decode(body)?).await?),
            "Leader" => encode(&self.leader(who, decode(body)?).await?),
            "Resign" => encode(&self.resign(who, decode(body)?).await?),
            _ => Err(unknown("v3lockpb.Lock", method)),
        }
    }

    async fn cluster_call(&self, method: &str, call: &Call, body: &[u8]) -> Result<Bytes, Status> {
        let who = self.identify(call)?;
        match method {
            "MemberList" => self.auth.check_user(&who)?,
            _ => self.auth.check_admin(&who)?,
        }
        match method {
            "MemberList" => {
                encode(&self.member_list(decode::<api::MemberListRequest>(body)?.linearizable).await?)
            }
            "MemberAdd" => encode(&self.member_add(decode(body)?).await?),
            "MemberRemove" => {
                encode(&self.member_remove(decode::<api::MemberRemoveRequest>(body)?.id).await?)
            }
            "MemberPromote" => {
                encode(&self.member_promote(decode::<api::MemberPromoteRequest>(body)?.id).await?)
            }
            "MemberUpdate" => encode(&self.member_update(decode(body)?).await?),
            _ => Err(unknown("etcdserverpb.Cluster", method)),
        }
    }

    async fn maintenance_call(&self, method: &str, call: &Call, body: &[u8]) -> Result<Bytes, Status> {
        let who = self.identify(call)?;
        match method {
            "Status" => self.auth.check_user(&who)?,
            // Authorization of Alarm depends on the requested action.
            "Alarm" => {}
            _ => self.auth.check_admin(&who)?,
        }
        match method {
            "Alarm" => encode(&self.alarm(&who, decode(body)?).await?),
            "Status" => encode(&self.status()),
            "Defragment" => encode(&self.defragment().await?),
            "Hash" => encode(&self.hash().await?),
            "HashKV" => encode(&self.hash_kv(decode::<api::HashKvRequest>(body)?.revision).await?),
            "MoveLeader" => {
                encode(&self.move_leader(decode::<api::MoveLeaderRequest>(body)?.target_id).await?)
            }
            "Downgrade" => encode(&self.downgrade(&decode(body)?)?),
            _ => Err(unknown("etcdserverpb.Maintenance", method)),
        }
    }
}
