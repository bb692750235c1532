//! The description of a cluster from which its files are generated. It is saved as `init.toml`.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use super::files::{self, Files, Mode};
use super::host::Host;

const FILE: &str = "init.toml";
const NODES_MAX: usize = 64;
/// The entries beside the nodes' directories. All of them are valid host names.
const RESERVED: [&str; 11] = [
    FILE,
    "api-token",
    "ca.key",
    "ca.pem",
    "cluster-secret",
    "ctl",
    "haproxy",
    "prometheus",
    "server-ca.pem",
    "server.key",
    "server.pem",
];

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    /// Distinguishes the files of different clusters. The cluster chooses its own id when it forms.
    pub(super) id: String,
    /// The oldest node comes first.
    pub(super) nodes: Vec<Host>,
    pub(super) public_names: Vec<Host>,
    pub(super) proxy_protocol: bool,
    pub(super) ipv6: bool,
    pub(super) server_issuer: Issuer,
}

/// The issuer of the certificate that clients see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Issuer {
    /// The CA that `magpie init` has made.
    Private,
    /// The CA in `--tls-ca`.
    Own,
    /// A CA that the system trusts.
    Public,
}

impl Plan {
    pub(super) fn read(directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join(FILE);
        let text = files::read(&path)
            .context("--from must name a directory that magpie init has written")?;
        toml::from_str(&text)
            .with_context(|| format!("{} is damaged, or from a newer release", path.display()))
    }

    pub(super) fn add_to(&self, files: &mut Files) -> anyhow::Result<()> {
        let comment = "# `magpie init --from` reads this file. Do not edit it.\n";
        files.add(
            FILE,
            Mode::Public,
            comment.to_owned() + &toml::to_string(self)?,
        );
        Ok(())
    }

    /// A removed host that is both a node and a public name remains a public name.
    pub(super) fn with_changes(&self, added: &[Host], removed: &[Host]) -> anyhow::Result<Self> {
        for host in added {
            ensure!(
                !self.nodes.contains(host),
                "{host} is already a node of this cluster"
            );
        }
        for host in removed {
            ensure!(
                self.nodes.contains(host) || self.public_names.contains(host),
                "{host} is not a node or a public name of this cluster"
            );
        }
        let mut plan = self.clone();
        plan.public_names
            .retain(|it| !removed.contains(it) || self.nodes.contains(it));
        plan.nodes.retain(|it| !removed.contains(it));
        ensure!(
            !plan.nodes.is_empty(),
            "--remove must leave at least one of the present nodes"
        );
        plan.nodes.extend_from_slice(added);
        Ok(plan)
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        // The id becomes part of a script.
        ensure!(
            self.id.bytes().all(|it| it.is_ascii_hexdigit()),
            "the id in {FILE} is damaged"
        );
        ensure!(
            self.nodes.len() <= NODES_MAX,
            "a cluster has at most {NODES_MAX} nodes"
        );
        for (position, host) in self.nodes.iter().enumerate() {
            ensure!(
                !self.nodes[..position].contains(host),
                "the node {host} is listed twice"
            );
            ensure!(
                !RESERVED.contains(&host.as_str()),
                "{host} is also the name of a generated file; use the node's full name or its IP address"
            );
            ensure!(
                !host.is_loopback() || self.nodes.iter().all(Host::is_loopback),
                "the other machines cannot reach a node at {host}; use its name or address in their network"
            );
        }
        ensure!(
            self.server_issuer == Issuer::Private || !self.public_names.is_empty(),
            "--tls-cert needs --public-name: the name in the certificate that clients connect to"
        );
        Ok(())
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let two = "a cluster of two nodes stops when either fails; use three or more";
        Vec::from_iter((self.nodes.len() == 2).then(|| two.to_owned()))
    }

    /// The port of the nodes' listener for MQTT over TLS.
    pub(super) const fn mqtts_port(&self) -> u16 {
        if self.proxy_protocol { 8884 } else { 8883 }
    }

    /// The file that verifies the certificate that clients see, unless the system's CAs do.
    pub(super) const fn server_ca(&self) -> Option<&'static str> {
        match self.server_issuer {
            Issuer::Private => Some("ca.pem"),
            Issuer::Own => Some("server-ca.pem"),
            Issuer::Public => None,
        }
    }

    /// The name to verify on all nodes, if their certificate need not have their own names.
    pub(super) fn shared_server_name(&self) -> Option<&Host> {
        let is_shared = self.server_issuer != Issuer::Private;
        self.public_names.first().filter(|_| is_shared)
    }
}
