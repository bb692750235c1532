//! A request for a reload, and its result. The node does the reload.

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

/// Asks the node for a reload, and receives the result.
pub type ReloadRequest = oneshot::Sender<Reloaded>;

/// The result of a reload.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reloaded {
    /// The settings whose files were reloaded, and those whose new values were read.
    pub reloaded: Vec<String>,
    /// The settings whose files will be reloaded when the node has started.
    pub pending: Vec<String>,
    /// The files that are unusable. Files that belong together, such as a certificate and its key, all keep their previous values.
    pub failed: Vec<FileProblem>,
    /// Likely mistakes in files that were reloaded.
    pub warnings: Vec<FileProblem>,
    /// The settings that have changed in the configuration file since the node started, and that a reload cannot apply.
    pub needs_restart: Vec<String>,
}

/// A problem with the file of a setting.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FileProblem {
    /// The setting that names the file.
    pub setting: String,
    /// The cause of the failure.
    pub message: String,
}

impl Reloaded {
    /// Requests a reload, and waits for it. `None` if the node has stopped.
    pub async fn request(requests: &mpsc::Sender<ReloadRequest>) -> Option<Self> {
        let (request, result) = oneshot::channel();
        requests.send(request).await.ok()?;
        result.await.ok()
    }

    /// One sentence with all failures, if there are any.
    pub fn error(&self) -> Option<String> {
        let failed = self
            .failed
            .iter()
            .map(|it| format!("{}: {}", it.setting, it.message));
        let failed = failed.collect::<Vec<_>>().join("; ");
        (!failed.is_empty())
            .then(|| format!("the reload failed, and the previous values stay in use for {failed}"))
    }
}
