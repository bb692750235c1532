//! Operators' queries and commands.
//!
//! [`fan_out`] sends a query to every node, [`inspect`] reads and ends single sessions, and [`scan`] searches all of them.
//! [`heavy_users`] finds the users who take most of a shared limit.

pub(crate) mod fan_out;
pub(crate) mod heavy_users;
pub(crate) mod inspect;
pub(crate) mod scan;
