//! Who gets a message: topic filters, their subscribers, and shared-subscription groups.
//!
//! Three tables are built on [`FilterMap`]. The [`Router`] knows the subscribers of this node, and the [`RouteTable`] knows which nodes have subscribers
//! at all (the direct class). A caller that needs other data per filter (the interests of a tail, ACL rules) keeps it in its own map. A [`MatchCache`]
//! caches a task's matches for the topics that it publishes to.
//!
//! What this crate does not know: sessions, packets, connections, and what is done with a match. It reads no clock,
//! holds no lock and does no I/O; what a caller shares between threads, the caller guards.

mod affinity;
mod candidates;
mod error;
mod filter_map;
mod index;
mod level_hashes;
mod match_cache;
mod pages;
mod route_table;
mod router;
mod share_group;
mod short_text;
mod slots;
mod subscribers;

pub use affinity::Affinity;
pub use candidates::candidates;
pub use error::Error;
pub use filter_map::{FilterId, FilterMap, Limits};
pub use index::Index;
pub use level_hashes::{LevelHashes, LevelPattern};
pub use match_cache::{CacheLimits, ENTRY_BYTES, MatchCache};
pub use route_table::{IN_ORDER, NODES_MAX, RouteTable, ShareRoute};
pub use router::{GroupId, Matches, Removed, Router, ShareMatch};
pub use share_group::ShareGroup;
pub use subscribers::Subscribers;
