//! Keeps the verified passwords of connected users in the cache, and shares the cache with the other nodes (ADR 15).
//!
//! Sharing is best effort: a lost entry costs one slow check, and is sent again at its next renewal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_auth::{By, PasswordCache};
use magpie_cluster::{Cluster, QueryError, Readiness};
use magpie_config::Sharing;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::auth::access::Access;
use crate::registry::Registry;

/// The kinds of queries between nodes: their common prefix, "merge this page", and "send the page after this".
const PREFIX: &str = "passwords.";
const MERGE: &str = "passwords.merge";
const FETCH: &str = "passwords.fetch";
/// Logins within this time are sent together.
const LINGER: Duration = Duration::from_millis(100);

/// Runs until the node stops.
pub(crate) async fn run(
    access: Arc<Access>,
    registry: Arc<Registry>,
    cluster: Cluster,
    sharing: Sharing,
    stop: CancellationToken,
) {
    let cache = access.authenticator.password_cache();
    let Some(period) = cache.renew_every() else {
        return;
    };
    let share = async {
        if sharing.applies(cluster.requires_tls()) {
            serve(&cluster, Arc::clone(cache));
            tokio::join!(
                fetch_when_ready(&cluster, cache),
                send_changes(&cluster, cache)
            );
        }
    };
    let work = async { tokio::join!(renew(&access, &registry, period), share) };
    stop.run_until_cancelled(work).await;
}

async fn renew(access: &Access, registry: &Registry, period: Duration) {
    let cache = access.authenticator.password_cache();
    let mut ticks = tokio::time::interval(period);
    loop {
        ticks.tick().await;
        if cache.count() == 0 {
            continue;
        }
        let policy = access.policy();
        for handles in registry.shards() {
            let now = Instant::now();
            for identity in handles.iter().filter_map(|handle| handle.identity()) {
                if let (By::Users, Some(name)) = (identity.by, &identity.subject.username)
                    && let Some(hash) = policy.user(name).and_then(|it| it.password.as_ref())
                {
                    cache.renew(name, hash, now);
                }
            }
            tokio::task::yield_now().await;
        }
        cache.expire(Instant::now());
    }
}

fn serve(cluster: &Cluster, cache: Arc<PasswordCache>) {
    let handler = move |kind: String, body: Bytes| {
        let answer = match kind.as_str() {
            MERGE => Ok(cache.merge(&body, Instant::now()).unwrap_or_default()),
            FETCH => Ok(cache.page(&body, Instant::now())),
            _ => Err(QueryError::Unknown),
        };
        Box::pin(std::future::ready(answer)) as _
    };
    cluster.queries.answer_queries(PREFIX, Arc::new(handler));
}

async fn send_changes(cluster: &Cluster, cache: &PasswordCache) {
    loop {
        cache.changed().await;
        tokio::time::sleep(LINGER).await;
        while let Some(page) = cache.take_changes(Instant::now()) {
            cluster.queries.ask_serving(MERGE, page).await;
        }
    }
}

/// Fetches the other nodes' caches after a start, and after each time in which this node may have missed their changes.
async fn fetch_when_ready(cluster: &Cluster, cache: &PasswordCache) {
    let mut readiness = cluster.health.readiness();
    while readiness
        .wait_for(|it| *it == Readiness::Ready)
        .await
        .is_ok()
    {
        for first in cluster
            .queries
            .ask_all(FETCH, Bytes::new())
            .await
            .into_iter()
            .skip(1)
        {
            let mut answer = first.answer;
            while let Some(after) = answer
                .as_ref()
                .ok()
                .and_then(|page| cache.merge(page, Instant::now()))
            {
                answer = cluster.queries.ask(first.node, FETCH, after).await;
            }
            if let Err(error) = answer {
                debug!(node = first.name, %error, "cannot fetch the verified passwords of a node");
            }
        }
        if readiness.changed().await.is_err() {
            return;
        }
    }
}
