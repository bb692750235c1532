//! The messages that the cluster keeps in files beside its logs: message [`history`], and the backlogs of [`sinks`].
//!
//! Each replica's archive in `magpie_partitions` writes the files, in the format of `magpie_history`. This crate expires, repairs and reads
//! them, and sends the backlogs through `magpie_sink`. It knows no session.

pub mod history;
pub mod sinks;

pub use history::read::{HISTORY_LIMIT_MAX, HISTORY_SELECTIONS_MAX, HistoryPage, HistorySelection};
pub use history::{History, HistoryUsage};
pub use sinks::blocked::BlockingMessage;
pub use sinks::status::SinkStatus;
pub use sinks::{NewSink, SinkError, SinkUpdate, Sinks};
