//! Reloads what can change while a node runs, on [`Handle::reload`](crate::Handle::reload).

use magpie_admin::Tokens;
use magpie_cluster::Cluster;
use magpie_config::Problem;
use magpie_transport::Https;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::config::rotation::{Sources, Values};

/// Calls `reload`, which may block, after each request; at once if a request is pending.
pub(crate) async fn on_request(
    mut requests: watch::Receiver<()>,
    reload: impl FnOnce() + Clone + Send + 'static,
) {
    while requests.changed().await.is_ok() {
        if let Err(error) = tokio::task::spawn_blocking(reload.clone()).await {
            warn!(%error, "reload failed");
        }
    }
}

/// Reloads the certificate for TLS between nodes. This must work before the broker starts: a node may need the new certificate to join its cluster.
pub(crate) fn cluster_tls(cluster: &Cluster) {
    if let Err(problem) = cluster.reload_tls() {
        error!("{problem}; the certificate from before stays");
    }
}

pub(crate) fn cluster_secrets(sources: &Sources, cluster: &Cluster) {
    secrets("cluster secret", sources, |values| {
        let first = values.first.as_deref().unwrap_or_default();
        cluster.set_secrets(first, values.second.as_deref());
    });
}

pub(crate) fn api_tokens(sources: &Sources, tokens: &Tokens) {
    secrets("API token", sources, |values| tokens.replace(values.iter()));
}

/// Reloads both values of a secret, or neither if a file is unusable.
fn secrets(name: &str, sources: &Sources, replace: impl FnOnce(&Values)) {
    if !sources.has_files() {
        return;
    }
    match sources.read() {
        // A blank value is a mistake that would lock out the operator or the other nodes.
        Ok(values) if values.first.iter().any(|it| it.trim_ascii().is_empty()) => {
            error!("the {name} is blank; the previous {name}s stay in use");
        }
        Ok(values) => {
            replace(&values);
            info!(has_second = values.second.is_some(), "reloaded the {name}");
            for (key, what) in values.warnings {
                warn!("{key}: {what}");
            }
        }
        Err((key, what)) => error!("{key}: {what}; the previous {name}s stay in use"),
    }
}

/// Reloads the certificate of the HTTPS listener, which runs before the broker does. The broker reports the validity and the metrics of these files.
pub(crate) fn https(https: &Https) {
    match https.reload().map_err(|problems| in_one_line(&problems)) {
        Ok(()) => info!("reloaded the HTTPS certificate"),
        Err(problems) => error!("{problems}; HTTPS keeps the previous certificate"),
    }
}

pub(crate) fn in_one_line(problems: &[Problem]) -> String {
    let lines = problems.iter().map(|it| format!("{}: {}", it.key, it.what));
    lines.collect::<Vec<_>>().join("; ")
}
