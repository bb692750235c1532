//! Stores backups in a directory or in an S3 bucket. `magpie_backup` has their format, and ADR 36 the reasons. Everything here blocks.
//!
//! | module | job |
//! |---|---|
//! | `location` | the operations on a directory or a bucket |
//! | `file`, `bucket` | write a file that gets its name only when it is complete; `bucket` also reads one |
//! | `encryption` | the `age` format |
//! | `sidecar` | the small file that identifies a backup without its private key |
//! | `listing` | the names in a location |
//! | `catalog` | the cluster, order and completeness of each backup, as far as there is evidence |
//! | `chains` | chooses the base of an incremental backup, and the chains that are obsolete |
//! | `lineage` | chooses the backup to restore, and those whose erasures apply to it |

mod bucket;
mod catalog;
mod chains;
mod encryption;
mod file;
mod lineage;
mod listing;
mod location;
mod sidecar;

pub use catalog::{Catalog, Entry, Unidentified};
pub use chains::{StoredChain, Wanted};
pub use encryption::{Identities, Output, Recipient};
pub use file::NewFile;
pub use lineage::NoChoice;
pub use listing::{Listing, is_misdated};
pub use location::{Location, Upload};
pub use sidecar::Sidecar;

#[cfg(test)]
mod tests;
