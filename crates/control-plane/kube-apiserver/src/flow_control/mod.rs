//! API priority and fairness (KEP-1040): which requests run now, which wait, which are rejected.
//!
//! A request's flow schema determines its priority level and its flow. A level has a share of the server's seats; it
//! may also use seats that other levels may lend and do not use. Requests beyond that wait in the level's queues, where
//! each flow is assigned a few of them, and are dispatched so that flows get their share of the service.

pub(crate) mod bulk;
mod classes;
mod level_metrics;
mod queues;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use ::metrics::FamilyWriter;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use arc_swap::ArcSwap;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::interfaces::{Objects, RequestInfo};
use crate::metrics;
use classes::{Classes, LevelSpec};
use level_metrics::{LevelMetrics, Rejection};
use queues::{Demand, Entered, Queues};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// The maximum queue wait: a quarter of the default request timeout.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// The number of listed objects per seat.
const OBJECTS_PER_SEAT: usize = 100;
const SEATS_MAX: u32 = 10;
/// The maximum fraction of a level's seats for one request.
const SEATS_FRACTION: f64 = 0.15;

/// Concurrency limits, and whether flow schemas classify requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub enabled: bool,
    pub reading_max: u32,
    pub writing_max: u32,
}

impl Default for Config {
    fn default() -> Config {
        Config { enabled: true, reading_max: 400, writing_max: 200 }
    }
}

/// The runtime state of a priority level.
struct Level {
    name: String,
    queues: Mutex<Queues<oneshot::Sender<()>>>,
    /// Seats in use; kept outside the queues so that other levels can read it.
    executing: AtomicU32,
    nominal: AtomicU32,
    lendable: AtomicU32,
    borrows_max: AtomicU32,
}

impl Level {
    fn new(name: &str) -> Level {
        Level {
            name: name.to_owned(),
            queues: Mutex::new(Queues::default()),
            executing: AtomicU32::new(0),
            nominal: AtomicU32::new(0),
            lendable: AtomicU32::new(0),
            borrows_max: AtomicU32::new(0),
        }
    }

    fn set(&self, spec: &LevelSpec) {
        self.nominal.store(spec.nominal, Ordering::Relaxed);
        self.lendable.store(spec.lendable, Ordering::Relaxed);
        self.borrows_max.store(spec.borrows_max, Ordering::Relaxed);
        self.queues.lock().set(spec.queues, spec.hand_size, spec.queue_length_max, spec.nominal);
    }
}

/// The flow schemas and their priority levels.
struct State {
    revisions: [u64; 2],
    classes: Classes,
    levels: HashMap<String, Arc<Level>>,
    /// Metrics by flow schema name.
    level_metrics: HashMap<String, Arc<LevelMetrics>>,
}

impl State {
    /// The level's current seat limit: its own seats, plus other levels' lendable seats that are neither used nor lent.
    fn limit(&self, level: &Level) -> u32 {
        let of = |n: &AtomicU32| n.load(Ordering::Relaxed);
        let (mut free, mut lent) = (0u32, 0u32);
        for other in self.levels.values().filter(|l| !std::ptr::eq(&***l, level)) {
            let (nominal, executing) = (of(&other.nominal), of(&other.executing));
            free += of(&other.lendable).min(nominal.saturating_sub(executing));
            lent += executing.saturating_sub(nominal);
        }
        of(&level.nominal) + free.saturating_sub(lent).min(of(&level.borrows_max))
    }
}

pub struct FlowControl {
    config: Config,
    objects: Arc<dyn Objects>,
    changes: [watch::Receiver<u64>; 2],
    state: ArcSwap<State>,
    reloading: Mutex<()>,
    families: level_metrics::Families,
}

/// How a request was classified, as in the response's headers.
#[derive(Clone)]
pub struct Ids {
    pub schema: HeaderValue,
    pub level: HeaderValue,
}

/// The seats of an executing request; released on drop.
pub struct Permit {
    control: Arc<FlowControl>,
    level: Arc<Level>,
    level_metrics: Arc<LevelMetrics>,
    queue: Option<usize>,
    seats: u32,
    since: Instant,
    waited: Duration,
    /// Whether the request is exempt, and so holds no seats.
    exempt: bool,
    turn: Option<Turn>,
}

