//! The memory limits of the pods' cgroups on a small machine. Pure; all amounts are in bytes.

use crate::resources::cgroup_stats::HeldMemory;

/// What no single pod may take: the cache of the programs of Isopod, the runtime, the system and the other pods. It is
/// less than upstream's eviction threshold, so a pod that fits there also fits here.
const LEFT_BY_ONE: u64 = 72 << 20;
/// What all pods together may not take. It is less by more than the eviction threshold, so that one pod meets its own
/// limit before any other is at risk.
const LEFT_BY_ALL: u64 = 40 << 20;
/// A lowered limit leaves this much for growth, and as much again for the programs that run.
const HEADROOM: u64 = 32 << 20;
/// What a new pod gets if nothing is spare.
const FOR_START: u64 = 8 << 20;
/// Smaller changes are ignored.
pub const STEP: u64 = 4 << 20;

/// The cgroup of one pod, or of all.
#[derive(Clone, Copy, Debug, Default)]
pub struct Group {
    pub memory: HeldMemory,
    pub request: u64,
    /// The limit that the pod's spec or the kubelet's settings give it.
    pub own_limit: Option<u64>,
    pub priority: i32,
}

/// The limit of `pod`, if the pods hold `total` and could have `room`: what it holds, and all that is spare.
///
/// That sum does not change while the pod itself grows, so the pod that takes the memory is the one that meets its limit.
pub fn limit_of_pod(pod: &Group, pods: &[Group], total: u64, room: u64) -> u64 {
    // An eviction would take this from less important pods.
    let below = pods.iter().filter(|other| other.priority < pod.priority);
    let evictable: u64 = below.map(|other| other.memory.held.saturating_sub(other.request)).sum();

    bounded(pod, (pod.memory.held + evictable + room).saturating_sub(total + LEFT_BY_ONE))
}

/// The limit of all pods together, if they could have `room`.
pub fn limit_of_all(all: &Group, room: u64) -> u64 {
    bounded(all, room.saturating_sub(LEFT_BY_ALL))
}

/// Never takes away what a group has requested or is using.
fn bounded(group: &Group, share: u64) -> u64 {
    let HeldMemory { held, mapped, unwritten, limit } = group.memory;
    let wanted = share.max(group.request).min(group.own_limit.unwrap_or(u64::MAX));

    // Headroom does not raise a limit, or a slow leak would get it again and again.
    let headroom = if limit.is_none() && held < FOR_START { FOR_START } else { HEADROOM };
    let in_use = held + unwritten + mapped.min(HEADROOM) + headroom;
    wanted.max(in_use.min(limit.unwrap_or(u64::MAX)))
}

/// The last measurements of what pods could have.
pub struct Room([u64; 3]);

impl Room {
    pub fn new(first: u64) -> Room {
        Room([first; 3])
    }

    pub fn record(&mut self, measured: u64) {
        self.0 = [self.0[1], self.0[2], measured];
    }

    /// The median: a measurement adds figures that are not of the same instant, so a single one may be far off.
    pub fn estimate(&self) -> u64 {
        let mut sorted = self.0;
        sorted.sort_unstable();
        sorted[1]
    }

    pub fn is_steady(&self) -> bool {
        self.0.iter().all(|measured| measured.abs_diff(self.0[2]) < STEP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn holding(mebibytes: u64) -> Group {
        Group { memory: HeldMemory { held: mebibytes * MIB, ..HeldMemory::default() }, ..Group::default() }
    }

    /// Sets the pods' limits, and returns them in MiB.
    fn divide<const N: usize>(pods: &mut [Group; N], room: u64) -> [u64; N] {
        let total = pods.iter().map(|pod| pod.memory.held).sum();
        let limits = pods.map(|pod| limit_of_pod(&pod, &pods[..], total, room * MIB));
        pods.iter_mut().zip(limits).for_each(|(pod, limit)| pod.memory.limit = Some(limit));
        limits.map(|limit| limit / MIB)
    }

    #[test]
    fn the_pod_that_grows_meets_its_limit_although_another_is_larger() {
        let mut pods = [holding(150), holding(0)];
        for (hungry, want) in [(0, [228, 78]), (40, [188, 78]), (70, [182, 78]), (78, [182, 78])] {
            pods[1].memory.held = hungry * MIB;
            assert_eq!(divide(&mut pods, 300), want, "with {hungry} MiB");
        }

        let left = limit_of_all(&holding(228), 300 * MIB) - 228 * MIB;
        assert!(left >= crate::config::small_machine::EVICTION_THRESHOLD + STEP, "no pod is evicted");

        pods[1].memory.held = 0;
        assert_eq!(divide(&mut pods, 300), [228, 78]);
    }

    #[test]
    fn no_limit_falls_to_what_a_pod_uses_or_below_its_request() {
        let mut database = holding(100);
        (database.memory.mapped, database.memory.unwritten) = (20 * MIB, 5 * MIB);
        let mut pods = [database, Group { request: 200 * MIB, ..holding(10) }];
        assert_eq!(divide(&mut pods, 120), [157, 200]);

        let all = Group { request: 360 * MIB, own_limit: Some(384 * MIB), ..holding(110) };
        assert_eq!(limit_of_all(&all, 120 * MIB), 360 * MIB);
    }

    #[test]
    fn a_new_pod_on_a_full_machine_gets_too_little_to_endanger_others() {
        assert_eq!(divide(&mut [holding(228), holding(0)], 300), [260, 8]);
    }

    #[test]
    fn a_pods_own_limit_is_not_exceeded() {
        for (own, want) in [(16, 16), (1000, 228)] {
            let mut pod = Group { own_limit: Some(own * MIB), ..holding(10) };
            pod.memory.limit = pod.own_limit;
            assert_eq!(divide(&mut [pod], 300), [want]);
        }
    }

    #[test]
    fn an_important_pod_may_grow_into_what_others_hold_beyond_their_requests() {
        let mut pods = [Group { priority: 1, ..holding(10) }, Group { request: 50 * MIB, ..holding(150) }];
        assert_eq!(divide(&mut pods, 300), [178, 218]);
    }

    #[test]
    fn a_single_measurement_changes_nothing() {
        let mut room = Room::new(300 * MIB);
        for (measured, want, is_steady) in
            [(400, 300, false), (300, 300, false), (200, 300, false), (200, 200, false), (200, 200, true)]
        {
            room.record(measured * MIB);
            assert_eq!((room.estimate() / MIB, room.is_steady()), (want, is_steady), "after {measured}");
        }
    }
}
