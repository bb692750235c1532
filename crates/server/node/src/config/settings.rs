//! The top level of the configuration. The doc comment of each field is its description in `--help` and in the reference.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::MemoryMax;

/// The settings of one node. A key without a section is also a flag of `magpie start`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// Directory for all persistent data. It is created if absent, and locked against a second process. A node whose data directory was wiped joins
    /// the cluster as a new member.
    pub(crate) data_dir: PathBuf,
    /// Name of the node in logs and lists. The node's identity is a random id in the data directory, not this name.
    pub(crate) node_name: String,
    /// Rack or availability zone of the node. Replicas are spread over zones, so that a cluster in three or more survives the loss of one. An empty
    /// value means no zone.
    pub(crate) zone: Option<String>,
    #[serde(flatten)]
    pub(crate) listener: magpie_broker::ListenerConfig,
    /// Address and port for connections from other nodes.
    pub(crate) cluster_listen: SocketAddr,
    /// `HOST:PORT` at which other nodes reach this one. A host name is resolved again for each connection attempt. If not set, `cluster_listen` is
    /// used.
    pub(crate) cluster_advertise: Option<String>,
    /// `HOST:PORT` of the nodes that form the cluster. Use the same list on every node, comma-separated in flags and environment variables. Without
    /// seeds, the node is a cluster of one.
    #[serde(deserialize_with = "magpie_config::list")]
    pub(crate) seeds: Vec<String>,
    /// The id of the only cluster that this node may belong to. With it, the node never forms a cluster, and refuses a data directory of another,
    /// so a volume that is not mounted cannot turn into an empty cluster. Set it once the cluster has formed: `magpie ctl status` shows the id, and
    /// `magpie restore` prints the new one. An empty value means no id.
    pub(crate) cluster_id: Option<String>,
    /// File with the secret that all nodes of the cluster share. Alternatively, set the environment variable `MAGPIE_CLUSTER_SECRET`. Required with
    /// `seeds`. The file is reloaded by `magpie ctl reload` or SIGHUP.
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// File with a second cluster secret, for a rotation without downtime. Two nodes trust each other if they have one secret in common. If the file
    /// is absent or empty, there is no second secret. Reloaded by `magpie ctl reload` or SIGHUP.
    pub(crate) second_cluster_secret_file: Option<PathBuf>,
    /// PEM file with this node's certificate for mutual TLS (mTLS) between nodes. It must be valid for the host in `cluster_advertise`, and for both
    /// server and client authentication. Reloaded when it changes.
    pub(crate) cluster_tls_cert: Option<PathBuf>,
    /// PEM file with the private key for `cluster_tls_cert`. Reloaded when it changes.
    pub(crate) cluster_tls_key: Option<PathBuf>,
    /// PEM file with the CA that signed the certificates of all nodes. A node without such a certificate is refused. The cluster secret is still
    /// required. Reloaded when it changes.
    pub(crate) cluster_tls_ca: Option<PathBuf>,
    /// Whether TLS between nodes is `required` or `optional`, once `cluster_tls_cert` is set. With `optional`, the node uses plain text with nodes
    /// that have no TLS yet, so that a cluster can enable TLS in rolling restarts.
    pub(crate) cluster_tls_mode: TlsMode,
    /// Address and port for the dashboard, the HTTP API, metrics and health checks.
    pub(crate) http_listen: SocketAddr,
    /// File with the bearer token for the HTTP API and the dashboard. Alternatively, set the environment variable `MAGPIE_API_TOKEN`. Without a
    /// token, they are served on loopback, and elsewhere only with an API key. The file is reloaded by `magpie ctl reload` or SIGHUP.
    pub(crate) api_token_file: Option<PathBuf>,
    /// File with a second API token that is also accepted, for a rotation without downtime. If the file is absent or empty, there is no second token.
    /// Reloaded by `magpie ctl reload` or SIGHUP.
    pub(crate) second_api_token_file: Option<PathBuf>,
    /// Whether the files of secrets and tokens are reloaded when they change, as certificates are. Enable it only if they are replaced atomically, as
    /// in Kubernetes: a half-written secret looks valid.
    pub(crate) watch_secrets: bool,
    /// Topic filters whose QoS 1 and 2 messages bypass replication. Such a message is acknowledged when every node with a subscriber has received it,
    /// and is not queued for offline clients. Fixed when the cluster forms.
    #[serde(deserialize_with = "magpie_config::list")]
    pub(crate) direct_filters: Vec<String>,
    /// Number of partitions, 1 to 1024. Up to this many nodes can share the work of QoS 1 and 2. Set when the cluster forms; `magpie restore --partitions` raises it.
    pub(crate) partitions: u16,
    /// Number of replicas of each partition, 1 to 7. A smaller cluster uses all of its nodes. Fixed when the cluster forms.
    pub(crate) replication_factor: u8,
    /// The memory that the node may use: a size, `auto` or `off`. `auto` is the limit of its container or service, or else the memory of the
    /// machine. The node slows down or refuses growth before it reaches this limit.
    pub(crate) memory_max: MemoryMax,
    /// File for the audit log. Changes by operators and refused access are appended as lines of JSON. Reopened by `magpie ctl reload` or SIGHUP. Without a file, these
    /// events appear only in the node's log, under the target `audit`.
    pub(crate) audit_log: Option<PathBuf>,
    /// Format of the log: `text` or `json`.
    pub(crate) log_format: LogFormat,
    /// Log level: `error`, `warn`, `info`, `debug` or `trace`. It can be set per module, as in `info,magpie_cluster=debug`. The Raft library logs
    /// only errors unless you name it, as in `info,openraft=info`.
    pub(crate) log_level: String,
    pub(crate) listeners: BTreeMap<String, magpie_broker::NamedListener>,
    pub(crate) auth: magpie_auth::AuthConfig,
    pub(crate) publish_check: magpie_auth::PublishCheckConfig,
    pub(crate) session: magpie_broker::SessionConfig,
    pub(crate) mailbox: magpie_broker::MailboxConfig,
    pub(crate) history: magpie_broker::HistoryConfig,
    pub(crate) sys_topics: magpie_broker::SysTopicsConfig,
    pub(crate) websocket: magpie_broker::WebSocketConfig,
    pub(crate) cluster: magpie_cluster::ClusterSettings,
    pub(crate) http: magpie_admin::Limits,
}

