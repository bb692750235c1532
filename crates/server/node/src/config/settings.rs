//! The top level of the configuration. The doc comment of each field is its description in `--help` and in the reference.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::MemoryMax;

magpie_config::settings! {
    section = "";

    /// The settings of one node. A key without a section is also a flag of `magpie start`.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub(crate) struct Settings {
        /// Directory for all persistent data.
        ///
        /// It is created if absent, and locked against a second process. A node whose data
        /// directory was wiped joins the cluster as a new member.
        #[setting(Local, value_name = "DIR")]
        pub(crate) data_dir: PathBuf = PathBuf::from("./data"),
        /// Name of the node in logs and lists.
        ///
        /// The node's identity is a random id in the data directory, not this name.
        #[setting(Local, visibility = Public, value_name = "NAME", default_text = "the host name")]
        pub(crate) node_name: String = host_name(),
        /// Rack or availability zone of the node. Replicas are spread over zones, so that a cluster
        /// in three or more survives the loss of one.
        ///
        /// An empty value means no zone.
        #[setting(Local, visibility = Public, value_name = "NAME")]
        pub(crate) zone: Option<String> = None,
        /// Whether the node is a standby at another site: it has a replica of every partition,
        /// accepts no clients, and leads nothing.
        ///
        /// A cluster can have one. If the other nodes are lost, restore a new cluster from its data
        /// directory.
        #[setting(Local, visibility = Public)]
        pub(crate) standby: bool = false,
        #[serde(flatten)]
        pub(crate) listener: magpie_broker::ListenerConfig = Default::default(),
        /// Address and port for connections from other nodes.
        #[setting(Local)]
        pub(crate) cluster_listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 7883)),
        /// `HOST:PORT` at which other nodes reach this one.
        ///
        /// A host name is resolved again for each connection attempt. If not set, `cluster_listen`
        /// is used.
        #[setting(
            Local,
            visibility = Public,
            value_name = "HOST:PORT",
            default_text = "same as `cluster_listen`",
        )]
        pub(crate) cluster_advertise: Option<String> = None,
        /// `HOST:PORT` of the nodes that form the cluster. Use the same list on every node. Without
        /// seeds, the node is a cluster of one.
        ///
        /// In flags and environment variables, the list is comma-separated.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public, value_name = "HOST:PORT,...")]
        pub(crate) seeds: Vec<String> = Vec::new(),
        /// The id of the only cluster that this node may belong to. Set it once the cluster has
        /// formed, so that an unmounted volume cannot turn into an empty cluster.
        ///
        /// With an id, the node never forms a cluster, and refuses a data directory of another.
        /// `magpie ctl status` shows the id, and `magpie restore` prints the new one. An empty
        /// value means no id.
        #[setting(Local, visibility = Public, value_name = "ID")]
        pub(crate) cluster_id: Option<String> = None,
        /// File with the secret that all nodes of the cluster share. Required with `seeds`.
        ///
        /// Alternatively, set the environment variable `MAGPIE_CLUSTER_SECRET`. The file is
        /// reloaded by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub(crate) cluster_secret_file: Option<PathBuf> = None,
        /// File with a second cluster secret, for a rotation without downtime.
        ///
        /// Two nodes trust each other if they have one secret in common. If the file is absent or
        /// empty, there is no second secret. Reloaded by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub(crate) second_cluster_secret_file: Option<PathBuf> = None,
        /// PEM file with this node's certificate for mutual TLS (mTLS) between nodes. It must be
        /// valid for the host in `cluster_advertise`, and for both server and client
        /// authentication.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub(crate) cluster_tls_cert: Option<PathBuf> = None,
        /// PEM file with the private key for `cluster_tls_cert`.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub(crate) cluster_tls_key: Option<PathBuf> = None,
        /// PEM file with the CA that signed the certificates of all nodes. The cluster secret is
        /// still required.
        ///
        /// A node without such a certificate is refused. Reloaded when it changes.
        #[setting(Local)]
        pub(crate) cluster_tls_ca: Option<PathBuf> = None,
        /// Whether TLS between nodes is `required` or `optional`, once `cluster_tls_cert` is set.
        /// Use `optional` while you enable TLS in rolling restarts.
        ///
        /// With `optional`, the node uses plain text with nodes that have no TLS yet.
        #[setting(Local, visibility = Public, value_name = "required|optional")]
        pub(crate) cluster_tls_mode: TlsMode = TlsMode::Required,
        /// Address and port for the dashboard, the HTTP API, metrics and health checks.
        #[setting(Local)]
        pub(crate) http_listen: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 9883)),
        /// File with the bearer token for the HTTP API and the dashboard. Without a token, they
        /// need an API key or single sign-on, except on loopback while the cluster has neither.
        ///
        /// Alternatively, set the environment variable `MAGPIE_API_TOKEN`. The file is reloaded by
        /// `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub(crate) api_token_file: Option<PathBuf> = None,
        /// File with a second API token, for a rotation without downtime.
        ///
        /// If the file is absent or empty, there is no second token. Reloaded by
        /// `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub(crate) second_api_token_file: Option<PathBuf> = None,
        /// Whether requests on loopback need no credential, on a node without an API token. Every
        /// local program, and every caller of a local proxy, is then an administrator.
        ///
        /// This holds although the cluster has API keys or single sign-on. `magpie dev` sets it.
        #[setting(Local)]
        pub(crate) trust_loopback: bool = false,
        /// Whether the files of secrets and tokens are reloaded when they change. Enable it only if
        /// they are replaced atomically, as in Kubernetes.
        ///
        /// A half-written secret looks valid.
        #[setting(Local)]
        pub(crate) watch_secrets: bool = false,
        /// Topic filters whose QoS 1 and 2 messages bypass replication. These messages are not
        /// queued for offline clients. Fixed when the cluster forms.
        ///
        /// Such a message is acknowledged when every node with a subscriber has received it.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Fixed, visibility = Public, value_name = "FILTER,...")]
        pub(crate) direct_filters: Vec<String> = Vec::new(),
        /// Up to 64 topic filters with wildcards, such as `cmd/+/set`. The node announces these in
        /// place of its clients' narrower filters. That saves memory, but the node receives every
        /// matching message, so do not cover telemetry.
        ///
        /// A device with a filter of its own then costs the other nodes no memory. The node
        /// receives the messages of a cover while any of its clients uses it. Shared subscriptions
        /// are never covered.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public, value_name = "FILTER,...")]
        pub(crate) route_covers: Vec<String> = Vec::new(),
        /// Number of partitions, 1 to 1024. Up to this many nodes can share the work of QoS 1 and 2. Set when the cluster forms; `magpie restore --partitions` raises it.
        #[setting(Fixed)]
        pub(crate) partitions: u16 = magpie_cluster::Config::default().partitions,
        /// Number of replicas of each partition, 1 to 7. Set when the cluster forms;
        /// `magpie ctl replication-factor` changes it.
        ///
        /// A smaller cluster uses all of its nodes.
        #[setting(Fixed)]
        pub(crate) replication_factor: u8 = magpie_cluster::Config::default().replication_factor,
        /// The memory that the node may use: a size, `auto` or `off`. `auto` is the limit of its
        /// container or service, or else the memory of the machine.
        ///
        /// The node slows down or refuses growth before it reaches this limit.
        #[setting(Local, visibility = Public, value_name = "SIZE|auto|off")]
        pub(crate) memory_max: MemoryMax = MemoryMax::Auto,
        /// File for the audit log, in lines of JSON. Without a file, its events appear only in the
        /// node's log.
        ///
        /// Changes by operators and refused access are appended. In the node's log, they have the
        /// target `audit`. The file is reopened by `magpie ctl reload` or SIGHUP.
        #[setting(Local)]
        pub(crate) audit_log: Option<PathBuf> = None,
        /// Format of the log: `text` or `json`.
        #[setting(Local, visibility = Public, value_name = "text|json")]
        pub(crate) log_format: LogFormat = LogFormat::Text,
        /// Log level: `error`, `warn`, `info`, `debug` or `trace`. It can be set per module, as in
        /// `info,magpie_cluster=debug`.
        ///
        /// The Raft library logs only errors unless you name it, as in `info,openraft=info`.
        #[setting(Reloaded, visibility = Public, value_name = "LEVEL")]
        pub(crate) log_level: String = "info".to_owned(),
        pub(crate) listeners: BTreeMap<String, magpie_broker::NamedListener> = BTreeMap::new(),
        pub(crate) auth: magpie_auth::AuthConfig = Default::default(),
        pub(crate) publish_check: magpie_auth::PublishCheckConfig = Default::default(),
        pub(crate) session: magpie_broker::SessionConfig = Default::default(),
        pub(crate) mailbox: magpie_broker::MailboxConfig = Default::default(),
        pub(crate) history: magpie_broker::HistoryConfig = Default::default(),
        pub(crate) sys_topics: magpie_broker::SysTopicsConfig = Default::default(),
        pub(crate) websocket: magpie_broker::WebSocketConfig = Default::default(),
        pub(crate) cluster: magpie_cluster::ClusterSettings = Default::default(),
        pub(crate) http: magpie_admin::Limits = Default::default(),
        pub(crate) sso: magpie_auth::SsoConfig = Default::default(),
    }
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

impl Settings {
    /// The section `[cluster]`, with the settings of other sections that belong to it.
    pub(crate) fn of_cluster(&self) -> magpie_cluster::ClusterSettings {
        magpie_cluster::ClusterSettings {
            expire_within: self.history.expire_within,
            erase_old_within: self.history.erase_old_within,
            ..self.cluster.clone()
        }
    }

    /// The sections for clients and their connections.
    pub(crate) fn of_broker(&self) -> magpie_broker::Config {
        magpie_broker::Config {
            listener: self.listener.clone(),
            listeners: self.listeners.clone(),
            connection: magpie_broker::ConnectionConfig::default(),
            session: self.session.clone(),
            auth: self.auth.clone(),
            publish_check: self.publish_check.clone(),
            mailbox: self.mailbox.clone(),
            history: self.history.clone(),
            sys_topics: self.sys_topics.clone(),
            websocket: self.websocket.clone(),
        }
    }
}

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}
