//! Changes the routes of the direct class.
//!
//! Removing a million routes in one command would block every node for seconds. So the end of an incarnation removes only
//! its share groups. Its plain routes merely cause needless forwarding, and later commands withdraw them in batches.

use magpie_codec::TopicFilter;
use magpie_router::RouteTable;

use super::budgets::{ROUTE_BYTES, SHARED_ROUTE_BYTES};
use super::{ControlAnswer, ControlState, MemberState, RouteChange, refused, rows};
use crate::partition::MemoryWeights;
use crate::partition::limits::weights::Extras;
use crate::{Incarnation, NodeId, Version};

impl ControlState {
    /// Whether the node is a member that is not marked down.
    pub fn is_up(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.state == MemberState::Up)
    }

    pub(super) fn change_routes(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        changes: &[RouteChange],
    ) -> ControlAnswer {
        let is_allowed = match self.members.get(&node) {
            Some(member) if member.state == MemberState::Up => member.incarnation == incarnation,
            _ => {
                self.version >= Version::DEFERRED_ROUTE_REMOVAL
                    && changes.iter().all(|it| it.members == 0)
            }
        };
        if !is_allowed {
            return refused("the routes belong to an incarnation that has ended");
        }
        let mut refused = Vec::new();
        for (ordinal, RouteChange { filter, members }) in (0..).zip(changes) {
            match self.set_route(filter, node, *members) {
                Ok(()) => drop(self.changed.insert(rows::route_key(filter))),
                // A route that does not fit must not block the others.
                Err(_) => refused.push(ordinal),
            }
        }
        if refused.is_empty() {
            ControlAnswer::Done
        } else {
            ControlAnswer::RoutesRefused { ordinals: refused }
        }
    }

    /// Sets the number of a node's subscribers of a filter, and keeps the estimate of memory current.
    pub(super) fn set_route(
        &mut self,
        filter: &TopicFilter,
        node: NodeId,
        members: u32,
    ) -> Result<(), magpie_router::Error> {
        // The table's length shows a plain filter's row without a lookup. Groups share such a row.
        let rows = |routes: &RouteTable<NodeId>| {
            if filter.is_shared() {
                u64::from(!routes.members_of(filter).is_empty())
            } else {
                routes.len() as u64
            }
        };
        let before = rows(&self.routes);
        self.routes.set_members(filter, node, members)?;
        // No `apply` reads this estimate, so it needs no committed weights.
        let levels = MemoryWeights::CURRENT.of(Extras::of_filter(filter.filter()));
        let mut bytes = ROUTE_BYTES + filter.as_str().len() as u64 + levels;
        if filter.is_shared() {
            bytes += SHARED_ROUTE_BYTES + filter.filter().len() as u64;
        }
        self.route_bytes = self.route_bytes + rows(&self.routes) * bytes - before * bytes;
        Ok(())
    }

    /// Handles the end of the node's incarnation.
    pub(super) fn drop_routes(&mut self, node: NodeId) {
        let shares = self.routes.shares();
        let shares = shares.filter(|route| route.members().any(|(of, _)| of == node));
        let mut gone: Vec<_> = shares.map(|it| it.shared_filter().clone()).collect();
        if self.version < Version::DEFERRED_ROUTE_REMOVAL {
            let plain = self
                .routes
                .iter()
                .filter_map(|(filter, mut nodes)| nodes.any(|of| of == node).then_some(filter));
            gone.extend(plain.filter_map(|filter| TopicFilter::try_from(filter).ok()));
        }
        for filter in gone {
            // A removal always fits.
            let _ = self.set_route(&filter, node, 0);
            self.changed.insert(rows::route_key(&filter));
        }
    }
}
