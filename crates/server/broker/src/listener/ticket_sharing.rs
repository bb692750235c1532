//! Exchanges the keys of TLS session tickets with the other nodes, outside Raft, so that none reaches a disk (ADR 15).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_cluster::{Cluster, Readiness};
use magpie_transport::TicketKeys;
use tokio_util::sync::CancellationToken;

use crate::config::Config;

/// The kind of the query. Its body has the keys of the caller, and its answer those of the other node.
const EXCHANGE: &str = "tickets.exchange";
/// The interval that spreads a rotated key, and repairs a lost exchange.
const EXCHANGE_EVERY: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(crate) async fn run(
    config: Arc<Config>,
    cluster: Cluster,
    keys: Arc<TicketKeys>,
    stop: CancellationToken,
) {
    let mut with_tls = config.endpoints().into_iter().filter_map(|it| it.tls);
    let has_tickets = with_tls.any(|it| it.client_ca.is_none());
    if !has_tickets
        || !config
            .listener
            .tls_ticket_sharing
            .applies(cluster.requires_tls())
    {
        return;
    }
    let served = Arc::clone(&keys);
    let handler = move |_: String, body: Bytes| {
        served.merge(&body, Instant::now());
        Box::pin(std::future::ready(Ok(served.export(Instant::now()).into()))) as _
    };
    cluster.queries.answer_queries(EXCHANGE, Arc::new(handler));
    let exchanges = async {
        let mut readiness = cluster.health.readiness();
        while readiness
            .wait_for(|it| *it == Readiness::Ready)
            .await
            .is_ok()
        {
            let replies = cluster
                .queries
                .ask_all(EXCHANGE, keys.export(Instant::now()).into())
                .await;
            for answer in replies.into_iter().filter_map(|reply| reply.answer.ok()) {
                keys.merge(&answer, Instant::now());
            }
            // A node that was not ready may have missed the start of another.
            let _ = tokio::time::timeout(EXCHANGE_EVERY, readiness.changed()).await;
        }
    };
    stop.run_until_cancelled(exchanges).await;
}
