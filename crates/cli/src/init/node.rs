//! The directory of each node: its configuration file, the files that this names, and two scripts.

use std::time::SystemTime;

use anyhow::Context as _;

use super::Previous;
use super::ca::{self, Ca, Purpose};
use super::files::{self, Files, Mode};
use super::host::Host;
use super::plan::{Issuer, Plan};
use super::{template, tools};

/// The files with the secrets that all nodes share.
pub(super) const SECRETS: [&str; 2] = ["cluster-secret", "api-token"];
/// The settings that differ between nodes.
const INDIVIDUAL: [&str; 6] = [
    "node_name",
    "cluster_advertise",
    "seeds",
    "zone",
    "standby",
    "cluster_id",
];

pub(super) struct NodeFiles<'a> {
    pub(super) plan: &'a Plan,
    pub(super) previous: Option<&'a Previous>,
    pub(super) ca: &'a Ca,
    /// Whether existing nodes get new certificates too.
    pub(super) renews: bool,
    /// Whether `install` replaces the certificate for clients on an existing node. An operator's
    /// certificate from an earlier run may be older than the node's.
    pub(super) replaces_server_certificate: bool,
    pub(super) now: SystemTime,
}

impl NodeFiles<'_> {
    /// Copies the shared files, which must have been added. Returns when the first certificate of
    /// the private CA expires.
    pub(super) fn add_to(&self, files: &mut Files) -> anyhow::Result<SystemTime> {
        let mut ends = Vec::new();
        for host in &self.plan.nodes {
            ends.push(self.add_node(files, host)?);
        }
        ends.into_iter().min().context("the cluster has no node")
    }

    fn add_node(&self, files: &mut Files, host: &Host) -> anyhow::Result<SystemTime> {
        let path = |name: &str| format!("{host}/{name}");
        let existing = self.previous.filter(|it| it.plan.nodes.contains(host));
        let configuration = match existing {
            Some(previous) => files::read(&previous.directory.join(path("magpie.toml")))?,
            None => self.configuration(host),
        };
        files.add(path("magpie.toml"), Mode::Public, configuration);
        // A copy would still hold the retired value after a rotation.
        for name in SECRETS {
            files.link(name, host.as_str());
        }
        files.copy("ca.pem", host.as_str());
        if self.plan.server_issuer == Issuer::Own {
            files.copy("server-ca.pem", host.as_str());
        }

        let kept = existing.filter(|_| !self.renews);
        let (mut begin, end) = self.add_certificate(files, host, Purpose::Cluster, kept)?;
        let mut usable_until = end;
        if self.plan.server_issuer == Issuer::Private {
            self.add_certificate(files, host, Purpose::Server, kept)?;
        } else {
            files.copy("server.pem", host.as_str());
            files.copy("server.key", host.as_str());
        }
        let mut replaced = "ca.pem cluster.pem cluster.key".to_owned();
        if self.replaces_server_certificate {
            replaced += " server.pem server.key";
            let (server_begin, server_end) = ca::validity(files.text(&path("server.pem")))?;
            begin = begin.max(server_begin);
            usable_until = end.min(server_end);
        }

        // The name of an API key has at most 64 characters, and no colon.
        let key_name = format!("backup-{:.57}", host.as_str().replace(':', "-"));
        let values = [
            ("HOST", host.as_str()),
            ("ID", &self.plan.id),
            ("REPLACED", &replaced),
            ("BEGIN_S", &ca::unix_s(begin).to_string()),
            ("END_S", &ca::unix_s(usable_until).to_string()),
            ("KEY_NAME", &key_name),
            ("CA", self.plan.server_ca().unwrap_or_default()),
            ("PUBLIC_URLS", &tools::public_urls(self.plan).join(" ")),
        ];
        for (name, script) in [
            ("install", include_str!("templates/install-node.sh")),
            ("finish", include_str!("templates/finish-node.sh")),
        ] {
            files.add(path(name), Mode::Script, template::script(script, &values));
        }
        Ok(end)
    }

    /// Copies a certificate and its key from `kept`, or issues new ones. Returns their validity.
    fn add_certificate(
        &self,
        files: &mut Files,
        host: &Host,
        purpose: Purpose,
        kept: Option<&Previous>,
    ) -> anyhow::Result<(SystemTime, SystemTime)> {
        let (name, public_names) = match purpose {
            Purpose::Cluster => ("cluster", &[][..]),
            Purpose::Server => ("server", &self.plan.public_names[..]),
        };
        let path = format!("{host}/{name}.pem");
        let key_path = format!("{host}/{name}.key");
        let (certificate, key) = if let Some(previous) = kept {
            let read = |path: &str| files::read(&previous.directory.join(path));
            (read(&path)?, read(&key_path)?)
        } else {
            let mut names = vec![host.clone()];
            names.extend(public_names.iter().filter(|it| *it != host).cloned());
            self.ca.issue(purpose, &names, self.now)?
        };
        let validity = ca::validity(&certificate)
            .with_context(|| format!("{path} is damaged; add --renew"))?;
        files.add(path, Mode::Public, certificate);
        files.add(key_path, Mode::Secret, key);
        Ok(validity)
    }

    fn configuration(&self, host: &Host) -> String {
        // An added node is not among its own seeds, so it can only join.
        let is_seed = |node: &&Host| self.previous.is_none_or(|it| it.plan.nodes.contains(node));
        let seeds = self.plan.nodes.iter().filter(is_seed);
        let is_ipv6 = self.plan.ipv6 || host.is_ipv6();
        template::fill(
            include_str!("templates/magpie.toml"),
            &[
                ("HOST", host.as_str()),
                ("ANY", if is_ipv6 { "[::]" } else { "0.0.0.0" }),
                ("ADVERTISED", &host.with_port(7883)),
                ("SEEDS", &template::list(seeds.map(|it| it.with_port(7883)))),
                ("MQTTS_PORT", &self.plan.mqtts_port().to_string()),
                ("PROXY_PROTOCOL", &self.plan.proxy_protocol.to_string()),
            ],
        )
    }
}

/// A warning for each added node that lacks settings which the operator gave the oldest node.
pub(super) fn settings_left_out(files: &Files, plan: &Plan, previous: &Previous) -> Vec<String> {
    let settings = |host: &Host| {
        let text = files.text(&format!("{host}/magpie.toml"));
        text.parse::<toml::Table>().unwrap_or_default()
    };
    let oldest = &plan.nodes[0];
    let mut warnings = Vec::new();
    for host in plan
        .nodes
        .iter()
        .filter(|it| !previous.plan.nodes.contains(it))
    {
        let generated = settings(host);
        let mut edited = settings(oldest);
        edited
            .retain(|key, value| !INDIVIDUAL.contains(&key) && generated.get(key) != Some(&*value));
        if !edited.is_empty() {
            let keys = Vec::from_iter(edited.keys().cloned()).join(", ");
            warnings.push(format!(
                "{host}/magpie.toml differs from {oldest}/magpie.toml in {keys}; copy the settings that {host} needs too"
            ));
        }
    }
    warnings
}
