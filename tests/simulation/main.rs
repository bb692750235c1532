//! Deterministic simulation: real nodes, random clients and faults in one process, and a checker of the guarantees.
//!
//! `docs/developers/simulation.md` tells how to run and extend it. It replaces functions of glibc, and needs the network hook of debug builds.

#[cfg_attr(
    not(all(target_os = "linux", target_env = "gnu", debug_assertions)),
    expect(dead_code, reason = "no test runs on this platform")
)]
mod libtest;

#[cfg(all(target_os = "linux", target_env = "gnu", debug_assertions))]
#[path = "."]
mod supported {
    pub(crate) mod certificates;
    pub(crate) mod check;
    pub(crate) mod child;
    pub(crate) mod coverage;
    pub(crate) mod growth;
    pub(crate) mod hooks;
    pub(crate) mod machine;
    pub(crate) mod network;
    pub(crate) mod os;
    pub(crate) mod plan;
    pub(crate) mod record;
    pub(crate) mod runner;
    pub(crate) mod scenario;
    pub(crate) mod self_test;
    pub(crate) mod shrink;
    pub(crate) mod stored;
    pub(crate) mod story;
    pub(crate) mod workload;
    pub(crate) mod world;
}

#[cfg(all(target_os = "linux", target_env = "gnu", debug_assertions))]
use supported::{runner::main, *};

#[cfg(not(all(target_os = "linux", target_env = "gnu", debug_assertions)))]
fn main() -> std::process::ExitCode {
    let options: libtest::Options = clap::Parser::parse();
    if options.list {
        return std::process::ExitCode::SUCCESS;
    }
    let name = libtest::full_name("all");
    let mut summary = libtest::Summary::default();
    if options.selects(&name) {
        println!("test {name} ... ignored, needs Linux with glibc, and debug assertions");
        summary.ignored = 1;
    } else {
        summary.filtered_out = 1;
    }
    summary.report()
}
