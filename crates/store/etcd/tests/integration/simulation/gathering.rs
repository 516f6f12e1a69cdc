//! What patient writes cost the members' disks.

use futures::future::join_all;
use tokio::time::sleep;

use super::cluster::{Cluster, PATIENT_PREFIX, TICK};
use super::network::{Dice, Wires};
use super::simulate;
use crate::support::put;

/// The syncs that each member's disk gets for a write through each member, a little apart.
async fn syncs(cluster: &Cluster, prefix: &str) -> [u64; 3] {
    sleep(10 * TICK).await;
    let before = [1, 2, 3].map(|id| cluster.syncs(id));

    let writes = [1, 2, 3].map(|id: u64| async move {
        sleep(TICK / 3 * id as u32).await;
        put(&cluster.engine(id).unwrap(), &format!("{prefix}{id}"), "value").await.unwrap();
    });
    join_all(writes).await;

    sleep(10 * TICK).await;
    [1, 2, 3].map(|id| cluster.syncs(id) - before[id as usize - 1])
}

#[test]
fn patient_writes_through_three_members_share_one_sync() {
    simulate(async {
        let dice = Dice::new(1);
        let cluster = Cluster::start(Wires::new(dice.clone()).without_long_delays(), dice).await;
        sleep(50 * TICK).await;

        assert!(syncs(&cluster, "/other").await.iter().all(|count| *count > 1));
        assert_eq!(syncs(&cluster, PATIENT_PREFIX).await, [1, 1, 1]);
        cluster.stop();
    });
}
