//! The messages that the cluster keeps in files beside its logs: message [`history`], and the backlogs of [`sinks`].
//!
//! Each [`replica`] writes its own files, in the format of `magpie_history`. The other modules
//! expire, repair and read them, and send the backlogs through `magpie_sink`. None knows a session.
//!
//! ```text
//!  control group ── rules ──► partition: rules, floors ─── filter ───────────────┐
//!                                                                                ▼
//!  applied log ── archive ──► memtable ── flush ──► runs ── merge ──► runs ──► pages
//!                                                    ▲
//!  another replica ───────── repair of a hole ───────┘
//! ```
//!
//! A rule's history begins where the partition's leader copies the rule into its log. Every missing message is below the floor or in a gap, and both are
//! replicated, so any replica can report them. A read takes a read index, and the replica that serves it first archives up to that index. One merge or
//! copy runs at a time on a node.
//!
//! A sink's backlog is one more series in the same files. The leader sends the page that follows the sink's cursor, without expired and erased messages.
//! One command then moves the cursor and puts any dead letter into the outbox, and the replicas delete the files below the cursor.

mod handlers;
pub mod history;
mod placement;
pub mod proto;
pub mod replica;
pub mod sinks;

use futures::future::BoxFuture;

pub use handlers::add_handlers;
pub use history::completeness::HistoryRange;
pub use history::fill::AwaitedPartition;
pub use history::kinds::MessageKinds;
pub use history::read::{
    HISTORY_AWAITED, HISTORY_LIMIT_MAX, HISTORY_SELECTIONS_MAX, HistoryOutline, HistoryPage,
    HistorySelection,
};
pub use history::window::HistoryWindow;
pub use history::{History, HistoryUsage};
pub use placement::ReplicaArchives;
pub use proto::{SinkLetter, SinkLettersTaken};
pub use replica::filter::ErasureFilter;
pub use replica::{archived_of, entry_of, expiry_of};
pub use sinks::blocked::BlockingMessage;
pub use sinks::letters::{LetterOrder, PAYLOAD_SHOWN_MAX};
pub use sinks::skips::SinkSkips;
pub use sinks::status::SinkStatus;
pub use sinks::{NewSink, SinkError, SinkUpdate, Sinks};

/// Makes all nodes commit their buffered QoS 0 messages, and follow the rules and sinks that this
/// node knows. A change calls it before its commit, so that earlier messages are treated as before,
/// and again before it returns, so that no later one is missed.
pub type SettleQos0 = std::sync::Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;
