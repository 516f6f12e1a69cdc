//! Leader election on coordination Leases.
//!
//! A cluster's only server still holds its Leases, since a second one may join at any time. But it holds them for
//! [`LONE_DURATION`], which other programs wait for, and only reads them between its few renewals. That is safe
//! towards servers too: one that joins waits for the usual duration from its own first read, and by then the leader
//! has seen that it is no longer alone.

use std::future::Future;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::api::PostParams;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{Alone, Api, Client, until_renewal};

/// How long a leader that is alone holds its Lease. It renews the Lease when half of that has passed.
const LONE_DURATION: Duration = Duration::from_secs(600);

/// The lease to compete for, and the election's timing.
#[derive(Clone, Debug)]
pub struct LeaderElection {
    pub namespace: String,
    pub name: String,
    /// Unique among the candidates.
    pub identity: String,
    pub lease_duration: Duration,
    pub renew_deadline: Duration,
    pub retry_period: Duration,
    /// Must turn false before another server's candidate can first read the lease.
    pub alone: Alone,
}

impl LeaderElection {
    /// Upstream's timing: 15 s lease, 10 s to renew, 2 s between tries.
    pub fn new(
        namespace: impl Into<String>,
        name: impl Into<String>,
        identity: impl Into<String>,
    ) -> LeaderElection {
        LeaderElection {
            namespace: namespace.into(),
            name: name.into(),
            identity: identity.into(),
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
            alone: Alone::default(),
        }
    }
}

/// A candidate for a lease.
pub struct LeaderElector {
    election: LeaderElection,
    leases: Api<Lease>,
    /// The last observed lease record, and the local time at which it changed.
    observed: Option<(LeaseSpec, Instant)>,
    /// When this candidate last wrote the lease.
    written: Option<Instant>,
}

impl LeaderElector {
    pub fn new(client: &Client, election: LeaderElection) -> LeaderElector {
        let leases = client.namespaced(&election.namespace);
        LeaderElector { election, leases, observed: None, written: None }
    }

    /// Waits for the lease, then runs `lead` for as long as it is held. Returns when `lead` has ended, the lease is
    /// lost (`lead`'s token is cancelled, and `lead` awaited), or `shutdown` is cancelled; the lease is released then.
    /// Returns whether the lease was lost.
    pub async fn run<F, Fut>(mut self, shutdown: CancellationToken, lead: F) -> bool
    where
        F: FnOnce(CancellationToken) -> Fut,
        Fut: Future<Output = ()>,
    {
        while !self.try_acquire().await {
            let wait = jittered(self.election.retry_period);
            if shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
                return false;
            }
        }
        tracing::info!(lease = self.election.name, identity = self.election.identity, "leading");
        let leading = shutdown.child_token();
        let work = lead(leading.clone());
        tokio::pin!(work);
        let (lost, ended) = tokio::select! {
            () = &mut work => (false, true),
            () = self.renew() => (true, false),
            () = shutdown.cancelled() => (false, false),
        };
        leading.cancel();
        if lost {
            tracing::error!(
                lease = self.election.name,
                "failed to renew the leader election Lease; this instance is no longer the leader"
            );
            return true;
        }
        if !ended {
            work.await;
        }
        self.release().await;
        false
    }

    /// Returns once the lease could not be renewed in time.
    async fn renew(&mut self) {
        let mut renewed = Instant::now();
        loop {
            tokio::time::sleep(until_renewal(self.election.retry_period, Timestamp::now())).await;
            let deadline = renewed + self.election.renew_deadline;
            match tokio::time::timeout_at(deadline, self.try_acquire()).await {
                Ok(true) => renewed = Instant::now(),
                Ok(false) if Instant::now() < deadline => {}
                _ => return,
            }
        }
    }

    async fn try_acquire(&mut self) -> bool {
        match self.acquire_once().await {
            Ok(held) => held,
            Err(error) => {
                tracing::debug!(lease = self.election.name, %error, "lease not acquired");
                false
            }
        }
    }

    async fn acquire_once(&mut self) -> kube::Result<bool> {
        let found = self.leases.get_opt(&self.election.name).await?;

        // After the read, which may take long: being alone counts as a renewal at this time.
        let is_alone = self.election.alone.is_now() && self.election.lease_duration < LONE_DURATION;
        let duration = if is_alone { LONE_DURATION } else { self.election.lease_duration };
        let now = MicroTime(Timestamp::now());
        let mut spec = LeaseSpec {
            holder_identity: Some(self.election.identity.clone()),
            lease_duration_seconds: Some(duration.as_secs() as i32),
            acquire_time: Some(now.clone()),
            renew_time: Some(now),
            lease_transitions: Some(0),
            ..LeaseSpec::default()
        };
        let Some(mut lease) = found else {
            let lease = Lease {
                metadata: ObjectMeta {
                    name: Some(self.election.name.clone()),
                    namespace: Some(self.election.namespace.clone()),
                    ..ObjectMeta::default()
                },
                spec: Some(spec),
            };
            let lease = self.leases.create(&PostParams::default(), &lease).await?;
            self.observe(lease.spec.unwrap_or_default());
            self.written = Some(Instant::now());
            return Ok(true);
        };

        let held = lease.spec.clone().unwrap_or_default();
        self.observe(held.clone());
        let holder = held.holder_identity.as_deref().unwrap_or_default();
        let ours = holder == self.election.identity;
        let unchanged = self.observed.as_ref().map(|(_, at)| at.elapsed()).unwrap_or_default();
        if !may_take(&self.election, &held, unchanged) {
            return Ok(false);
        }

        let is_fresh = self.written.is_some_and(|at| at.elapsed() < LONE_DURATION / 2);
        if ours && is_alone && is_fresh && duration_of(&held) == LONE_DURATION {
            return Ok(true);
        }

        if ours {
            spec.acquire_time = held.acquire_time;
            spec.lease_transitions = held.lease_transitions;
        } else {
            spec.lease_transitions = Some(held.lease_transitions.unwrap_or(0).saturating_add(1));
        }
        lease.spec = Some(spec);
        let lease = self.leases.replace(&self.election.name, &PostParams::default(), &lease).await?;
        self.observe(lease.spec.unwrap_or_default());
        self.written = Some(Instant::now());
        Ok(true)
    }

    fn observe(&mut self, spec: LeaseSpec) {
        if self.observed.as_ref().is_none_or(|(known, _)| *known != spec) {
            self.observed = Some((spec, Instant::now()));
        }
    }

    /// Releases the lease, so that another candidate can acquire it immediately.
    async fn release(&mut self) {
        // A renewal that was cancelled on its way can still arrive between the read and the write.
        if matches!(self.release_once().await, Err(kube::Error::Api(status)) if status.code == 409) {
            let _ = self.release_once().await;
        }
    }

    async fn release_once(&mut self) -> kube::Result<()> {
        let Some(mut lease) = self.leases.get_opt(&self.election.name).await? else { return Ok(()) };
        let Some(spec) = &mut lease.spec else { return Ok(()) };
        if spec.holder_identity.as_deref() != Some(&self.election.identity) {
            return Ok(());
        }

        spec.holder_identity = Some(String::new());
        spec.lease_duration_seconds = Some(1);
        self.leases.replace(&self.election.name, &PostParams::default(), &lease).await.map(drop)
    }
}

