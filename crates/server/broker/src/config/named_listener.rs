//! A section `[listeners.NAME]` of the configuration.

use std::net::SocketAddr;
use std::path::PathBuf;

use bytesize::ByteSize;
use magpie_auth::{AuthConfig, Kind, NameSource};
use magpie_config::{Problem, Section as _};
use magpie_transport::{
    CertificateFiles, ClientCaFiles, ClientCertificate, Endpoint, ListenerConfig, TlsConfig,
    Transport, TrustedNetwork, check_tls_options,
};
use serde::{Deserialize, Deserializer, Serialize};

const NAME_BYTES_MAX: usize = 32;

magpie_config::settings! {
    section = "listeners.NAME";

    /// The settings of a listener with its own policy.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct NamedListener {
        /// Address and port of the listener.
        #[setting(Local, default_text = "required")]
        pub listen: Option<SocketAddr> = None,
        /// The protocol that carries MQTT: `tcp`, `tls`, `ws` (WebSocket) or `wss` (WebSocket with TLS).
        #[setting(Local, visibility = Public)]
        pub transport: Transport = Transport::Tcp,
        /// The authenticators of `auth.order` that this listener uses. SCRAM needs `users`, and the
        /// method `JWT` needs `jwt`.
        ///
        /// They are tried in the order of `auth.order`.
        #[serde(deserialize_with = "optional_list")]
        #[setting(Local, visibility = Public, default_text = "`auth.order`")]
        pub auth: Option<Vec<Kind>> = None,
        /// Whether this listener accepts anonymous clients.
        #[setting(Local, default_text = "`false` if `auth` is set, or else as at the top level")]
        pub allow_anonymous: Option<bool> = None,
        /// Maximum number of connections of this listener.
        ///
        /// Further ones are closed at once. They also count against the node's `max_connections`.
        #[setting(Local)]
        pub max_connections: Option<usize> = None,
        /// PEM file with this listener's certificate chain.
        ///
        /// The listener's own certificate comes first. Reloaded when it changes.
        #[setting(Local, default_text = "as at the top level")]
        pub tls_cert: Option<PathBuf> = None,
        /// PEM file with this listener's private key.
        ///
        /// The key has no passphrase. Reloaded when it changes.
        #[setting(Local, default_text = "as at the top level")]
        pub tls_key: Option<PathBuf> = None,
        /// PEM file with the CAs of this listener's clients.
        ///
        /// Reloaded when it changes.
        #[setting(Local)]
        pub tls_client_ca: Option<PathBuf> = None,
        /// Whether a client certificate is `required` or `optional`.
        ///
        /// Needs `tls_client_ca`.
        #[setting(Local, visibility = Public, default_text = "`\"required\"`")]
        pub tls_client_cert: Option<ClientCertificate> = None,
        /// File with the revocation lists (CRLs) of those CAs.
        ///
        /// The format is PEM or DER. Reloaded when it changes, which closes the connections that it
        /// revokes.
        #[setting(Local)]
        pub tls_client_crl: Option<PathBuf> = None,
        /// The ALPN names that this listener accepts.
        ///
        /// An empty list ignores ALPN.
        #[serde(deserialize_with = "optional_list")]
        #[setting(
            Local,
            visibility = Public,
            default_text = "`[\"mqtt\"]`, or `[\"http/1.1\"]` for `wss`",
        )]
        pub tls_alpn: Option<Vec<String>> = None,
        /// The largest TLS record that this listener sends.
        ///
        /// The size includes the header and the encryption, and is from 256B to 16KiB.
        #[setting(Local)]
        pub tls_record_size: Option<ByteSize> = None,
        /// Expect a PROXY protocol header on this listener.
        ///
        /// Versions 1 and 2 are accepted.
        #[setting(Local)]
        pub proxy_protocol: bool = false,
        /// Addresses or CIDR networks of proxies that end TLS. The node trusts the Common Name of a
        /// client certificate that their PROXY header reports as verified.
        ///
        /// An example is `["10.0.0.0/24"]`. Needs `proxy_protocol`.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public)]
        pub proxy_certificates_from: Vec<TrustedNetwork> = Vec::new(),
    }
}

