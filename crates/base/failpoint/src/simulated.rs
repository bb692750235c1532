//! The hook through which the simulation chooses sizes, counts cases and stops nodes at fail points. Only in debug builds.

use std::sync::OnceLock;

static SIMULATION: OnceLock<&'static dyn Simulation> = OnceLock::new();

/// The value that a [size](crate::Size) has in the simulation.
#[derive(Debug, Clone, Copy)]
pub enum Scale {
    /// As in a release.
    Normal,
    /// This fraction of the normal value, but no less than the tiny one.
    DividedBy(u32),
    /// So small that a few messages exceed it.
    Tiny,
}

/// The simulation, as a node sees it.
pub trait Simulation: Sync {
    /// How large the [sizes](crate::Size) of this group are.
    fn scale(&self, group: &str) -> Scale;

    /// The calling thread has reached a fail point. This does not return if its node dies there.
    fn reach(&self, point: &str);

    /// A node has reached a [case](crate::case).
    fn count_case(&self, name: &str);

    /// Sets the exemption of what the calling thread does next, and returns the previous one.
    fn exempt(&self, from: Option<crate::Exempt>) -> Option<crate::Exempt>;
}

/// Sets the simulation for the rest of the process. Only the first call has an effect.
pub fn install(simulation: &'static dyn Simulation) {
    let _ = SIMULATION.set(simulation);
}

pub(crate) fn installed() -> Option<&'static dyn Simulation> {
    SIMULATION.get().copied()
}