/// The right of a list or a new watch to send its objects; released on drop. Unlike seats, it lasts while the client
/// reads.
pub struct Turn {
    control: Arc<FlowControl>,
    level: Arc<Level>,
    /// `None` in a level without queues, which does not limit turns.
    queue: Option<usize>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Some(queue) = self.queue else { return };
        self.level.queues.lock().end_turn(queue);
        self.control.dispatch_at(&self.control.state.load(), &self.level);
    }
}

impl Permit {
    /// Time spent queued.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// The turn of a list or watch, unless it is exempt.
    pub fn take_turn(&mut self) -> Option<Turn> {
        self.turn.take()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.level_metrics.ended(self.seats, self.since.elapsed());
        if self.exempt {
            return;
        }
        self.level.executing.fetch_sub(self.seats, Ordering::AcqRel);
        if let Some(queue) = self.queue {
            self.level.queues.lock().done(queue, self.seats, self.since.elapsed());
        }
        self.control.dispatch(&self.level);
    }
}

impl FlowControl {
    pub fn new(config: Config, objects: Arc<dyn Objects>, families: &metrics::Families) -> Arc<FlowControl> {
        let changes =
            ["prioritylevelconfigurations", "flowschemas"].map(|resource| objects.changes(GROUP, resource));
        let state = State {
            revisions: [u64::MAX; 2],
            classes: Classes::default(),
            levels: HashMap::new(),
            level_metrics: HashMap::new(),
        };
        Arc::new(FlowControl {
            config,
            objects,
            changes,
            state: ArcSwap::from_pointee(state),
            reloading: Mutex::new(()),
            families: level_metrics::Families::new(families),
        })
    }

    /// Whether requests are counted under this flow schema.
    pub fn has_schema(&self, name: &str) -> bool {
        // A reload registers the series of a new schema before it publishes the state.
        self.reloading.is_locked() || self.state.load().level_metrics.contains_key(name)
    }

    pub fn is_on(&self) -> bool {
        self.config.enabled
    }

    fn revisions(&self) -> [u64; 2] {
        [*self.changes[0].borrow(), *self.changes[1].borrow()]
    }

    /// The state, rebuilt when schemas or levels have changed.
    fn state(&self) -> Arc<State> {
        let state = self.state.load_full();
        let revisions = self.revisions();
        if state.revisions == revisions {
            return state;
        }
        let _one = self.reloading.lock();
        let old = self.state.load_full();
        if old.revisions == revisions {
            return old;
        }
        let total = self.config.reading_max + self.config.writing_max;
        let values = |resource: &str| -> Vec<serde_json::Value> {
            self.objects.list(GROUP, resource, None).iter().filter_map(|o| o.to_value().ok()).collect()
        };
        let classes = Classes::new(&values("flowschemas"), &values("prioritylevelconfigurations"), total);
        let mut levels = HashMap::new();
        for (name, spec) in &classes.levels {
            let level = old.levels.get(name).cloned().unwrap_or_else(|| Arc::new(Level::new(name)));
            level.set(spec);
            levels.insert(name.clone(), level);
        }
        let level_metrics = classes.names().map(|(schema, level)| {
            let known = old.level_metrics.get(schema).filter(|known| known.is_of(level));
            let level_metrics = known.cloned().unwrap_or_else(|| Arc::new(self.families.of(schema, level)));
            (schema.to_owned(), level_metrics)
        });
        let level_metrics = level_metrics.collect();
        let fresh = Arc::new(State { revisions, classes, levels, level_metrics });
        self.state.store(fresh.clone());

        // A level may have gained seats.
        for level in fresh.levels.values() {
            self.dispatch_at(&fresh, level);
        }
        fresh
    }

