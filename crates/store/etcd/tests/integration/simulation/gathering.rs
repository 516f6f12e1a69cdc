//! What patient writes cost the members' disks.

use futures::future::join_all;
use tokio::time::sleep;

use super::cluster::{Cluster, PATIENT_PREFIX, TICK};
use super::network::{Dice, Wires};
use super::simulate;
use crate::support::put;

/// The changes that each member's disk gets for a write through each of these members, a little apart.
async fn disk_steps(cluster: &Cluster, prefix: &str, members: &[u64]) -> [u64; 3] {
    sleep(10 * TICK).await;
    let before = [1, 2, 3].map(|id| cluster.disk_steps(id));

    let writes = members.iter().map(|id| async move {
        sleep(TICK / 3 * *id as u32).await;
        put(&cluster.engine(*id).unwrap(), &format!("{prefix}{id}"), "value").await.unwrap();
    });
    join_all(writes).await;

    sleep(10 * TICK).await;
    [1, 2, 3].map(|id| cluster.disk_steps(id) - before[id as usize - 1])
}

#[test]
fn patient_writes_through_three_members_cost_as_much_as_one_write() {
    simulate(async {
        let dice = Dice::new(1);
        let cluster = Cluster::start(Wires::new(dice.clone()).without_long_delays(), dice).await;
        sleep(50 * TICK).await;

        let one = disk_steps(&cluster, "/other", &[1]).await;
        assert_ne!(disk_steps(&cluster, "/other", &[1, 2, 3]).await, one);
        assert_eq!(disk_steps(&cluster, PATIENT_PREFIX, &[1, 2, 3]).await, one);
        cluster.stop();
    });
}
