//! Counts the QoS 0 and direct messages that match a sink's filters, and that it does not store.
//! They pass no backlog, so the node that accepts them counts them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_state::Sink;
use tonic::Status;

use crate::proto;

/// The counts of this node since it started.
#[derive(Default)]
pub struct SinkSkips(ArcSwap<Vec<Arc<Skips>>>);

struct Skips {
    sink: u64,
    filters: Vec<TopicFilter>,
    stores_qos0: AtomicBool,
    count: AtomicU64,
    metric: magpie_metrics::Counter,
}

impl SinkSkips {
    /// Counts for these sinks from now on.
    pub(super) fn follow(&self, sinks: &[Sink]) {
        let known = self.0.load_full();
        let skips_of = |sink: &Sink| {
            let known = known.iter().find(|it| it.sink == sink.id).cloned();
            let skips = known.unwrap_or_else(|| {
                Arc::new(Skips {
                    sink: sink.id,
                    filters: sink.topic_filters().collect(),
                    stores_qos0: AtomicBool::default(),
                    count: AtomicU64::new(0),
                    metric: magpie_metrics::SINK_SKIPPED_TOTAL.with(sink.name.clone()),
                })
            });
            skips.stores_qos0.store(sink.stores_qos0, Ordering::Relaxed);
            skips
        };
        self.0.store(Arc::new(sinks.iter().map(skips_of).collect()));
    }

    /// Counts each message for the sinks that match its topic, and skip its QoS.
    pub fn count(&self, messages: &mut dyn Iterator<Item = (&TopicName, QoS)>) {
        let all = self.0.load();
        if all.is_empty() {
            return;
        }
        let messages = Vec::from_iter(messages);
        for skips in all.iter() {
            let stores_qos0 = skips.stores_qos0.load(Ordering::Relaxed);
            let matching = messages.iter().filter(|(topic, qos)| {
                !(stores_qos0 && *qos == QoS::AtMostOnce)
                    && skips.filters.iter().any(|it| it.matches(topic))
            });
            if let count @ 1.. = matching.count() as u64 {
                skips.count.fetch_add(count, Ordering::Relaxed);
                skips.metric.increment(count);
            }
        }
    }

    /// The counts, as this node reports them to others.
    pub(crate) async fn serve(
        &self,
        _: proto::SinkSkipsRequest,
    ) -> Result<proto::SinkSkipsReply, Status> {
        let count_of = |it: &Arc<Skips>| proto::SinkSkipCount {
            sink: it.sink,
            messages: it.count.load(Ordering::Relaxed),
        };
        let counts = self.0.load().iter().map(count_of).collect();
        Ok(proto::SinkSkipsReply { counts })
    }
}
