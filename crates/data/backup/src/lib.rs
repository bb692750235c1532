//! The file format of backups: [`Writer`] writes it and [`Reader`] verifies it, both as streams with bounded memory.
//!
//! A backup holds the rows of the control group and of every partition, as a Raft snapshot carries them. The format does not know the
//! tables, so new state needs no change here. Message history and the backlogs of sinks follow, in pieces. `cluster` takes both from the replicas.
//!
//! ```text
//! backup   = "MAGPIEBK" version:u32  note*  header  (section rows*)*  (piece rows*)*  manifest
//! frame    = kind:u8 length:u32 payload crc:u32        integers are little-endian
//!
//! kind  payload
//! 'H'   Header, as JSON
//! 'S'   Section, as JSON: the control group, then the partitions in ascending order
//! 'Y'   Piece, as JSON. Its rows have empty keys. Their values are blocks of `magpie_history`, whose entries ascend by topic and position
//! 'R'   length:u32 and one LZ4 block. A section's blocks together are its rows: (length:u32 key length:u32 value)*
//! 'M'   Manifest, as JSON. A file that does not end with it is incomplete
//! 'P'   note: Progress, as JSON, sent while the node collects the rows
//! 'F'   note: the reason why the backup failed, as text. It may come after any frame, and nothing follows
//! ```
//!
//! A frame's CRC-32 covers its kind, length and payload. It continues the CRC of the previous frame, so that missing, repeated and
//! reordered frames are detected. Notes are outside that chain.
//!
//! An incremental backup has the same format. Its header names its [`Base`], and a [`Chain`] follows these names to a full backup.
//! A backup by partition has no pieces. Each partition's are in a *part*, a file of the same format beside it, with the newest piece first.
//!
//! **Every later release must read this format**; `golden.backup` and `golden-history.backup` pin it. Readers ignore unknown JSON fields. Anything that they must not
//! ignore needs a new kind of frame and a higher version, or a higher data format.

mod chain;
mod contents;
mod error;
mod frame;
mod manifest;
mod name;
mod part;
mod reader;
mod restore_time;
mod writer;

pub use chain::{Chain, ChainError, Link, Parts, Repository};
pub use contents::Contents;
pub use error::Error;
pub use manifest::{Base, Group, Header, Manifest, Piece, Progress, Section, SectionSize};
pub use name::Name;
pub use part::{FileReader, open_file, open_part};
pub use reader::Reader;
pub use restore_time::{index_by_clock, restored_at_ms};
pub use writer::{Writer, failure_note, preamble, progress_note};

#[cfg(test)]
mod tests;
