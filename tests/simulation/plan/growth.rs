//! The plan of one run of the [generator of costs](crate::growth).

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Plan;

/// The dimensions and the probes of one run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Growth {
    /// The number of items in each dimension.
    pub(crate) size: usize,
    /// The names of the dimensions to grow; all if this is empty.
    pub(crate) dimensions: Vec<String>,
    /// Parts of the names of the probes to run; all if this is empty.
    pub(crate) probes: Vec<String>,
}

impl Plan {
    /// A healthy cluster with every feature. One partition has all the data, which makes a scan
    /// as long as it can be.
    pub(crate) fn with_growth(growth: Growth) -> Self {
        let plan = json!({
            "growth": growth,
            "seed": 1,
            "nodes": 3,
            "settings": {
                "partitions": "1",
                "cluster.chats": "true",
                "cluster.chat_presence": "true",
                "cluster.connection_events": "true",
                "cluster.delayed": "true",
                "cluster.events": "true",
                "cluster.log_retain": "5s",
                "cluster.member_push_filters": "chat/#",
            },
            "tiny": [],
            "latency_max_ms": 0,
            "sync_max_ms": 0,
            "has_fallocate": true,
            "padding": 0,
            "has_access": false,
            "has_history": false,
            "share_group": "AtLeastOnce",
            "devices": [],
            "steps": [],
        });
        serde_json::from_value(plan).expect("a valid plan")
    }
}