/// Whether a lease seen unchanged for `unchanged` can be taken.
fn may_take(election: &LeaderElection, held: &LeaseSpec, unchanged: Duration) -> bool {
    let holder = held.holder_identity.as_deref().unwrap_or_default();
    let duration = match duration_of(held) {
        // The holder took itself for the only server. It has died, or this store was restored from its snapshot.
        LONE_DURATION if election.alone.is_possible() => election.lease_duration,
        duration => duration,
    };
    holder == election.identity || holder.is_empty() || unchanged >= duration
}

fn duration_of(held: &LeaseSpec) -> Duration {
    Duration::from_secs(held.lease_duration_seconds.unwrap_or(0).max(0) as u64)
}

fn jittered(period: Duration) -> Duration {
    period.mul_f64(1.0 + 1.2 * rand::random::<f64>())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{Ready, ready};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Poll};

    use http::{Method, Request, Response, StatusCode};
    use kube::client::Body;
    use parking_lot::Mutex;
    use serde_json::json;
    use tokio::time::sleep;

    use super::*;
    use crate::{Informers, RemoteSource};

    /// An API server where every lease is free.
    struct Free;

    impl tower::Service<Request<Body>> for Free {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            let (code, answer) = match *request.method() {
                Method::GET => {
                    (404, json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}))
                }
                _ => (201, json!({"metadata": {"name": "work"}, "spec": {"holderIdentity": "me"}})),
            };
            let mut response = Response::new(Body::from(answer.to_string().into_bytes()));
            *response.status_mut() = StatusCode::from_u16(code).unwrap_or_default();
            ready(Ok(response))
        }
    }

    #[tokio::test]
    async fn work_that_ends_at_once_on_shutdown_is_awaited_once() {
        // Which of the two is noticed first is random.
        for _ in 0..50 {
            let shutdown = CancellationToken::new();
            let kube = kube::Client::new(Free, "default");
            let source = Arc::new(RemoteSource::new(kube.clone()));
            let client = Client::new(kube, source, Informers::new(shutdown.clone()), "test");
            let elector = LeaderElector::new(&client, LeaderElection::new("kube-system", "work", "me"));
            let stop = shutdown.clone();
            let lost = elector.run(shutdown, |leading| async move {
                stop.cancel();
                leading.cancelled().await;
            });
            assert!(!lost.await);
        }
    }

    #[test]
    fn only_a_free_own_or_expired_lease_can_be_acquired() {
        let program = LeaderElection::new("kube-system", "work", "me");
        let server = LeaderElection { alone: Alone::when(|| false), ..program.clone() };
        for (election, holder, seconds, unchanged, want) in [
            (&program, "", 15, 0, true),
            (&program, "me", 15, 0, true),
            (&program, "other", 15, 14, false),
            (&program, "other", 15, 15, true),
            (&program, "other", 600, 599, false),
            (&server, "other", 600, 14, false),
            (&server, "other", 600, 15, true),
            (&server, "other", 60, 59, false),
        ] {
            let held = LeaseSpec {
                holder_identity: Some(holder.into()),
                lease_duration_seconds: Some(seconds),
                ..LeaseSpec::default()
            };
            let is_taken = may_take(election, &held, Duration::from_secs(unchanged));
            assert_eq!(is_taken, want, "{holder} {seconds} {unchanged}");
        }
    }

    /// A client of an API server with one Lease, and every version of that Lease.
    fn recording_client() -> (Client, Arc<Mutex<Vec<Lease>>>) {
        let versions = Arc::new(Mutex::new(vec![Lease::default()]));
        let stored = versions.clone();
        let serve = tower::service_fn(move |request: Request<Body>| {
            let stored = stored.clone();
            async move {
                if request.method() == Method::PUT {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    stored.lock().push(serde_json::from_slice(&body).unwrap());
                }
                let newest = serde_json::to_vec(stored.lock().last().unwrap()).unwrap();
                Ok::<_, Infallible>(Response::new(Body::from(newest)))
            }
        });
        let kube = kube::Client::new(serve, "default");
        let source = Arc::new(RemoteSource::new(kube.clone()));
        (Client::new(kube, source, Informers::new(CancellationToken::new()), "test"), versions)
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_leader_renews_rarely_and_keeps_the_lease_when_a_server_joins() {
        let (client, versions) = recording_client();
        let is_alone = Arc::new(AtomicBool::new(true));
        let start = |identity: &str, alone: Alone| {
            let election = LeaderElection { alone, ..LeaderElection::new("kube-system", "work", identity) };
            let elector = LeaderElector::new(&client, election);
            tokio::spawn(elector.run(CancellationToken::new(), CancellationToken::cancelled_owned))
        };
        let written = || -> Vec<(String, i32)> {
            let specs: Vec<LeaseSpec> =
                versions.lock().iter().filter_map(|lease| lease.spec.clone()).collect();
            let summary =
                |spec: LeaseSpec| (spec.holder_identity.unwrap(), spec.lease_duration_seconds.unwrap());
            specs.into_iter().map(summary).collect()
        };

        let flag = is_alone.clone();
        let first = start("first", Alone::when(move || flag.load(Ordering::Relaxed)));
        sleep(Duration::from_secs(1)).await;
        let outside = start("outside", Alone::default());
        sleep(Duration::from_secs(700)).await;
        assert_eq!(written(), vec![("first".to_owned(), 600); 3]);
        outside.abort();

        is_alone.store(false, Ordering::Relaxed);
        start("second", Alone::when(|| false));
        sleep(Duration::from_secs(60)).await;
        let since_joining = written().split_off(3);
        assert!(since_joining.len() >= 29, "{since_joining:?}");
        assert!(since_joining.iter().all(|(holder, seconds)| holder == "first" && *seconds == 15));

        first.abort();
        sleep(Duration::from_secs(25)).await;
        assert_eq!(written().pop(), Some(("second".to_owned(), 15)));
    }

    #[tokio::test]
    async fn a_lease_is_released_even_if_a_late_renewal_gets_in_between() {
        let writes = Arc::new(Mutex::new(Vec::new()));
        let seen = writes.clone();
        let serve = tower::service_fn(move |request: Request<Body>| {
            let seen = seen.clone();
            async move {
                let (mut code, mut answer) = (StatusCode::OK, json!({"spec": {"holderIdentity": "me"}}));
                if request.method() == Method::PUT {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    let lease: Lease = serde_json::from_slice(&body).unwrap();
                    let mut seen = seen.lock();
                    seen.push(lease.spec.unwrap().holder_identity.unwrap());
                    if seen.len() == 1 {
                        code = StatusCode::CONFLICT;
                        answer = json!({"status": "Failure", "reason": "Conflict", "code": 409});
                    }
                }
                let mut response = Response::new(Body::from(answer.to_string().into_bytes()));
                *response.status_mut() = code;
                Ok::<_, Infallible>(response)
            }
        });
        let kube = kube::Client::new(serve, "default");
        let source = Arc::new(RemoteSource::new(kube.clone()));
        let client = Client::new(kube, source, Informers::new(CancellationToken::new()), "test");

        LeaderElector::new(&client, LeaderElection::new("kube-system", "work", "me")).release().await;

        assert_eq!(*writes.lock(), ["", ""]);
    }
}
