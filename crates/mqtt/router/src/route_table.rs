//! Which nodes have subscribers: what the direct class is forwarded by.

mod share_routes;
#[cfg(test)]
mod tests;

use magpie_codec::{TopicFilter, TopicName};
use smallvec::SmallVec;

use crate::{Error, FilterMap, Limits};
use share_routes::ShareRow;

pub use share_routes::{IN_ORDER, ShareRoute};

/// Nodes that a [`RouteTable`] can tell apart at one time: a row is one bit per node.
pub const NODES_MAX: usize = 64;

/// Topic filter -> nodes with a subscriber, and (share name, filter) -> members per node.
///
/// How many filters it takes, plain ones and those with a share name apart, is said when it is made.
#[derive(Clone, Debug)]
pub struct RouteTable<N> {
    plain: FilterMap<NodeSet>,
    shared: FilterMap<Vec<ShareRow>>,
    nodes: Nodes<N>,
    generation: u64,
}

/// A set of places in [`Nodes`].
type NodeSet = u64;

/// Each node that has routes has a place, which is its bit in the rows.
#[derive(Clone, Debug)]
struct Nodes<N> {
    places: SmallVec<[Option<Placed<N>>; 8]>,
}

#[derive(Clone, Copy, Debug)]
struct Placed<N> {
    node: N,
    /// More than 0.
    routes: usize,
}

impl<N: Copy + Eq> RouteTable<N> {
    /// No routes, and the default limits.
    pub fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    /// An empty table. `limits` holds for plain and for shared filters separately.
    pub fn with_limits(limits: Limits) -> Self {
        Self {
            plain: FilterMap::with_limits(limits),
            shared: FilterMap::with_limits(limits),
            nodes: Nodes::new(),
            generation: 0,
        }
    }

    /// Notes that a node has a subscriber of this filter. True if that is new.
    ///
    /// # Errors
    /// When the filter or the node is new and a limit is reached.
    pub fn add(&mut self, filter: &TopicFilter, node: N) -> Result<bool, Error> {
        Ok(self.set_members(filter, node, 1)? == 0)
    }

    /// Notes that a node has no subscriber of this filter any more. True if it had one.
    pub fn remove(&mut self, filter: &TopicFilter, node: N) -> bool {
        self.set_members(filter, node, 0)
            .is_ok_and(|before| before > 0)
    }

    /// Notes how many subscribers a node has for a filter and gives how many it had. For a filter with a share name these
    /// are the group's members on that node, with [`IN_ORDER`] if one asks for that; for a plain one only whether there are any is kept: 0 or 1.
    ///
    /// # Errors
    /// When the filter or the node is new and a limit is reached.
    pub fn set_members(
        &mut self,
        filter: &TopicFilter,
        node: N,
        members: u32,
    ) -> Result<u32, Error> {
        let known = self.nodes.find(node);
        let at = match known {
            Some(at) => at,
            None if members == 0 => return Ok(0),
            None => self.nodes.free_place().ok_or(Error::TooManyNodes)?,
        };
        let before = match filter.is_shared() {
            true => self.set_share(filter, 1 << at, members)?,
            false => self.set_plain(filter, 1 << at, members > 0)?,
        };
        let after = if filter.is_shared() {
            members
        } else {
            members.min(1)
        };
        self.nodes.count(at, node, before > 0, after > 0);
        if before != after {
            self.generation += 1;
        }
        Ok(before)
    }

    /// The nodes with a plain subscriber of this topic, each once, in a fixed order.
    pub fn nodes_for(&self, topic: &TopicName) -> SmallVec<[N; 8]> {
        let mut all = 0;
        self.plain.for_each_match(topic, |_, row| all |= row);
        self.nodes.of(all).collect()
    }

    /// Calls `f` with each shared subscription that matches the topic and has a member.
    pub fn for_each_share(&self, topic: &TopicName, mut f: impl FnMut(ShareRoute<'_, N>)) {
        self.shared.for_each_match(topic, |_, rows| {
            for row in rows {
                f(ShareRoute::new(row, &self.nodes));
            }
        });
    }

    /// All plain routes: filter and nodes.
    pub fn iter(&self) -> impl Iterator<Item = (&str, impl Iterator<Item = N>)> {
        let rows = self.plain.iter();
        rows.map(|(_, filter, row)| (filter, self.nodes.of(*row)))
    }

    /// A node's plain routes among `count` filters, from the filter number `from`, and the `from` of the next page. Start with 0. Equal tables may
    /// number their filters differently.
    pub fn page_of(&self, node: N, from: u32, count: u32) -> (Vec<TopicFilter>, Option<u32>) {
        let Some(at) = self.nodes.find(node) else {
            return (Vec::new(), None);
        };
        let end = from.saturating_add(count);
        let (rows, has_more) = self.plain.range(from..end);
        let rows = rows.filter(|(_, row)| **row & (1 << at) != 0);
        let filters = rows.filter_map(|(filter, _)| TopicFilter::try_from(filter).ok());
        (filters.collect(), has_more.then_some(end))
    }

    /// The nodes that have a route.
    pub fn nodes(&self) -> impl Iterator<Item = N> {
        self.nodes.places.iter().flatten().map(|it| it.node)
    }

    /// All shared subscriptions.
    pub fn shares(&self) -> impl Iterator<Item = ShareRoute<'_, N>> {
        let all = self.shared.iter().flat_map(|(_, _, rows)| rows);
        all.map(|row| ShareRoute::new(row, &self.nodes))
    }

