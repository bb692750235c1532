//! Rate limits and quotas: connections per second, messages per second, and the limits of one client's session.
//!
//! This module only measures and counts. The listener and the connection task act on the result.

pub(crate) mod connect_rate;
pub(crate) mod dropped_publishes;
pub(crate) mod over_limit;
pub(crate) mod publish_rate;
mod recent_map;
pub(crate) mod repeats;
pub(crate) mod session;
pub(crate) mod slots;
pub(crate) mod spent_limiters;
pub(crate) mod startups;
pub(crate) mod token_bucket;
