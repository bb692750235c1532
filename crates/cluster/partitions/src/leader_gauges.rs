//! Gauges that only a partition's leader reports. They return to 0 when it loses leadership, so that a sum over the nodes is correct.

use magpie_metrics::{Gauge, Metric};
use magpie_state::PartitionId;

/// The gauges of one partition. Dropping this resets them to 0.
#[derive(Debug)]
pub struct LeaderGauges {
    partition: String,
    gauges: &'static [&'static Metric<Gauge, 1>],
}

impl LeaderGauges {
    /// These gauges, labelled with the partition.
    pub fn new(partition: PartitionId, gauges: &'static [&'static Metric<Gauge, 1>]) -> Self {
        Self {
            partition: partition.to_string(),
            gauges,
        }
    }

    /// Sets the gauges; `values` is in the order of the gauges.
    pub fn set<const N: usize>(&self, values: [u64; N]) {
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge.with(self.partition.clone()).set(value as f64);
        }
    }
}

impl Drop for LeaderGauges {
    fn drop(&mut self) {
        for gauge in self.gauges {
            gauge.with(self.partition.clone()).set(0.0);
        }
    }
}