    /// Waits until the request may run. `objects` is how many it may have to scan.
    pub async fn admit(
        self: &Arc<Self>,
        user: &UserInfo,
        info: &RequestInfo,
        objects: usize,
    ) -> (Option<Ids>, Result<Option<Permit>, Status>) {
        let state = self.state();
        let Some(class) = state.classes.classify(user, info) else {
            // Requests cannot be classified until the default schemas exist.
            return (None, Ok(None));
        };
        let ids = Some(class.ids.clone());
        let Some(level) = state.levels.get(&class.level) else { return (ids, Ok(None)) };
        let Some(level_metrics) = state.level_metrics.get(class.name()) else { return (ids, Ok(None)) };
        if state.classes.levels.get(&class.level).is_some_and(|l| l.exempt) {
            return (
                ids,
                Ok(Some(self.permit(level, level_metrics, None, Demand::Seats(1), Duration::ZERO, true))),
            );
        }
        let nominal = level.nominal.load(Ordering::Relaxed);
        let most = ((f64::from(nominal) * SEATS_FRACTION) as u32).clamp(1, SEATS_MAX);
        let seats = u32::try_from(objects.div_ceil(OBJECTS_PER_SEAT)).unwrap_or(u32::MAX).clamp(1, most);
        let demand = match info.verb.as_str() {
            "watch" => Demand::Watch,
            "list" => Demand::List(seats),
            _ => Demand::Seats(seats),
        };
        let flow = class.flow(user, info);
        (ids, Box::pin(self.enter(&state, level, level_metrics, demand, flow)).await.map(Some))
    }

    fn permit(
        self: &Arc<Self>,
        level: &Arc<Level>,
        level_metrics: &Arc<LevelMetrics>,
        queue: Option<usize>,
        demand: Demand,
        waited: Duration,
        exempt: bool,
    ) -> Permit {
        let seats = demand.seats();
        level_metrics.began(seats, waited);

        let turn = demand.needs_turn().then(|| Turn { control: self.clone(), level: level.clone(), queue });
        let (control, level, level_metrics) = (self.clone(), level.clone(), level_metrics.clone());
        Permit { control, level, level_metrics, queue, seats, since: Instant::now(), waited, exempt, turn }
    }

    async fn enter(
        self: &Arc<Self>,
        state: &Arc<State>,
        level: &Arc<Level>,
        level_metrics: &Arc<LevelMetrics>,
        demand: Demand,
        flow: u64,
    ) -> Result<Permit, Status> {
        let (since, seats) = (Instant::now(), demand.seats());
        let permit = |queue| self.permit(level, level_metrics, queue, demand, since.elapsed(), false);
        let (receiver, queue, has_room) = {
            let mut queues = level.queues.lock();
            let limit = state.limit(level);
            let executing = level.executing.load(Ordering::Acquire);
            let idle = executing == 0 || executing + seats <= limit;
            let (sender, receiver) = oneshot::channel();
            match queues.enter(flow, demand, idle, sender) {
                Entered::Runs(queue) => {
                    level.executing.fetch_add(seats, Ordering::AcqRel);
                    drop(queues);
                    return Ok(permit(queue));
                }
                Entered::Waits(queue) => (receiver, queue, idle),
                Entered::Full => {
                    drop(queues);
                    // A level without queues rejects for its concurrency limit, not for a full queue.
                    let none = state.classes.levels.get(&level.name).is_some_and(|l| l.queues == 0);
                    level_metrics.rejected(if none { Rejection::Limit } else { Rejection::Full }, None);
                    return Err(refusal());
                }
            }
        };
        level_metrics.waits(seats);
        if has_room {
            // The requests ahead of this one may wait only for turns.
            self.dispatch_at(state, level);
        }

        // Cancellation drops the receiver, and releases any seats dispatched concurrently.
        let mut waiting = Waiting {
            control: self.clone(),
            level: level.clone(),
            level_metrics: level_metrics.clone(),
            queue,
            demand,
            receiver: Some(receiver),
        };
        let outcome = match &mut waiting.receiver {
            Some(receiver) => tokio::time::timeout(WAIT_MAX, receiver).await,
            None => return Err(refusal()),
        };
        match outcome {
            Ok(Ok(())) => {
                waiting.receiver = None;
                Ok(permit(Some(queue)))
            }
            Ok(Err(_)) => {
                level_metrics.rejected(Rejection::Full, Some(since.elapsed()));
                Err(refusal())
            }
            Err(_) => {
                level_metrics.rejected(Rejection::TimeOut, Some(since.elapsed()));
                Err(refusal())
            }
        }
    }

