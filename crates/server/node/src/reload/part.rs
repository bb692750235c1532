//! The parts of a node that can be reloaded: their files, and how each is reloaded.

use std::path::PathBuf;
use std::sync::Arc;

use magpie_admin::Tokens;
use magpie_audit::Audit;
use magpie_auth::AuthFile;
use magpie_broker::{ListenerFiles, Node as Broker};
use magpie_cluster::{Cluster, TlsFiles};
use magpie_config::Problem;
use magpie_transport::Https;
use tracing::{error, info};

use super::in_one_line;
use crate::config::rotation::{Sources, Values};
use crate::config::{NodeConfig, cluster_issuer};
use crate::settings::SettingsFollower;

/// A setting, and the file that it names.
pub(super) type File = (String, PathBuf);

/// Files that are reloaded together or not at all.
pub(super) struct Part {
    /// At least one.
    pub(super) settings: Vec<String>,
    /// The files whose change causes a reload.
    pub(super) watched: Vec<File>,
    kind: Kind,
}

#[derive(Clone)]
enum Kind {
    AuditLog(Audit, PathBuf),
    ApiTokens(Sources, Tokens),
    ClusterSecrets(Sources),
    ClusterTls(TlsFiles),
    /// TLS files of MQTT listeners, with the HTTPS listener if it uses them too.
    ListenerTls(ListenerFiles, Option<Https>),
    Auth(AuthFile),
    KeySet,
    PublishCheck,
}

/// The components that start later than the HTTP server.
#[derive(Clone, Default)]
pub(crate) struct Started {
    pub(crate) cluster: Option<Cluster>,
    pub(crate) broker: Option<Broker>,
    pub(crate) settings: Option<Arc<SettingsFollower>>,
}

pub(super) enum Outcome {
    /// The new value is in use, with these warnings.
    Loaded(Vec<Problem>),
    /// The previous value stays in use. The problems have been logged.
    Failed(Vec<Problem>),
    /// The component that uses the files has not started yet.
    NotStarted,
}

impl Part {
    /// The configured parts, in the order of their reload. The key set is last: it needs the new CAs, and may wait for the network.
    pub(super) fn all(config: &NodeConfig, audit: &Audit, https: Option<&Https>) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut add = |kind, files: Vec<(&str, PathBuf)>, is_watched: bool| {
            let files = files
                .into_iter()
                .map(|(setting, path)| (setting.to_owned(), path));
            let files = Vec::from_iter(files);
            let settings = Vec::from_iter(files.iter().map(|(setting, _)| setting.clone()));
            let watched = if is_watched { files } else { Vec::new() };
            if !settings.is_empty() {
                parts.push(Self {
                    settings,
                    watched,
                    kind,
                });
            }
        };
        if let Some(path) = &config.audit_log {
            add(
                Kind::AuditLog(audit.clone(), path.clone()),
                vec![("audit_log", path.clone())],
                false,
            );
        }
        let (tokens, secrets) = (&config.api_token, &config.cluster_secret);
        add(
            Kind::ApiTokens(tokens.clone(), config.http.tokens.clone()),
            tokens.files(),
            config.watch_secrets,
        );
        add(
            Kind::ClusterSecrets(secrets.clone()),
            secrets.files(),
            config.watch_secrets,
        );
        if let Some(tls) = &config.cluster.tls {
            let files = vec![
                ("cluster_tls_cert", tls.certificate.clone()),
                ("cluster_tls_key", tls.key.clone()),
                ("cluster_tls_ca", tls.authority.clone()),
            ];
            add(Kind::ClusterTls(tls.clone()), files, true);
        }
        for files in config.broker.listener_files() {
            let settings = files.settings();
            let https = https.filter(|_| files.is_server_certificate()).cloned();
            let settings = settings
                .iter()
                .map(|(key, path)| (key.as_str(), path.clone()));
            add(Kind::ListenerTls(files, https), settings.collect(), true);
        }
        let auth = &config.broker.auth;
        for (file, files) in auth.files() {
            add(
                Kind::Auth(file),
                files,
                config.watch_secrets || !file.is_secret(),
            );
        }
        let files = config.broker.publish_check.files();
        if !files.is_empty() {
            add(Kind::PublishCheck, files, config.watch_secrets);
        }
        if auth.jwks.is_some() {
            parts.push(Self {
                settings: vec!["auth.jwks".to_owned()],
                watched: Vec::from_iter(
                    auth.key_set_file()
                        .map(|path| ("auth.jwks".to_owned(), path)),
                ),
                kind: Kind::KeySet,
            });
        }
        parts
    }

    pub(super) async fn reload(&self, started: &Started) -> Outcome {
        let setting = self.settings[0].clone();
        let Started {
            cluster, broker, ..
        } = started.clone();
        let reload: Box<dyn FnOnce() -> Outcome + Send> = match (self.kind.clone(), cluster, broker)
        {
            (Kind::AuditLog(audit, path), ..) => Box::new(move || {
                audit.reopen();
                // The audit log's own thread logs a failure.
                outcome(
                    Audit::check_file(&path)
                        .map_err(|error| Problem::new(setting, error.to_string())),
                )
            }),
            (Kind::ApiTokens(sources, tokens), ..) => Box::new(move || {
                secrets("API token", &setting, &sources, |values| {
                    tokens.replace(values.iter())
                })
            }),
            (Kind::ClusterSecrets(sources), Some(cluster), _) => Box::new(move || {
                secrets("cluster secret", &setting, &sources, |values| {
                    let first = values.first.as_deref().unwrap_or_default();
                    cluster.set_secrets(first, values.second.as_deref());
                })
            }),
            (Kind::ClusterTls(files), Some(cluster), _) => {
                Box::new(move || cluster_tls(&cluster, &files))
            }
            (Kind::ListenerTls(files, https), _, broker) => {
                Box::new(move || listener_tls(&files, https.as_ref(), broker.as_ref()))
            }
            (Kind::Auth(file), _, Some(broker)) => {
                Box::new(move || auth_file(&setting, file, &broker))
            }
            (Kind::PublishCheck, _, Some(broker)) => {
                Box::new(move || outcome(broker.reload_publish_check()))
            }
            (Kind::KeySet, _, Some(broker)) => {
                return outcome(
                    broker
                        .authenticator()
                        .reload_key_set()
                        .await
                        .map_err(Problem::from),
                );
            }
            (
                Kind::ClusterSecrets(_)
                | Kind::ClusterTls(_)
                | Kind::Auth(_)
                | Kind::KeySet
                | Kind::PublishCheck,
                ..,
            ) => {
                return Outcome::NotStarted;
            }
        };
        let reloaded = tokio::task::spawn_blocking(reload).await;
        reloaded.unwrap_or_else(|error| {
            outcome(Err(Problem::new(&self.settings[0], error.to_string())))
        })
    }
}

