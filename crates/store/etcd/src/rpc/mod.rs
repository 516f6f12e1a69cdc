//! etcd's v3 API over the engine: one file per service, and what they share.
//!
//! The path of a put: the connection's task decodes the request once (key and value get their own allocations, which the store
//! then keeps), hands it to the log and sleeps; woken with the outcome it writes one frame of some 30 bytes. A range copies
//! each key-value once, from the store's shared memory into the frame. An event is encoded once for all watchers ([`feed`]).

pub mod auth;
pub mod cluster;
pub mod convert;
pub mod election;
pub mod feed;
pub mod grpc;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
mod metrics;
pub mod service;
pub mod validate;
pub mod watch;
pub mod wire;

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::Engine;
use crate::auth::{Auth, Identity};
use crate::cluster::{Replication, Role};
use crate::counters::Metrics;
pub use crate::failure;
pub use crate::version::{CLUSTER_VERSION, VERSION};
use feed::Feed;
use wire::Header;

/// The limits of a member.
#[derive(Clone, Debug)]
pub struct Limits {
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    /// 0: no limit.
    pub quota_bytes: u64,
    pub progress_interval: Duration,
    /// Whether a client certificate's common name is a user.
    pub certificate_users: bool,
    /// Learners that the cluster may have at a time.
    pub learners_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            request_bytes_max: 3 << 19,
            txn_ops_max: 128,
            quota_bytes: 2 << 30,
            progress_interval: Duration::from_secs(600),
            certificate_users: false,
            learners_max: 1,
        }
    }
}

/// How long a stopping member waits for the leadership transfer, beyond the three round trips that it takes.
const HAND_OVER: Duration = Duration::from_millis(500);

/// Bytes beyond the largest request that a message may have, as gRPC's own limit in etcd.
const REQUEST_OVERHEAD: usize = 512 << 10;

/// A cluster member, possibly the only one.
pub struct Member {
    pub engine: Engine,
    pub auth: Auth,
    pub feed: Arc<Feed>,
    pub header: Header,
    pub limits: Limits,
    pub metrics: Arc<Metrics>,
    /// The scratch directory for outgoing snapshots.
    pub directory: PathBuf,
    pub identity: Mutex<cluster::Identity>,
    /// Starts replication when this member gets peers.
    pub replication: OnceLock<Arc<Replication>>,
    pub defragmenting: AtomicBool,
    pub shutdown: CancellationToken,
}

/// The metadata of a call.
#[derive(Clone, Debug, Default)]
pub struct Call {
    pub token: Option<String>,
    /// The common name of a verified client certificate.
    pub common_name: Option<Arc<str>>,
}

impl Call {
    pub fn new(headers: &HeaderMap, common_name: Option<Arc<str>>) -> Call {
        let text = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
        Call { token: text("token").or_else(|| text("authorization")).map(str::to_owned), common_name }
    }
}

impl Member {
    pub fn new(
        engine: Engine,
        auth: Auth,
        identity: cluster::Identity,
        limits: Limits,
        directory: PathBuf,
        shutdown: CancellationToken,
    ) -> Arc<Member> {
        let header = Header::new(identity.cluster_id, identity.member_id, 1);
        let member = Arc::new(Member {
            feed: Feed::new(engine.clone()),
            header,
            limits,
            metrics: engine.metrics().clone(),
            directory,
            identity: Mutex::new(identity),
            replication: OnceLock::new(),
            defragmenting: AtomicBool::new(false),
            shutdown,
            auth,
            engine,
        });
        let weak = Arc::downgrade(&member);
        member.engine.answer_also(move |request| {
            let token = request["token"].as_str()?;
            Some(serde_json::json!({ "user": weak.upgrade()?.auth.tokens().owner(token) }))
        });
        member
    }

    /// Bytes of the largest message that is decoded at all.
    pub fn message_bytes_max(&self) -> usize {
        self.limits.request_bytes_max + REQUEST_OVERHEAD
    }

    /// Tracks leadership, for as long as the engine runs.
    pub async fn follow_terms(&self) {
        let mut leadership = self.engine.leadership();
        let mut leader = 0;
        loop {
            let now = *leadership.borrow_and_update();
            if now.term > 0 {
                self.header.set_raft_term(now.term);
            }
            if now.leader != leader && now.leader != 0 {
                leader = now.leader;
                self.metrics.leader_changes.add(1);
            }
            if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Transfers leadership to another member whose data is intact, if possible.
    pub async fn hand_over(&self) {
        let others = self.engine.members().into_iter().filter(|other| {
            !other.learner && other.id != self.header.member_id && !self.engine.has_corrupt_alarm(other.id)
        });
        for other in others {
            let handing = self.engine.transfer_lead(other.id);
            let limit = HAND_OVER + 3 * self.engine.round_trip(other.id).unwrap_or_default();
            if let Ok(Ok(())) = tokio::time::timeout(limit, handing).await {
                return;
            }
        }
    }

    /// A learner serves only serializable reads.
    pub fn is_learner(&self) -> bool {
        self.engine.is_replicated() && self.engine.lead().role == Role::Learner
    }

    /// Looks up an unknown token at the other members, one of which may have issued it.
    async fn learn_token(&self, call: &Call) {
        let Some(token) = call.token.as_deref() else { return };
        if !self.engine.is_replicated() || !self.auth.enabled() || !self.auth.tokens().is_strange(token) {
            return;
        }
        let answers = self.engine.ask_others(&serde_json::json!({ "token": token })).await;
        if let Some(user) = answers.iter().find_map(|answer| answer["user"].as_str()) {
            self.auth.tokens().adopt(token, user);
        }
    }

    /// The caller's identity, when authentication is enabled.
    pub fn identify(&self, call: &Call) -> Result<Option<Identity>, Status> {
        let common_name = call.common_name.as_deref().filter(|_| self.limits.certificate_users);
        Ok(self.auth.identify(call.token.as_deref(), common_name)?)
    }

    /// Rejects writes while the data is corrupt.
    fn check_intact(&self) -> Result<(), Status> {
        if self.engine.is_corrupt() { Err(failure::CORRUPT.into()) } else { Ok(()) }
    }

    /// Refuses a request that etcd's log would refuse: its entry is a little longer than the message.
    fn check_size(&self, message_bytes: usize) -> Result<(), Status> {
        const ENTRY_OVERHEAD: usize = 18;
        if message_bytes + ENTRY_OVERHEAD > self.limits.request_bytes_max {
            return Err(failure::REQUEST_TOO_LARGE.into());
        }
        Ok(())
    }
}
