//! Validates the merged settings, and turns them into the configuration of each part of the node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use magpie_auth::AuthConfig;
use magpie_cluster::ConfigError;
use magpie_config::Section as _;
use magpie_task::Live;

use super::address_clashes::AddressClashes;
use super::comparison::{self, StartValues};
use super::keys::{self, Key};
use super::layers::{self, Layers, Merged};
use super::log_level;
use super::problem::{Problem, Problems};
use super::rotation::{Finding, Sources, Values};
use super::settings::TlsMode;
use super::{LogFormat, MemoryMax, Settings, cluster_issuer};

/// A validated configuration, ready for [`Node::bind`](crate::Node::bind).
pub struct NodeConfig {
    /// Membership, replication and the data directory.
    pub cluster: magpie_cluster::Config,
    pub(crate) cluster_secret: Sources,
    /// Listeners, sessions and authentication.
    pub broker: magpie_broker::Config,
    /// The HTTP server.
    pub http: magpie_admin::Config,
    pub(crate) api_token: Sources,
    /// Whether secrets are reloaded when their files change.
    pub(crate) watch_secrets: bool,
    /// Warnings about the cluster secrets and the API tokens, which the node logs at its start.
    pub(crate) secret_warnings: Vec<Finding>,
    /// Warnings about seeds with which no cluster can form, which the node logs too.
    pub(crate) seed_warnings: Vec<Finding>,
    /// The configuration files, and all files that the settings name.
    pub(crate) files: Vec<PathBuf>,
    /// For the caller, which knows the limits of the process. If this is `Auto`, `cluster.memory_max` is `None` until the caller sets it.
    pub memory_max: MemoryMax,
    /// The file of the audit log, if there is one.
    pub audit_log: Option<PathBuf>,
    /// For the caller, which installs the log subscriber.
    pub log_format: LogFormat,
    /// A valid `tracing_subscriber::EnvFilter`, also for the caller.
    pub log_level: String,
    /// Problems that do not prevent a start, for `magpie check-config`. A running node logs them itself.
    pub warnings: Vec<Problem>,
    /// The defaults that this release has changed, as far as they affect this configuration.
    pub changed_defaults: Vec<Problem>,
    /// Warnings about durations that were too short and have been raised. The caller logs them.
    pub adjusted: Vec<Problem>,
    pub(crate) start_values: Arc<StartValues>,
}

impl NodeConfig {
    /// Gives the node a budget for transient memory. Only a node that has its process to itself can have one.
    pub fn set_memory(&mut self, memory: magpie_broker::Memory) {
        self.http.memory = memory;
    }

    /// Reads, merges and validates all layers.
    ///
    /// # Errors
    /// All problems at once: first unknown keys and malformed values, then invalid combinations.
    pub fn load(layers: &Layers) -> Result<Self, Problems> {
        Self::load_with(layers, |_| Default::default())
    }