fn outcome(result: Result<(), Problem>) -> Outcome {
    match result {
        Ok(()) => Outcome::Loaded(Vec::new()),
        Err(problem) => Outcome::Failed(vec![problem]),
    }
}

/// Reloads both values of a secret, or neither if a file is unusable.
fn secrets(name: &str, setting: &str, sources: &Sources, replace: impl FnOnce(&Values)) -> Outcome {
    let (key, what) = match sources.read() {
        // A blank value is a mistake that would lock out the operator or the other nodes.
        Ok(values) if values.first.iter().any(|it| it.trim_ascii().is_empty()) => {
            (setting, format!("the {name} is blank"))
        }
        Ok(values) => {
            replace(&values);
            info!(has_second = values.second.is_some(), "reloaded the {name}");
            let warnings = values.warnings.into_iter();
            return Outcome::Loaded(
                warnings
                    .map(|(key, what)| Problem::new(key, what))
                    .collect(),
            );
        }
        Err(finding) => finding,
    };
    error!("{key}: {what}; the previous {name}s stay in use");
    outcome(Err(Problem::new(key, what)))
}

/// This must work before the broker starts: a node may need the new certificate to join its cluster.
fn cluster_tls(cluster: &Cluster, files: &TlsFiles) -> Outcome {
    match cluster.reload_tls() {
        Ok(()) => {
            info!("reloaded the certificate for TLS between nodes");
            Outcome::Loaded(Vec::from_iter(cluster_issuer::warning(files)))
        }
        Err(problem) => {
            error!("{problem}; the certificate from before stays");
            outcome(Err(Problem::new(problem.key, problem.problem)))
        }
    }
}

/// The HTTPS listener runs before the broker does. The broker reports the validity of these files.
fn listener_tls(files: &ListenerFiles, https: Option<&Https>, broker: Option<&Broker>) -> Outcome {
    let of_https = https.map(Https::reload);
    match &of_https {
        Some(Ok(())) => info!("reloaded the HTTPS certificate"),
        Some(Err(problems)) => error!(
            "{}; HTTPS keeps the previous certificate",
            in_one_line(problems)
        ),
        None => {}
    }
    match (broker.map(|it| it.reload_tls(files)), of_https) {
        (Some(Err(problems)), _) | (_, Some(Err(problems))) => Outcome::Failed(problems),
        (Some(Ok(warnings)), _) => Outcome::Loaded(warnings),
        (None, _) => Outcome::NotStarted,
    }
}

fn auth_file(setting: &str, file: AuthFile, broker: &Broker) -> Outcome {
    match broker.authenticator().reload(file) {
        Ok(warnings) => {
            info!("reloaded {setting}");
            Outcome::Loaded(warnings)
        }
        Err(error) => {
            error!("{error}; the previous value stays in use");
            outcome(Err(error.into()))
        }
    }
}
