//! Tests of whole nodes that reach into their parts.
#![expect(clippy::unwrap_used, reason = "tests")]

mod formats;
mod replicas;
