//! The sources of the cluster secret and of the second secret of a rotation. They are read at the start and on each reload.

use std::path::PathBuf;

use magpie_config::{read_second_secret, read_secret, short_secret};

use super::Settings;

const KEY: &str = "cluster_secret_file";
const SECOND_KEY: &str = "second_cluster_secret_file";

/// A setting, and a message for the operator about it.
type Finding = (&'static str, String);

/// The files of the cluster secrets.
#[derive(Debug, Clone)]
pub(crate) struct SecretFiles {
    first: Option<PathBuf>,
    second: Option<PathBuf>,
}

impl SecretFiles {
    pub(crate) fn of(settings: &Settings) -> Self {
        Self {
            first: settings.cluster_secret_file.clone(),
            second: settings.second_cluster_secret_file.clone(),
        }
    }

    /// Whether a reload has anything to read.
    pub(crate) const fn any(&self) -> bool {
        self.first.is_some() || self.second.is_some()
    }

    /// The first secret; `None` if it does not come from a file.
    pub(crate) fn read_first(&self) -> Result<Option<String>, Finding> {
        let first = self.first.as_deref().map(read_secret).transpose();
        first.map_err(|what| (KEY, what))
    }

    /// The second secret, if there is one now. `has_variable` says whether the environment has the first.
    pub(crate) fn read_second(&self, has_variable: bool) -> Result<Option<String>, Finding> {
        match &self.second {
            None => Ok(None),
            Some(_) if self.first.is_none() && !has_variable => Err((
                SECOND_KEY,
                format!("needs a first secret: set {KEY}, or MAGPIE_CLUSTER_SECRET"),
            )),
            Some(path) => read_second_secret(path).map_err(|what| (SECOND_KEY, what)),
        }
    }
}

/// A warning for each secret that is too short.
pub(crate) fn warnings(first: Option<&str>, second: Option<&str>) -> Vec<Finding> {
    let secrets = [(KEY, first), (SECOND_KEY, second)].into_iter();
    let warnings = secrets.filter_map(|(key, secret)| Some((key, short_secret(secret?)?)));
    warnings.collect()
}

/// Like [`warnings`], for the secrets that a node starts with.
pub(crate) fn warnings_of(config: &magpie_cluster::Config) -> Vec<Finding> {
    let second = config.second_cluster_secret.as_deref();
    warnings(config.cluster_secret.as_deref(), second)
}
