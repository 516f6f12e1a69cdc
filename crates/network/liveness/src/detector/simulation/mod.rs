//! Detectors in simulated clusters, from a seed.

mod many_nodes;
mod one_node;

use super::agenda::{VISITS_PER_LANE_MIN, VISITS_PER_ROUND};

const KUBELET_PORT: u16 = 10250;
const DNS_PORT: u16 = 10053;
/// A visit sends up to five probes to the host, three to each of two ranges, and two knocks.
const PROBES_PER_ROUND_MAX: usize = (VISITS_PER_ROUND + 3 * VISITS_PER_LANE_MIN) * (5 + 2 * 3 + 2);
