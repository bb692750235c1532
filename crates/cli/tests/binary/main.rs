//! The binary as its users have it. One program, so that it is linked once, and tests that wait run beside those that work.

#![expect(clippy::unwrap_used, reason = "tests")]

mod api_access;
mod api_surface;
mod backup;
mod clients;
mod cluster;
mod configuration;
mod ctl;
mod damage;
mod dev;
mod dump;
mod endless_input;
mod escaping;
mod imports;
mod init;
mod logging;
mod reference;
mod restore;
mod settings;
mod sinks;
mod slips;
mod start;
mod tls;
mod topic_tree;
mod warnings;
