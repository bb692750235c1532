//! Reloads what can change while a node runs, on [`Handle::reload`](crate::Handle::reload).

use magpie_admin::Tokens;
use magpie_cluster::Cluster;
use magpie_config::Problem;
use magpie_transport::Https;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::config::cluster_secret::{self, SecretFiles};
use crate::config::rotation::Sources;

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

/// Reloads both cluster secrets, or neither if a file is unusable. `at_start` is the first secret, which stays if it came from the environment.
pub(crate) fn cluster_secrets(cluster: &Cluster, files: &SecretFiles, at_start: Option<&str>) {
    if !files.any() {
        return;
    }
    let read = files.read_first();
    match read.and_then(|first| Ok((first, files.read_second(at_start.is_some())?))) {
        Ok((first, second)) => {
            let (first, second) = (first.as_deref().or(at_start), second.as_deref());
            cluster.set_secrets(first.unwrap_or_default(), second);
            info!(has_second = second.is_some(), "reloaded the cluster secret");
            for (key, what) in cluster_secret::warnings(first, second) {
                warn!("{key}: {what}");
            }
        }
        Err((key, what)) => error!("{key}: {what}; the previous cluster secrets stay in use"),
    }
}

/// Reloads the certificate for TLS between nodes. This must work before the broker starts: a node may need the new certificate to join its cluster.
pub(crate) fn cluster_tls(cluster: &Cluster) {
    if let Err(problem) = cluster.reload_tls() {
        error!("{problem}; the certificate from before stays");
    }
}

/// Reloads both API tokens, or neither if a file is unusable.
pub(crate) fn api_tokens(sources: &Sources, tokens: &Tokens) {
    if !sources.has_files() {
        return;
    }
    match sources.read() {
        // A blank token matches nothing, and would lock the operator out.
        Ok(values) if values.first.iter().any(|it| it.trim_ascii().is_empty()) => {
            error!("api_token_file: the token is blank; the previous API tokens stay in use");
        }
        Ok(values) => {
            tokens.replace(values.iter());
            info!(
                has_second = values.second.is_some(),
                "reloaded the API token"
            );
            for (key, what) in values.warnings {
                warn!("{key}: {what}");
            }
        }
        Err((key, what)) => error!("{key}: {what}; the previous API tokens stay in use"),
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
