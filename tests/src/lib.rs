//! The kit for tests that run nodes.
//!
//! [`Node`] and [`Cluster`] configure, start, query and stop processes of the `magpie` binary. Only the tests of `cli` can use them, because Cargo
//! builds the binary for those. Tests that run a part of a node in their own process share the ports, the directories and the waiting.
//!
//! The kit depends on no crate of the server, so a change to the server does not rebuild it. Every failure is a panic.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

mod cluster;
mod command;
mod directory;
mod http;
mod node;
mod platform;
mod ports;
mod process;
mod wait;

pub use cluster::{Cluster, ClusterPermit};
pub use command::{magpie, output, run, sh, shell, streams, typed, wrapped};
pub use directory::scratch_dir;
pub use http::{Http, Response};
pub use node::{Node, Settings};
pub use platform::{WITHIN_A_MINUTE, forbid_writes, full_device, processes_with};
pub use ports::free_ports;
pub use process::{Process, kill};
pub use wait::{PATIENCE, eventually, until, within};