    /// As [`load`](Self::load), and also reads the files of `[auth]`, which a node reads only when its cluster has formed.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn check(layers: &Layers) -> Result<Self, Problems> {
        Self::load_with(layers, AuthConfig::check_files)
    }

    /// `check_auth` returns problems and warnings.
    fn load_with(
        layers: &Layers,
        check_auth: fn(&AuthConfig) -> (Vec<magpie_config::Problem>, Vec<magpie_config::Problem>),
    ) -> Result<Self, Problems> {
        let (merged, mut problems) = layers::merge(layers);
        if problems.iter().any(Problem::concerns_whole_file) {
            // Without the file's values, further problems would be misleading.
            return Err(Problems(problems));
        }
        let settings = &merged.settings;
        let mut read = |sources: Sources| {
            let values = sources.read().unwrap_or_else(|(key, what)| {
                problems.push(merged.locate(key, what));
                Values::default()
            });
            (sources, values)
        };
        let cluster_secret = read(Sources::cluster_secret(settings, &layers.variables));
        let api_token = read(Sources::api_token(settings, &layers.variables));
        let secret_failed = problems
            .iter()
            .any(|problem| problem.key.ends_with("cluster_secret_file"));

        let (mut config, adjusted) = Self::new(
            settings,
            cluster_secret,
            api_token,
            StartValues::new(layers, &merged),
        );
        if merged.is_default("session.publish_deadline") {
            let deadline = settings.session.publish_deadline;
            let deadline = deadline.max(config.cluster.leaderless_max());
            config.cluster.publish_deadline = deadline;
            config.broker.session.publish_deadline = deadline;
        }
        let mut found = config.problems(settings, &merged);
        // An unreadable secret has been reported above, with its cause.
        found.retain(|problem| !(secret_failed && problem.key == "cluster_secret_file"));
        problems.extend(found);
        let (of_auth, auth_warnings) = check_auth(&settings.auth);
        problems.extend(
            of_auth
                .into_iter()
                .map(|it| merged.locate(&it.key, it.what)),
        );
        if problems.is_empty() {
            let overlaps = AddressClashes::find(settings, &config.broker).warnings;
            let broker = config
                .broker
                .warnings()
                .into_iter()
                .chain(auth_warnings)
                .chain(overlaps);
            let issuer = config
                .cluster
                .tls
                .as_ref()
                .and_then(cluster_issuer::warning);
            let broker = broker
                .chain(issuer)
                .map(|it| merged.locate(&it.key, it.what));
            let cluster = config.cluster.warnings().into_iter();
            let cluster = cluster.map(|it| merged.locate(it.key, it.problem));
            let secrets = config.secret_warnings.iter().chain(&config.seed_warnings);
            let secrets = secrets.map(|(key, what)| merged.locate(key, what));
            config.warnings = broker.chain(cluster).chain(secrets).collect();
            config.adjusted = adjusted
                .into_iter()
                .map(|time| merged.locate(&format!("cluster.{}", time.key), time.problem))
                .collect();
            config.http.shared_settings = comparison::shared(&merged, &config);
            config.changed_defaults = super::changed_defaults::affecting(&merged, &config.http);
            Ok(config)
        } else {
            Err(Problems(problems))
        }
    }

    fn new(
        settings: &Settings,
        (cluster_secret, secrets): (Sources, Values),
        (api_token, tokens): (Sources, Values),
        start_values: StartValues,
    ) -> (Self, Vec<ConfigError>) {
        let advertise = settings
            .cluster_advertise
            .clone()
            .unwrap_or_else(|| settings.cluster_listen.to_string());
        // Nodes compare these addresses as text, and host names are case-insensitive.
        let advertise = advertise.to_ascii_lowercase();
        let seeds = settings.seeds.iter().map(|it| it.to_ascii_lowercase());
        // A listener on all interfaces is announced to other nodes under this node's advertised host.
        let host = advertise
            .rsplit_once(':')
            .map_or(advertise.as_str(), |(host, _)| host);
        let announced = |address: SocketAddr| match address.ip().is_unspecified() {
            true => format!("{host}:{}", address.port()),
            false => address.to_string(),
        };
        let mut cluster = magpie_cluster::Config {
            data_dir: settings.data_dir.clone(),
            node_name: settings.node_name.clone(),
            zone: settings.zone.clone().filter(|zone| !zone.is_empty()),
            is_standby: settings.standby,
            cluster_listen: settings.cluster_listen.to_string(),
            http_addr: announced(settings.http_listen),
            mqtt_addr: settings
                .listener
                .mqtt_listen
                .map(announced)
                .unwrap_or_default(),
            cluster_advertise: advertise.clone(),
            seeds: seeds.collect(),
            cluster_id: settings.cluster_id.clone().filter(|id| !id.is_empty()),
            tls: cluster_tls(settings),
            cluster_secret: secrets.first,
            second_cluster_secret: secrets.second,
            partitions: settings.partitions,
            replication_factor: settings.replication_factor,
            direct_filters: settings.direct_filters.clone(),
            route_covers: settings.route_covers.clone(),
            publish_deadline: settings.session.publish_deadline,
            history_files_max: settings.history.open_files,
            history_index_bytes: settings.history.index_memory.as_u64(),
            copy_bytes_per_s: settings.history.copy_rate.as_u64(),
            verify_every: settings.history.verify_every,
            verify_bytes_per_s: settings.history.verify_rate.as_u64(),
            settings: Live::new(settings.of_cluster()),
            memory_max: settings.memory_max.bytes(),
            ..magpie_cluster::Config::default()
        };
        cluster.settings.get_mut().is_provisional = true;
        let adjusted = cluster.derive_timeouts();
        cluster.newest.0 += formats_ahead();
        let config = Self {
            cluster,
            cluster_secret,
            broker: settings.of_broker(),
            http: magpie_admin::Config {
                memory: magpie_broker::Memory::default(),
                listen: settings.http_listen,
                tokens: magpie_admin::Tokens::new(tokens.iter()),
                trusts_loopback: settings.trust_loopback,
                limits: settings.http.clone(),
                sso: settings.sso.clone(),
                shared_settings: BTreeMap::new(),
            },
            api_token,
            watch_secrets: settings.watch_secrets,
            secret_warnings: [secrets.warnings, tokens.warnings].concat(),
            seed_warnings: seed_warnings(settings),
            files: files(settings, &start_values.layers),
            memory_max: settings.memory_max,
            audit_log: settings.audit_log.clone(),
            log_format: settings.log_format,
            log_level: log_level::filter(&settings.log_level).unwrap_or_default(),
            warnings: Vec::new(),
            changed_defaults: Vec::new(),
            adjusted: Vec::new(),
            start_values: Arc::new(start_values),
        };
        (config, adjusted)
    }

    /// Validates the values together; each one alone has been parsed already.
    fn problems(&self, settings: &Settings, merged: &Merged) -> Vec<Problem> {
        let mut problems = Vec::new();
        for problem in self.cluster.problems() {
            let key = keys::of_cluster(problem.key);
            problems.push(merged.locate(&key, problem.problem));
        }
        for problem in self.broker.problems() {
            problems.push(merged.locate(&problem.key, problem.what));
        }
        let mut report = |key: &str, what: String| problems.push(merged.locate(key, what));
        if let Err(what) = log_level::filter(&settings.log_level) {
            report("log_level", what);
        }
        if settings.node_name.is_empty() {
            report(
                "node_name",
                "is empty; leave it out to use the host name".to_owned(),
            );
        }
        let mut bounds = Vec::new();
        settings.check_bounds(&mut bounds);
        settings.http.check_bounds(&mut bounds);
        bounds.extend(settings.sso.problems(&settings.auth));
        for problem in bounds {
            report(&problem.key, problem.what);
        }
        let tls = [
            ("cluster_tls_cert", &settings.cluster_tls_cert),
            ("cluster_tls_key", &settings.cluster_tls_key),
            ("cluster_tls_ca", &settings.cluster_tls_ca),
        ];
        let is_optional = settings.cluster_tls_mode == TlsMode::Optional;
        if tls.iter().any(|(_, path)| path.is_some()) || is_optional {
            for (key, _) in tls.iter().filter(|(_, path)| path.is_none()) {
                report(key, "must be set as well, for TLS between nodes".to_owned());
            }
        }
        if settings.standby
            && settings
                .seeds
                .iter()
                .all(|it| *it == self.cluster.cluster_advertise)
        {
            let what = "needs the other nodes in seeds. If this node has a restored cluster, remove standby";
            report("standby", what.to_owned());
        }
        for seed in &settings.seeds {
            if let Err(what) = check_host_port(seed) {
                report("seeds", format!("\"{seed}\" {what}"));
            }
        }
        match &settings.cluster_advertise {
            Some(advertise) => {
                if let Err(what) = check_host_port(advertise) {
                    report("cluster_advertise", format!("\"{advertise}\" {what}"));
                }
            }
            None if !settings.seeds.is_empty() && settings.cluster_listen.ip().is_unspecified() => {
                let what = format!(
                    "must be set, because other nodes cannot connect to {}: give the HOST:PORT at which they reach this node",
                    settings.cluster_listen
                );
                report("cluster_advertise", what);
            }
            None => {}
        }
        for clash in AddressClashes::find(settings, &self.broker).errors {
            report(&clash.key, clash.what);
        }
        problems
    }
}

