//! Handles for subscriptions. The cluster uses them to track when filters take effect, and to identify members of share groups.

/// A ticket for newly watched filters, used to wait until other nodes have applied them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Watch {
    /// Ticket of the last direct route.
    pub route: u64,
    /// Version of the node's interest that contains the filters.
    pub interest: u64,
}

impl Watch {
    /// Combines two watches into one that is in effect once both are.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            route: self.route.max(other.route),
            interest: self.interest.max(other.interest),
        }
    }
}

/// A member of a share group: a number that the broker assigns to one of its connections, unique within the node's incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ShareMember(pub u64);
