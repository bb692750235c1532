//! Gauges that only a partition's leader reports. They return to 0 when it loses leadership, so that a sum over the nodes is correct.

use magpie_state::PartitionId;

/// The gauges of one partition. Dropping this resets them to 0.
#[derive(Debug)]
pub struct LeaderGauges {
    partition: String,
    names: &'static [&'static str],
}

impl LeaderGauges {
    /// The gauges with these names, labelled with the partition.
    pub fn new(partition: PartitionId, names: &'static [&'static str]) -> Self {
        Self {
            partition: partition.to_string(),
            names,
        }
    }

    /// Sets the gauges; `values` is in the order of the names.
    pub fn set<const N: usize>(&self, values: [u64; N]) {
        for (name, value) in self.names.iter().zip(values) {
            metrics::gauge!(*name, "partition" => self.partition.clone()).set(value as f64);
        }
    }
}

impl Drop for LeaderGauges {
    fn drop(&mut self) {
        for name in self.names {
            metrics::gauge!(*name, "partition" => self.partition.clone()).set(0.0);
        }
    }
}
