//! Deterministic simulation: real nodes, random clients and faults in one process, and a checker of the guarantees.
//!
//! `docs/developers/simulation.md` tells how to run and extend it. It replaces functions of glibc, and needs the network hook of debug builds.

#[cfg(all(target_os = "linux", target_env = "gnu", debug_assertions))]
#[path = "."]
mod supported {
    pub(crate) mod check;
    pub(crate) mod child;
    pub(crate) mod coverage;
    pub(crate) mod hooks;
    pub(crate) mod machine;
    pub(crate) mod network;
    pub(crate) mod os;
    pub(crate) mod plan;
    pub(crate) mod record;
    pub(crate) mod runner;
    pub(crate) mod scenario;
    pub(crate) mod shrink;
    pub(crate) mod story;
    pub(crate) mod workload;
    pub(crate) mod world;
}

#[cfg(all(target_os = "linux", target_env = "gnu", debug_assertions))]
use supported::{runner::main, *};

#[cfg(not(all(target_os = "linux", target_env = "gnu", debug_assertions)))]
fn main() {
    println!("the simulation is skipped: it needs Linux with glibc, and debug assertions");
}
