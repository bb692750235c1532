//! Turns chats in JSON Lines into a backup. docs/reference/import-format.md has the format, and
//! ADR 21 the reasons. Everything here blocks.
//!
//! No table grows with the input. Each pass reads one sorted stream, and feeds later ones:
//!
//! ```text
//! input ─► timeline ─► references ─┬─► history   the parts of the backup, and the id map
//!          by time     by old id   └─► members   the rows of the partitions
//! ```
//!
//! `timeline` gives each message its position, and `references` translates the old ids that
//! messages name, and with `places` those of markers. A record skips the passes that have nothing
//! to add to it.

mod error;
mod findings;
mod history;
mod import;
mod input;
mod line;
mod members;
mod output;
mod places;
mod record;
mod references;
mod report;
mod rules;
mod sorter;
mod target;
mod timeline;

pub use error::Error;
pub use import::Import;
pub use input::Source;
pub use magpie_state::control::Settings;
pub use output::ID_MAP;
pub use report::{MessageCounts, Needs, Report, RuleReport};

#[cfg(test)]
mod tests;
