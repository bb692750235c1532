//! The hook through which the simulation chooses sizes, counts cases and stops nodes at fail points. Only in debug builds.

use std::sync::OnceLock;

static SIMULATION: OnceLock<&'static dyn Simulation> = OnceLock::new();

/// The simulation, as a node sees it.
pub trait Simulation: Sync {
    /// Whether the [sizes](crate::Size) of this group are tiny.
    fn is_tiny(&self, group: &str) -> bool;

    /// The calling thread has reached a fail point. This does not return if its node dies there.
    fn reach(&self, point: &str);

    /// A node has reached a [case](crate::case).
    fn count_case(&self, name: &str);
}

/// Sets the simulation for the rest of the process. Only the first call has an effect.
pub fn install(simulation: &'static dyn Simulation) {
    let _ = SIMULATION.set(simulation);
}

pub(crate) fn installed() -> Option<&'static dyn Simulation> {
    SIMULATION.get().copied()
}
