//! Queued messages of offline and slow sessions: how they are read, and when they are deleted.
//!
//! [`fetch`] reads them, and [`repair`] replaces damaged ones. [`retention`] and [`sweep`] delete those that no session needs, which they
//! learn from [`undelivered`]. [`retention_rules`] and
//! [`session_limit`] enforce the limits on age and size; [`eviction`] deletes messages for a limit and counts the loss.

mod eviction;
pub(crate) mod fetch;
pub(crate) mod repair;
pub(crate) mod retention;
mod retention_rules;
mod session_limit;
pub(crate) mod session_size;
pub(crate) mod sweep;
pub(crate) mod undelivered;