impl NamedListener {
    /// Checks the name of a section. It must also work in an environment variable and as a label.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn check_name(name: &str) -> Result<(), String> {
        if ListenerConfig::NAMES.contains(&name) {
            return Err(format!(
                "{name} is the name of the listener of {name}_listen; choose another name"
            ));
        }
        let is_word = |word: &str| {
            let is_allowed = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit();
            !word.is_empty() && word.bytes().all(is_allowed)
        };
        if name.len() <= NAME_BYTES_MAX
            && name.starts_with(|it: char| it.is_ascii_lowercase())
            && name.split(['_', '-']).all(is_word)
        {
            return Ok(());
        }
        Err(format!(
            "{name:?} cannot name a listener; begin with a letter, and use up to {NAME_BYTES_MAX} lower-case letters and digits, with single _ or - between them"
        ))
    }

    /// The effective `allow_anonymous`. A listener that names its authenticators is not opened by the setting of the top level.
    #[must_use]
    pub fn allows_anonymous(&self, top: &ListenerConfig) -> Option<bool> {
        let default = if self.auth.is_some() {
            Some(false)
        } else {
            top.allow_anonymous
        };
        self.allow_anonymous.or(default)
    }

    /// Whether the listener uses the certificate and the key of the top level.
    pub const fn inherits_certificate(&self) -> bool {
        self.transport.has_tls() && self.tls_cert.is_none() && self.tls_key.is_none()
    }

    /// `None` without an address, which [`check`](Self::check) reports.
    pub(super) fn endpoint(&self, name: &str, top: &ListenerConfig) -> Option<Endpoint> {
        let section = section(name);
        Some(Endpoint {
            name: name.to_owned(),
            key: format!("{section}listen"),
            address: self.listen?,
            transport: self.transport,
            has_proxy_header: self.proxy_protocol,
            proxy_certificates_from: self.proxy_certificates_from.clone(),
            tls: self.transport.has_tls().then(|| self.tls(&section, top)),
        })
    }

    fn tls(&self, section: &str, top: &ListenerConfig) -> TlsConfig {
        let certificate = if self.inherits_certificate() {
            top.certificate()
        } else {
            CertificateFiles {
                section: section.to_owned(),
                chain: self.tls_cert.clone(),
                key: self.tls_key.clone(),
            }
        };
        let client_ca = self.tls_client_ca.clone().map(|ca| ClientCaFiles {
            section: section.to_owned(),
            ca,
            crl: self.tls_client_crl.clone(),
            presence: self.tls_client_cert.unwrap_or(ClientCertificate::Required),
        });
        let alpn = self.tls_alpn.clone();
        TlsConfig {
            certificate,
            client_ca,
            alpn: alpn.unwrap_or_else(|| self.transport.default_alpn()),
            record_size: self.tls_record_size,
        }
    }

    /// Adds the problems that show without reading a file. A setting that would have no effect is
    /// an error, because the listener would be more open than its operator believes.
    pub(super) fn check(&self, name: &str, auth: &AuthConfig, problems: &mut Vec<Problem>) {
        let section = section(name);
        let alpn = self.tls_alpn.as_deref().unwrap_or_default();
        check_tls_options(&section, alpn, self.tls_record_size, problems);
        let mut wrong = |key: &str, what: &str| {
            problems.push(Problem::new(format!("{section}{key}"), what));
        };
        for (key, what) in self.out_of_bounds() {
            wrong(key, what);
        }
        if self.listen.is_none() {
            wrong("listen", "must be set, as in \"0.0.0.0:8883\"");
        }
        let has_alpn = |name: &str| alpn.iter().any(|it| it == name);
        let breaks_websocket = has_alpn("h2") || !(alpn.is_empty() || has_alpn("http/1.1"));
        if self.transport == Transport::Wss && breaks_websocket {
            let what = "must have \"http/1.1\" and not \"h2\", because WebSocket begins with HTTP/1.1, and browsers could not connect otherwise";
            wrong("tls_alpn", what);
        }
        if self.max_connections == Some(0) {
            wrong("max_connections", "must be at least 1");
        }
        if self
            .auth
            .iter()
            .flatten()
            .any(|it| !auth.order.contains(it))
        {
            wrong("auth", "lists an authenticator that auth.order leaves out");
        }
        if self.auth.as_ref().is_some_and(Vec::is_empty) && self.allow_anonymous != Some(true) {
            let what = "is empty, so no client could connect; list an authenticator, or set allow_anonymous in this section";
            wrong("auth", what);
        }
        for (key, is_set, needs_ca) in [
            ("tls_cert", self.tls_cert.is_some(), false),
            ("tls_key", self.tls_key.is_some(), false),
            ("tls_client_ca", self.tls_client_ca.is_some(), false),
            ("tls_client_cert", self.tls_client_cert.is_some(), true),
            ("tls_client_crl", self.tls_client_crl.is_some(), true),
            ("tls_alpn", self.tls_alpn.is_some(), false),
            ("tls_record_size", self.tls_record_size.is_some(), false),
        ] {
            if is_set && !self.transport.has_tls() {
                wrong(
                    key,
                    "needs TLS; set transport to \"tls\" or \"wss\" in this section",
                );
            } else if is_set && needs_ca && self.tls_client_ca.is_none() {
                wrong(key, "needs tls_client_ca in the same section");
            }
        }
        let key = "proxy_certificates_from";
        if self.takes_names_from_proxies() && !self.proxy_protocol {
            wrong(key, "needs proxy_protocol = true in the same section");
        }
        if self.takes_names_from_proxies() && self.tls_client_ca.is_some() {
            let what = "cannot be combined with tls_client_ca, because the proxy's own certificate would name its clients; use two listeners";
            wrong(key, what);
        }
    }

    /// Warns of authenticators that cannot accept a client of this listener.
    pub(super) fn warnings(&self, name: &str, auth: &AuthConfig) -> Vec<Problem> {
        let mut warnings = Vec::new();
        let mut warn = |key: &str, what: &str| {
            warnings.push(Problem::new(section(name) + key, what));
        };
        let sees_certificates = self.tls_client_ca.is_some() || self.takes_names_from_proxies();
        for &kind in self.auth.iter().flatten() {
            if let Some(setting) = auth.missing_setting(kind) {
                warn(
                    "auth",
                    &format!("lists an authenticator that is not configured; set {setting}"),
                );
            } else if kind == Kind::Certificate && !sees_certificates {
                let what = "lists certificate, but this listener gets no client certificates; set tls_client_ca or proxy_certificates_from in this section";
                warn("auth", what);
            }
        }
        let needs_other_name = auth.certificate_name.is_some_and(|it| it != NameSource::Cn);
        if self.takes_names_from_proxies() && needs_other_name {
            let what = "gives only the Common Name, so these clients get no user name unless auth.certificate_name is \"cn\"";
            warn("proxy_certificates_from", what);
        }
        warnings
    }

    /// Whether proxies can name clients, whose keys the node then never sees.
    pub const fn takes_names_from_proxies(&self) -> bool {
        !self.proxy_certificates_from.is_empty()
    }
}

/// The beginning of the keys of a listener's settings.
fn section(name: &str) -> String {
    format!("listeners.{name}.")
}

fn optional_list<'de, D, T>(from: D) -> Result<Option<Vec<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: serde::de::DeserializeOwned,
{
    magpie_config::list(from).map(Some)
}