/// In debug builds, `FORMATS_AHEAD` makes a node support this many data formats beyond those of its release, to simulate a future release. These
/// formats add nothing, but a cluster can be upgraded to them.
fn formats_ahead() -> u32 {
    if !cfg!(debug_assertions) {
        return 0;
    }
    let ahead = std::env::var("FORMATS_AHEAD").unwrap_or_default();
    ahead.parse().unwrap_or(0)
}

/// `None` unless all three files are set; [`NodeConfig::problems`] reports an incomplete set.
fn cluster_tls(settings: &Settings) -> Option<magpie_cluster::TlsFiles> {
    Some(magpie_cluster::TlsFiles {
        certificate: settings.cluster_tls_cert.clone()?,
        key: settings.cluster_tls_key.clone()?,
        authority: settings.cluster_tls_ca.clone()?,
        is_optional: settings.cluster_tls_mode == TlsMode::Optional,
    })
}

fn files(settings: &Settings, layers: &Layers) -> Vec<PathBuf> {
    let values = keys::to_json(settings);
    // The key set is a file or a URL.
    let is_file = |key: &Key| key.value_type == "PathBuf" || key.name == "jwks";
    let named = keys::paths(settings).filter(|(_, key)| is_file(key) && key.name != "data_dir");
    let named =
        named.filter_map(|(path, _)| keys::value_at(&values, &path)?.as_str().map(PathBuf::from));
    let read = layers.defaults.iter().chain(&layers.file).cloned();
    named.chain(read).collect()
}

