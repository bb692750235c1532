//! Converts a group's membership to and from protobuf, the form that it has in log entries, checkpoints and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;

use super::entry::Membership;
use super::proto;

pub(super) fn encode(membership: &Membership) -> Bytes {
    to_proto(membership).encode_to_vec().into()
}

pub(super) fn decode(bytes: &Bytes) -> Option<Membership> {
    from_proto(proto::Membership::decode(bytes.clone()).ok()?)
}

pub(super) fn to_proto(membership: &Membership) -> proto::Membership {
    proto::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|voters| proto::membership::Voters {
                nodes: voters.iter().copied().collect(),
            })
            .collect(),
        nodes: membership.nodes().map(|(node, ())| *node).collect(),
    }
}

pub(super) fn from_proto(membership: proto::Membership) -> Option<Membership> {
    let configs: Vec<BTreeSet<u64>> = membership
        .configs
        .into_iter()
        .map(|voters| voters.nodes.into_iter().collect())
        .collect();
    let nodes: BTreeMap<u64, ()> = membership
        .nodes
        .into_iter()
        .map(|node| (node, ()))
        .collect();
    if configs.is_empty() {
        // Only a group that was never initialized has no voters.
        return nodes.is_empty().then(Membership::default);
    }
    Membership::new(configs, nodes).ok()
}