    /// Dispatches queued requests while seats are free: first for `level`, then for levels that borrow.
    fn dispatch(&self, level: &Arc<Level>) {
        let state = self.state.load_full();
        self.dispatch_at(&state, level);
        for other in state.levels.values().filter(|l| !Arc::ptr_eq(l, level)) {
            self.dispatch_at(&state, other);
        }
    }

    fn dispatch_at(&self, state: &State, level: &Level) {
        let mut queues = level.queues.lock();
        while queues.waiting() > 0 {
            let limit = state.limit(level);
            let executing = level.executing.load(Ordering::Acquire);
            let fits = |seats: u32| executing == 0 || executing + seats <= limit;
            let Some((queue, demand, sender)) = queues.next(fits) else { return };
            let seats = demand.seats();
            level.executing.fetch_add(seats, Ordering::AcqRel);
            if sender.send(()).is_err() {
                // The queued request was cancelled.
                level.executing.fetch_sub(seats, Ordering::AcqRel);
                queues.cancel(queue, demand);
            }
        }
    }

    /// Renders the levels' current seats; request outcomes are counted in the metric families.
    pub fn render(&self, out: &mut String) {
        let state = self.state.load_full();
        let mut levels: Vec<&Arc<Level>> = state.levels.values().collect();
        levels.sort_by(|a, b| a.name.cmp(&b.name));
        let of = |n: &AtomicU32| n.load(Ordering::Relaxed);
        let mut family = |name: &str, help: &str, value: &dyn Fn(&Level) -> u32| {
            let name = format!("apiserver_flowcontrol_{name}");
            let mut writer = FamilyWriter::new(out, &name, "gauge", &format!("[ALPHA] {help}"));
            for level in &levels {
                writer.sample(&[("priority_level", &*level.name)], value(level));
            }
        };
        let lower = |l: &Level| of(&l.nominal).saturating_sub(of(&l.lendable));
        let upper = |l: &Level| of(&l.nominal).saturating_add(of(&l.borrows_max));
        family("nominal_limit_seats", "Nominal seat limit of a priority level.", &|l| of(&l.nominal));
        family("lower_limit_seats", "Lower seat limit of a priority level, after maximum lending.", &lower);
        family("upper_limit_seats", "Upper seat limit of a priority level, after maximum borrowing.", &upper);
        family("current_limit_seats", "Current seat limit of a priority level.", &|l| state.limit(l));
    }
}

fn refusal() -> Status {
    Status::too_many_requests("Too many requests, please try again later.", 1)
}

/// A queued request, which may be cancelled at any time.
struct Waiting {
    control: Arc<FlowControl>,
    level: Arc<Level>,
    level_metrics: Arc<LevelMetrics>,
    queue: usize,
    demand: Demand,
    receiver: Option<oneshot::Receiver<()>>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.level_metrics.waits_no_more(self.demand.seats());
        let Some(mut receiver) = self.receiver.take() else { return };
        receiver.close();
        // Dispatched and cancelled concurrently: release the seats.
        if receiver.try_recv().is_ok() {
            self.level.executing.fetch_sub(self.demand.seats(), Ordering::AcqRel);
            self.level.queues.lock().cancel(self.queue, self.demand);
        } else {
            self.level.queues.lock().sweep(self.queue, |sender| sender.is_closed());
        }
        // Narrower requests may have waited behind this one.
        self.control.dispatch(&self.level);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::testing::FakeObjects;
    use serde_json::json;

    fn control(queue_length: u32) -> Arc<FlowControl> {
        let objects = Arc::new(FakeObjects::default());
        for (name, shares, response) in [
            (
                "small",
                1,
                json!({"type": "Queue", "queuing": {"queues": 2, "handSize": 1, "queueLengthLimit": queue_length}}),
            ),
            ("strict", 1, json!({"type": "Reject"})),
        ] {
            let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": 0, "borrowingLimitPercent": 0,
                "limitResponse": response});
            objects.put(GROUP, "prioritylevelconfigurations",
                json!({"metadata": {"name": name, "uid": name}, "spec": {"type": "Limited", "limited": limited}}));
            let rule = json!({"subjects": [{"kind": "User", "user": {"name": name}}],
                "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}]});
            objects.put(GROUP, "flowschemas", json!({"metadata": {"name": name, "uid": format!("s-{name}")},
                "spec": {"matchingPrecedence": 1, "priorityLevelConfiguration": {"name": name}, "rules": [rule]}}));
        }
        let families = metrics::Families::default();
        FlowControl::new(Config { enabled: true, reading_max: 2, writing_max: 2 }, objects, &families)
    }

