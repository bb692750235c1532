//! Tickets match the node's answers to a connection's requests.

/// Identifies one request to the node. It is not reused on its connection.
///
/// A ticket is opaque and cheap to copy. The node keeps it with the work in progress, and returns it through
/// [`Connection::handle_answer`](crate::Connection::handle_answer). An answer is ignored if its ticket is already answered or of another kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket {
    pub(crate) subject: Subject,
    pub(crate) number: u32,
}

impl Ticket {
    pub(crate) const fn new(subject: Subject, number: u32) -> Self {
        Self { subject, number }
    }

    /// Creates a ticket for a message that does not come from a [`Connection`](crate::Connection).
    pub const fn of_publish(number: u32) -> Self {
        Self::new(Subject::Publish, number)
    }

    /// The ticket's sequence number among tickets of its kind.
    pub const fn number(self) -> u32 {
        self.number
    }
}

/// The kind of request that a [`Ticket`] identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    Authenticate,
    Attach,
    /// The number counts the client's QoS 1 and 2 PUBLISH packets.
    Publish,
    /// The number counts the connection's releases.
    Release,
    /// The number counts the QoS 2 deliveries.
    Bind,
    /// The number counts the client's PUBREC packets, without duplicates.
    Received,
    /// The number counts the client's SUBSCRIBE and UNSUBSCRIBE packets.
    Subscribe,
}
