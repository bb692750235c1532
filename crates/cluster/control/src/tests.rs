#![expect(clippy::unwrap_used, reason = "tests")]

mod copies;
mod forming;
mod harness;
mod members;
mod restarts;
mod versions;