    fn info() -> RequestInfo {
        RequestInfo {
            verb: "get".into(),
            is_resource: true,
            resource: "pods".into(),
            namespace: "a".into(),
            ..RequestInfo::default()
        }
    }

    #[tokio::test]
    async fn full_levels_queue_or_reject() {
        let control = control(1);
        let (strict, small) = (UserInfo::new("strict", &[]), UserInfo::new("small", &[]));
        let info = info();
        let (ids, first) = control.admit(&strict, &info, 1).await;
        assert_eq!(ids.unwrap().level, "strict");
        let second = control.admit(&strict, &info, 1).await.1.unwrap();
        let refused = control.admit(&strict, &info, 1).await.1.err().unwrap();
        assert_eq!((refused.code, refused.reason.as_str()), (429, "TooManyRequests"));
        drop(first);
        assert!(control.admit(&strict, &info, 1).await.1.is_ok());
        drop(second);

        let held = [
            control.admit(&small, &info, 1).await.1.unwrap(),
            control.admit(&small, &info, 1).await.1.unwrap(),
        ];
        let waiting = tokio::spawn({
            let (control, small, info) = (control.clone(), small.clone(), info.clone());
            async move { control.admit(&small, &info, 1).await.1.is_ok() }
        });
        let level = control.state().levels["small"].clone();
        while level.queues.lock().waiting() == 0 {
            tokio::task::yield_now().await;
        }
        // The flow's only queue has length one and is full.
        assert!(control.admit(&small, &info, 1).await.1.is_err());
        drop(held);
        assert!(waiting.await.unwrap());
        assert_eq!(level.executing.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn cancelled_requests_take_no_seat() {
        let control = control(5);
        let small = UserInfo::new("small", &[]);
        let info = info();
        let held = [
            control.admit(&small, &info, 1).await.1.unwrap(),
            control.admit(&small, &info, 1).await.1.unwrap(),
        ];
        {
            let waiting = control.admit(&small, &info, 1);
            tokio::pin!(waiting);
            assert!(futures::poll!(&mut waiting).is_pending());
        }
        let level = control.state().levels["small"].clone();
        assert_eq!(level.queues.lock().waiting(), 0);
        drop(held);
        assert_eq!(level.executing.load(Ordering::Relaxed), 0);
        let mut text = String::new();
        control.render(&mut text);
        assert!(
            text.contains("apiserver_flowcontrol_nominal_limit_seats{priority_level=\"small\"} 2"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn a_list_that_is_cancelled_as_it_gets_its_turn_gives_the_turn_back() {
        let control = control(5);
        let small = UserInfo::new("small", &[]);
        let list = RequestInfo { verb: "list".into(), ..info() };
        let turn = control.admit(&small, &list, 1).await.1.unwrap().unwrap().take_turn();

        let mut cancelled = Box::pin(control.admit(&small, &list, 1));
        assert!(futures::poll!(&mut cancelled).is_pending());
        drop(turn);
        drop(cancelled);

        assert!(futures::poll!(Box::pin(control.admit(&small, &list, 1))).is_ready());
    }

    #[tokio::test]
    async fn a_request_runs_when_the_wider_one_ahead_of_it_is_cancelled() {
        let control = control(5);
        let state = control.state();
        let enter = |seats| {
            Box::pin(control.enter(
                &state,
                &state.levels["small"],
                &state.level_metrics["small"],
                Demand::Seats(seats),
                0,
            ))
        };
        let _running = enter(1).await.unwrap();
        let mut wide = enter(2);
        let mut narrow = enter(1);
        assert!(futures::poll!(&mut wide).is_pending() && futures::poll!(&mut narrow).is_pending());

        drop(wide);
        assert!(narrow.await.is_ok());
    }
}
