//! Keeps a topic on one member of a share group, by rendezvous hashing.
//!
//! Every node gets the same choice from the same candidates, without any shared state. A candidate
//! that leaves gives up only its own topics. Nodes of different releases must agree, so the
//! function never changes.

use magpie_codec::TopicName;

/// A topic's ranking of all possible candidates.
#[derive(Clone, Copy, Debug)]
pub struct Affinity(u64);

impl Affinity {
    /// The ranking of a topic.
    pub fn of(topic: &TopicName) -> Self {
        // This is FNV-1a.
        let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        Self(topic.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, step))
    }

    /// The rank of a candidate. The one with the highest rank gets the topic.
    pub const fn rank(self, candidate: u64) -> u64 {
        mix(self.0 ^ mix(candidate))
    }

    /// The rank of a node that has some `members`, which makes its share of all topics follow their number.
    pub fn rank_of_node(self, node: u64, members: u32) -> u64 {
        let of_node = Self(self.rank(node));
        let ranks = (0..members).map(|member| of_node.rank(member.into()));
        ranks.max().unwrap_or(0)
    }
}

/// The output function of SplitMix64.
const fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_spread_evenly_over_the_members_of_unequal_nodes() {
        let nodes = [(1, 1_u32), (2, 2), (3, 5)];
        let mut counts = std::collections::BTreeMap::new();
        for number in 0..8000 {
            let topic = TopicName::try_from(format!("meters/{number}")).expect("a topic");
            let affinity = Affinity::of(&topic);
            let node = nodes
                .iter()
                .max_by_key(|it| affinity.rank_of_node(it.0, it.1));
            let (node, members) = *node.expect("there are nodes");
            let member = (1..=members).max_by_key(|it| affinity.rank((*it).into()));
            *counts.entry((node, member)).or_insert(0) += 1;
        }
        assert_eq!(counts.len(), 8);
        assert!(
            counts.values().all(|it| (850..1150).contains(it)),
            "{counts:?}"
        );
    }
}