/// Whether a node with a cluster certificate refuses plain text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TlsMode {
    Required,
    Optional,
}

/// The format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        let cluster = magpie_cluster::Config::default();
        Self {
            data_dir: PathBuf::from("./data"),
            node_name: host_name(),
            zone: None,
            listener: magpie_broker::ListenerConfig::default(),
            cluster_listen: SocketAddr::from(([127, 0, 0, 1], 7883)),
            cluster_advertise: None,
            seeds: Vec::new(),
            cluster_id: None,
            cluster_secret_file: None,
            second_cluster_secret_file: None,
            cluster_tls_cert: None,
            cluster_tls_key: None,
            cluster_tls_ca: None,
            cluster_tls_mode: TlsMode::Required,
            http_listen: SocketAddr::from(([127, 0, 0, 1], 9883)),
            api_token_file: None,
            second_api_token_file: None,
            watch_secrets: false,
            direct_filters: Vec::new(),
            partitions: cluster.partitions,
            replication_factor: cluster.replication_factor,
            memory_max: MemoryMax::Auto,
            audit_log: None,
            log_format: LogFormat::Text,
            log_level: "info".to_owned(),
            listeners: BTreeMap::new(),
            auth: magpie_auth::AuthConfig::default(),
            publish_check: magpie_auth::PublishCheckConfig::default(),
            session: magpie_broker::SessionConfig::default(),
            mailbox: magpie_broker::MailboxConfig::default(),
            history: magpie_broker::HistoryConfig::default(),
            sys_topics: magpie_broker::SysTopicsConfig::default(),
            websocket: magpie_broker::WebSocketConfig::default(),
            cluster: magpie_cluster::ClusterSettings::default(),
            http: magpie_admin::Limits::default(),
        }
    }
}

impl Settings {
    /// The section `[cluster]`, with the settings of other sections that belong to it.
    pub(crate) fn of_cluster(&self) -> magpie_cluster::ClusterSettings {
        magpie_cluster::ClusterSettings {
            expire_within: self.history.expire_within,
            erase_old_within: self.history.erase_old_within,
            ..self.cluster.clone()
        }
    }
}

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}
