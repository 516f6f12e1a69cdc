//! The ring: an order of all nodes on which they agree without talking. Pure.

/// A hash of a node's name. It is the node's place on the ring, and stands for the node in pings, so every release must
/// compute it alike.
///
/// Machines that fail together often have similar names. The hash spreads them over the ring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    pub fn of(name: &str) -> NodeId {
        NodeId(name.bytes().fold(0, |hash, byte| scramble(hash ^ u64::from(byte))))
    }

    /// How far `other` is ahead of this node on the ring.
    pub fn distance_to(self, other: NodeId) -> u64 {
        other.0.wrapping_sub(self.0)
    }
}

/// Maps similar numbers to unrelated ones, by one step of the generator SplitMix64.
pub fn scramble(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_same_id_in_every_release() {
        assert_eq!(NodeId::of("node-1"), NodeId(0xf42d_e9d2_6b69_1463));
    }
}
