//! Keeps the verified passwords of connected users in the cache, and shares the cache with the other nodes (ADR 28).
//!
//! Sharing is best effort: a lost entry costs one slow check, and is sent again at its next renewal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_auth::{By, PasswordSharing};
use magpie_cluster::{QueryError, Readiness};
use tracing::debug;

use crate::context::NodeContext;

/// The kinds of queries between nodes: their common prefix, "merge this page", and "send the page after this".
const PREFIX: &str = "passwords.";
const MERGE: &str = "passwords.merge";
const FETCH: &str = "passwords.fetch";
/// Logins within this time are sent together.
const LINGER: Duration = Duration::from_millis(100);

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<NodeContext>) {
    let Some(period) = node.access.authenticator.password_cache().renew_every() else {
        return;
    };
    let is_shared = match node.config.auth.password_sharing {
        PasswordSharing::Tls => node.cluster.requires_tls(),
        PasswordSharing::Always => true,
        PasswordSharing::Never => false,
    };
    let share = async {
        if is_shared {
            serve(&node);
            tokio::join!(fetch_when_ready(&node), send_changes(&node));
        }
    };
    let work = async { tokio::join!(renew(&node, period), share) };
    node.stop.run_until_cancelled(work).await;
}

async fn renew(node: &NodeContext, period: Duration) {
    let cache = node.access.authenticator.password_cache();
    let mut ticks = tokio::time::interval(period);
    loop {
        ticks.tick().await;
        if cache.count() == 0 {
            continue;
        }
        let policy = node.access.policy();
        for handles in node.registry.shards() {
            let now = Instant::now();
            for identity in handles.iter().filter_map(|handle| handle.identity()) {
                if let (By::Users, Some(name)) = (identity.by, &identity.subject.username)
                    && let Some(user) = policy.user(name)
                {
                    cache.renew(name, &user.password, now);
                }
            }
            tokio::task::yield_now().await;
        }
        cache.expire(Instant::now());
    }
}

fn serve(node: &NodeContext) {
    // The cluster keeps the handler, which must not keep the cluster alive in turn.
    let cache = Arc::clone(node.access.authenticator.password_cache());
    let handler = move |kind: String, body: Bytes| {
        let answer = match kind.as_str() {
            MERGE => Ok(cache.merge(&body, Instant::now()).unwrap_or_default()),
            FETCH => Ok(cache.page(&body, Instant::now())),
            _ => Err(QueryError::Unknown),
        };
        Box::pin(std::future::ready(answer)) as _
    };
    node.cluster.answer_queries(PREFIX, Arc::new(handler));
}

async fn send_changes(node: &NodeContext) {
    let cache = node.access.authenticator.password_cache();
    loop {
        cache.changed().await;
        tokio::time::sleep(LINGER).await;
        while let Some(page) = cache.take_changes(Instant::now()) {
            node.cluster.ask_all(MERGE, page).await;
        }
    }
}

/// Fetches the other nodes' caches after a start, and after each time in which this node may have missed their changes.
async fn fetch_when_ready(node: &NodeContext) {
    let cache = node.access.authenticator.password_cache();
    let mut readiness = node.cluster.readiness();
    while readiness
        .wait_for(|it| *it == Readiness::Ready)
        .await
        .is_ok()
    {
        for first in node
            .cluster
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
                answer = node.cluster.ask(first.node, FETCH, after).await;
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
