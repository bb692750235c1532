//! Stores backups in a directory or in an S3 bucket. `magpie_backup` has their format, and ADR 36 the reasons. Everything here blocks.
//!
//! | module | job |
//! |---|---|
//! | `location` | the operations on a directory or a bucket |
//! | `file`, `bucket` | write a file that gets its name only when it is complete; `bucket` also reads one |
//! | `encryption` | the `age` format |
//! | `sidecar` | the small file from which the next incremental backup learns its base |
//! | `chains` | chooses that base, and removes old chains |

mod bucket;
mod chains;
mod encryption;
mod file;
mod location;
mod sidecar;

pub use chains::{Listing, Wanted};
pub use encryption::{Identities, Output, Recipient};
pub use file::NewFile;
pub use location::{Location, Upload};
pub use sidecar::Sidecar;

#[cfg(test)]
mod tests;