    /// Changes with every change of a route.
    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// How many filters have routes, plain and shared.
    pub fn len(&self) -> usize {
        self.plain.len() + self.shared.len()
    }

    /// Whether there is no route.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes allocated. Walks the whole table: for tests and benches.
    pub fn heap_bytes(&self) -> usize {
        self.plain.heap_bytes() + self.shared.heap_bytes()
    }

    /// The nodes of one row with their member counts as they were [set](Self::set_members), in no particular order.
    pub fn members_of(&self, filter: &TopicFilter) -> SmallVec<[(N, u32); 8]> {
        let Some(name) = filter.share_name() else {
            let id = self.plain.id_of(filter);
            let row = id
                .and_then(|id| self.plain.value(id))
                .copied()
                .unwrap_or_default();
            return self.nodes.of(row).map(|node| (node, 1)).collect();
        };
        let id = self.shared.id_of(filter);
        let rows = id
            .and_then(|id| self.shared.value(id))
            .into_iter()
            .flatten();
        rows.map(|row| ShareRoute::new(row, &self.nodes))
            .filter(|route| route.name() == name)
            .flat_map(|route| route.announced().collect::<SmallVec<[_; 8]>>())
            .collect()
    }

    /// Whether a share group keeps each topic on one member.
    pub fn is_in_order(&self, filter: &TopicFilter) -> bool {
        let mut nodes = self.members_of(filter).into_iter();
        nodes.any(|(_, members)| members & IN_ORDER != 0)
    }

    fn set_plain(
        &mut self,
        filter: &TopicFilter,
        place: NodeSet,
        present: bool,
    ) -> Result<u32, Error> {
        if present {
            let (_, row) = self.plain.get_or_insert_with(filter, || 0)?;
            let before = u32::from(*row & place != 0);
            *row |= place;
            return Ok(before);
        }
        let Some(id) = self.plain.id_of(filter) else {
            return Ok(0);
        };
        let Some(row) = self.plain.value_mut(id) else {
            return Ok(0);
        };
        let before = u32::from(*row & place != 0);
        *row &= !place;
        if *row == 0 {
            self.plain.remove_id(id);
        }
        Ok(before)
    }

    fn set_share(
        &mut self,
        filter: &TopicFilter,
        place: NodeSet,
        members: u32,
    ) -> Result<u32, Error> {
        if members > 0 {
            let (_, rows) = self.shared.get_or_insert_with(filter, Vec::new)?;
            return Ok(share_routes::set(rows, filter, place, members));
        }
        let Some(id) = self.shared.id_of(filter) else {
            return Ok(0);
        };
        let Some(rows) = self.shared.value_mut(id) else {
            return Ok(0);
        };
        let before = share_routes::set(rows, filter, place, 0);
        if rows.is_empty() {
            self.shared.remove_id(id);
        }
        Ok(before)
    }
}

impl<N: Copy + Eq> Default for RouteTable<N> {
    fn default() -> Self {
        Self::new()
    }
}

impl<N: Copy + Eq> Nodes<N> {
    const fn new() -> Self {
        Self {
            places: SmallVec::new_const(),
        }
    }

    /// The place of a node that has routes.
    fn find(&self, node: N) -> Option<usize> {
        let is_it = |place: &Option<Placed<N>>| place.as_ref().is_some_and(|it| it.node == node);
        self.places.iter().position(is_it)
    }

    fn free_place(&self) -> Option<usize> {
        let free = self.places.iter().position(Option::is_none);
        let at = free.unwrap_or(self.places.len());
        (at < NODES_MAX).then_some(at)
    }

    /// A route of the node that has this place has come, gone, or neither. With its last one, the node gives the place back.
    fn count(&mut self, at: usize, node: N, was_there: bool, is_there: bool) {
        if at == self.places.len() {
            self.places.push(None);
        }
        let place = &mut self.places[at];
        let routes =
            place.map_or(0, |it| it.routes) + usize::from(is_there) - usize::from(was_there);
        *place = (routes > 0).then_some(Placed { node, routes });
    }

    /// The nodes of a set.
    fn of(&self, set: NodeSet) -> impl Iterator<Item = N> {
        let mut left = set;
        std::iter::from_fn(move || {
            let at = left.trailing_zeros() as usize;
            // Clears the lowest bit.
            left &= left.checked_sub(1)?;
            self.places[at].map(|it| it.node)
        })
    }
}
