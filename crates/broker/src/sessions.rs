//! A connection's dealings with the partition that stores its session: attach, takeover and resume, QoS 2 state, suspended subscriptions.
//!
//! The protocol rules are in `magpie_session`, and the stored form in `magpie_state`. The work here waits for the cluster, so it runs outside the
//! connection task and replies through the mailbox.

pub(crate) mod attach;
pub(crate) mod memberships;
pub(crate) mod persistent;
pub(crate) mod suspension;
