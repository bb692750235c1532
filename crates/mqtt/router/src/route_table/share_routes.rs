//! Share groups whose members are spread over nodes: which node gets the next message.

use magpie_codec::TopicFilter;
use smallvec::SmallVec;

use super::{NodeSet, Nodes};
use crate::share_group::Cursor;

/// A flag in a node's number of members: one of them has asked the group to keep each topic in order.
pub const IN_ORDER: u32 = 1 << 31;

/// The members of one share group under one filter.
#[derive(Clone, Debug)]
pub(super) struct ShareRow {
    /// With its share name. Each routed message takes a copy.
    filter: TopicFilter,
    /// Place of a node, and its members: more than 0.
    members: SmallVec<[(NodeSet, u32); 2]>,
    cursor: Cursor,
}

/// A shared subscription and the nodes that have members of it.
#[derive(Clone, Copy, Debug)]
pub struct ShareRoute<'a, N> {
    row: &'a ShareRow,
    nodes: &'a Nodes<N>,
}

impl<'a, N: Copy + Eq> ShareRoute<'a, N> {
    pub(super) const fn new(row: &'a ShareRow, nodes: &'a Nodes<N>) -> Self {
        Self { row, nodes }
    }

    /// The share name.
    pub fn name(&self) -> &'a str {
        self.row.filter.share_name().unwrap_or_default()
    }

    /// The filter without the share name.
    pub fn filter(&self) -> &'a str {
        self.row.filter.filter()
    }

    /// The filter as its members have subscribed to it.
    pub const fn shared_filter(&self) -> &'a TopicFilter {
        &self.row.filter
    }

    /// The nodes with members, and how many each has.
    pub fn members(&self) -> impl Iterator<Item = (N, u32)> {
        self.announced()
            .map(|(node, members)| (node, members & !IN_ORDER))
    }

    /// Whether the group keeps each topic on one member.
    pub fn is_in_order(&self) -> bool {
        let mut nodes = self.row.members.iter();
        nodes.any(|(_, members)| members & IN_ORDER != 0)
    }

    /// As [`members`](Self::members), with the flag [`IN_ORDER`].
    pub(super) fn announced(&self) -> impl Iterator<Item = (N, u32)> {
        let row = self.row.members.iter();
        row.flat_map(|(place, members)| self.nodes.of(*place).map(|node| (node, *members)))
    }

    /// The node that gets the next message: in turn, each as often as it has members, among those that are available.
    /// The node then chooses among its members. `available` is asked once per node.
    pub fn pick(&self, mut available: impl FnMut(N) -> bool) -> Option<N> {
        let there: SmallVec<[(N, u64); 8]> = self
            .members()
            .filter(|(node, _)| available(*node))
            .map(|(node, members)| (node, u64::from(members)))
            .collect();
        if let [(only, _)] = there[..] {
            // All publishers share the cursor, so advancing it moves a cache line between cores.
            return Some(only);
        }
        let all = there.iter().map(|(_, members)| members).sum::<u64>();
        if all == 0 {
            return None;
        }
        let mut turn = self
            .row
            .cursor
            .advance(usize::try_from(all).unwrap_or(usize::MAX)) as u64;
        for (node, members) in there {
            if turn < members {
                return Some(node);
            }
            turn -= members;
        }
        None
    }
}

/// Sets a node's members in a group, and gives how many it had. Groups without members go.
pub(super) fn set(
    rows: &mut Vec<ShareRow>,
    filter: &TopicFilter,
    place: NodeSet,
    members: u32,
) -> u32 {
    let found = rows.iter().position(|row| row.filter == *filter);
    let at = match found {
        Some(at) => at,
        None if members == 0 => return 0,
        None => {
            rows.push(ShareRow {
                filter: filter.compact(),
                members: SmallVec::new(),
                cursor: Cursor::new(),
            });
            rows.len() - 1
        }
    };
    let row = &mut rows[at].members;
    let before = match row.iter().position(|(present, _)| *present == place) {
        Some(position) if members == 0 => row.swap_remove(position).1,
        Some(position) => std::mem::replace(&mut row[position].1, members),
        None => {
            if members > 0 {
                row.push((place, members));
            }
            0
        }
    };
    if row.is_empty() {
        rows.swap_remove(at);
    }
    before
}
