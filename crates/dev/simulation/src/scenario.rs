//! The course of a run: users act while things go wrong, the faults stop, and the cluster must come to rest.
//!
//! It must converge within a simulated hour, and then stay idle for five and a half minutes. In that time only node
//! leases may be written, and only the work queues that monitor nodes and API discovery may run.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep};

use crate::control_plane::{self, Controllers};
use crate::faults::Faults;
use crate::network::Link;
use crate::users::Users;
use crate::world::World;
use crate::{api_servers, desired, provisioner, trace};

/// Longer than the back-offs of a work queue and of a Job together.
const RECOVERY_MAX: Duration = Duration::from_secs(3600);
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Longer than the timeouts with which controllers wait for their caches.
const QUIET_FOR: Duration = Duration::from_secs(330);

/// Returns a summary of the run.
pub async fn run(seed: u64, without: Option<String>) -> anyhow::Result<String> {
    let world = Arc::new(World::default());
    api_servers::start(&world).await?;
    let admin = Link::new(world.clone());
    let controllers = Controllers::start(&admin, without);
    control_plane::start_scheduler(&admin);
    provisioner::start(&admin).await;
    let mut users = Users::new(admin, seed);

    let faults = Faults::random();
    trace::line("simulation", format_args!("{faults:?}"));
    *world.faults.lock() = faults;
    users.act().await;

    trace::line("simulation", "the faults stop");
    *world.faults.lock() = Faults::default();
    let deadline = Instant::now() + RECOVERY_MAX;
    loop {
        users.mend().await;
        sleep(LOOK_EVERY).await;
        match at_rest(&world, &controllers).await {
            Ok(()) => return Ok(summary(&world)),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(error) => trace::line("simulation", format_args!("{error:#}")),
        }
    }
}

/// Everything is as desired, and then nothing is written and no controller runs.
async fn at_rest(world: &World, controllers: &Controllers) -> anyhow::Result<()> {
    desired::check(&world.state.lock()).context("not as desired")?;
    let (before, syncs) = (world.activity.lock().clone(), controllers.syncs());
    ensure!(!syncs.is_empty(), "no work queue reports its keys");
    let until = Instant::now() + QUIET_FOR;
    while Instant::now() < until {
        sleep(LOOK_EVERY).await;
        let now = world.activity.lock().clone();
        ensure!(now.requests == before.requests, "not at rest: a request by {}", now.last);
        ensure!(now.writes == before.writes, "not at rest: the API server writes by itself");
    }
    let busy: Vec<_> =
        controllers.syncs().into_iter().filter(|(queue, n)| syncs.get(queue) != Some(n)).collect();
    ensure!(busy.is_empty(), "not at rest: these work queues still run: {busy:?}");
    Ok(())
}

fn summary(world: &World) -> String {
    let activity = world.activity.lock().clone();
    let mut text = format!("digest {:08x}, {} writes", activity.digest.finalize(), activity.writes);
    for (what, count) in &world.invariants.lock().judged.0 {
        let _ = write!(text, ", {count} {what}");
    }
    text
}
