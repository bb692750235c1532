//! The files in which one replica of a partition keeps message history.
//!
//! A [`Store`] is a directory with one [`Series`] per history rule. A series collects messages in memory, in log order, and writes them as
//! a *run*: an immutable file that covers a [`Span`] of positions and is sorted by topic. Neighbouring runs are merged, and expire as whole
//! files. *Directories* name the runs of each topic, so a page costs about one block per run that has its messages, and no memory per topic.
//! Open files and block indexes are in a [`Cache`].
//!
//! ```text
//!            floor                                                      durable      appended
//!   expired    │◄──────── run ────────►│◄── run ──►│    hole    │◄─ run ─►│◄─ memtable ─►│
//! ```
//!
//! A *hole* is a span that this replica lacks, after a snapshot or because a file is damaged. Reads that touch one fail, until the caller
//! [fills](Series::fill) it from another replica.
//!
//! The crate knows neither Raft nor MQTT, and reads no clock. Its calls block. The caller says once [which entries are erased](StoreFiles::filtered_by);
//! no read returns those, and no new run has them.

mod block;
mod bookmarks;
mod cache_limit;
mod cursor;
mod directory;
mod entry;
mod error;
mod files;
mod filter;
mod memtable;
mod read;
mod run;
mod series;
mod store;
mod view;
mod watermark;

pub use block::{BlockWriter, entries};
pub use bookmarks::Bookmarks;
pub use entry::{Entry, ExpiryOf, Order, Selection, Span, Topics};
pub use error::Error;
pub use filter::{Found, Verdict};
pub use read::{newest_first, scan, scan_damaged};
pub use run::{Cache, Check, Summary};
pub use series::{Fill, MergeLimits, Rewrites, Series, SuspectRun, Suspects};
pub use store::{Store, StoreFiles};
pub use view::View;
pub use watermark::Erased;

#[cfg(test)]
mod tests;
