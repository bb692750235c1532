#![expect(clippy::unwrap_used, reason = "tests")]

mod checkpoint;
mod cluster;
mod fatal;
mod guards;
mod harness;
mod heartbeats;
mod install;
mod log_behind;
mod log_suite;
mod payloads;
mod peer;
mod power_loss;
mod read_round;
mod rollback;
mod shards;

/// Stores for a state that has no records.
pub(crate) fn in_memory(rows: impl magpie_storage::KeyValue) -> crate::Stores {
    let disk = magpie_storage::SimulatedDisk::default();
    crate::Stores {
        rows: std::sync::Arc::new(rows),
        payloads: magpie_storage::PayloadDir::new("/payloads", disk),
    }
}
