//! Queries and actions for operators, and the `$SYS/` topics.
//!
//! The HTTP API reaches them through [`Node`](crate::Node). They cover this node only: `magpie_admin` merges the results of all nodes. None of
//! this is on the path of a client's message.

pub(crate) mod acl_preview;
pub(crate) mod census;
mod client_cas;
pub(crate) mod clients;
pub(crate) mod filters;
pub(crate) mod gauges;
pub(crate) mod receivers;
pub(crate) mod search;
pub(crate) mod shedding;
pub(crate) mod subscription_change;
pub(crate) mod sys_topics;