/// These are no errors, because a node of a running cluster needs only one seed that works.
fn seed_warnings(settings: &Settings) -> Vec<Finding> {
    let mut warnings = Vec::new();
    let mut has_remote_seed = false;
    for seed in &settings.seeds {
        let (host, port) = seed.rsplit_once(':').unwrap_or_default();
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        has_remote_seed |= address.map_or(host != "localhost", |it| !it.is_loopback());
        let is_usual = |other| port == other && port != settings.cluster_listen.port().to_string();
        let what = if host.contains('/') {
            "is a URL; write only HOST:PORT"
        } else if is_usual("1883") || is_usual("9883") {
            "has the usual port of MQTT or HTTP; a seed needs the port of cluster_listen, by default 7883"
        } else {
            continue;
        };
        warnings.push(("seeds", format!("\"{seed}\" {what}")));
    }
    let listen = settings.cluster_listen;
    if has_remote_seed && listen.ip().is_loopback() && settings.cluster_advertise.is_none() {
        let what = format!(
            "is {listen}, which seeds on other machines cannot reach; set it to an address of this machine on their network"
        );
        warnings.push(("cluster_listen", what));
    }
    warnings
}

fn check_host_port(text: &str) -> Result<(), &'static str> {
    let (host, port) = text
        .rsplit_once(':')
        .ok_or("has no port; write HOST:PORT")?;
    if host.is_empty() {
        return Err("has no host; write HOST:PORT");
    }
    match port.parse::<u16>() {
        Ok(1..) => Ok(()),
        _ => Err("has no valid port; write HOST:PORT with a port from 1 to 65535"),
    }
}

#[cfg(test)]
mod tests;
