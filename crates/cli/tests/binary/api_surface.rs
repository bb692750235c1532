//! What scripts, configurations and dashboards depend on: commands and flags, keys, environment variables, exit codes, the HTTP API,
//! `ctl --json` and metrics. The lists in `tests/surface` are those of the last release; these tests fail if something in them is gone.
//!
//! `tests/surface/record` replaces the lists at each release.

mod cluster;
mod commands;
mod exit_codes;
mod http;
mod lists;
mod responses;
mod schema;
