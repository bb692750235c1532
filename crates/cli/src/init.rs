//! `magpie init`: writes the files of a secure cluster into a new directory (ADR 69).
//!
//! It contacts no node. A later run reads one directory and writes another, so it changes no file.
//! All files are made in memory first, and the directory appears only when it is complete.

mod ca;
mod files;
mod host;
mod next_steps;
mod node;
mod own_certificate;
mod plan;
mod template;
mod tools;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args};

use ca::Ca;
use files::{Files, Mode};
use host::Host;
use next_steps::NextSteps;
use node::NodeFiles;
use own_certificate::OwnCertificate;
use plan::{Issuer, Plan};

/// The flags of `magpie init`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("source").required(true).args(["nodes", "from"]))]
pub(crate) struct InitArgs {
    /// The host names or IP addresses at which the nodes of a new cluster reach each other
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    nodes: Vec<Host>,
    /// The directory to write. It must be new or empty
    #[arg(long, value_name = "DIRECTORY")]
    to: PathBuf,
    /// The host names or IP addresses that clients connect to, such as that of the load balancer. With --from, they are added to the earlier ones
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    public_name: Vec<Host>,
    /// Accept clients only through HAProxy, which reports their addresses. The nodes listen on port 8884, so HAProxy can share their machines
    #[arg(long, requires = "public_name", conflicts_with = "from")]
    proxy_protocol: bool,
    /// Listen on IPv6 as well. A node that is named by an IPv6 address always does
    #[arg(long, conflicts_with = "from")]
    ipv6: bool,
    /// PEM file with your own certificate for the public names, followed by any intermediate CAs
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of that certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// PEM file with the root CA of that certificate, unless the system trusts it
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_ca: Option<PathBuf>,
    /// The directory of an earlier run, whose CA, secrets and configuration files are kept. It is only read
    #[arg(long, value_name = "DIRECTORY")]
    from: Option<PathBuf>,
    /// With --from: add these nodes
    #[arg(
        long,
        value_name = "HOST,...",
        value_delimiter = ',',
        conflicts_with = "nodes"
    )]
    add: Vec<Host>,
    /// With --from: leave out these nodes or public names
    #[arg(
        long,
        value_name = "HOST,...",
        value_delimiter = ',',
        conflicts_with = "nodes"
    )]
    remove: Vec<Host>,
    /// With --from: issue new certificates for all nodes
    #[arg(long, conflicts_with = "nodes")]
    renew: bool,
}

/// The directory of an earlier run.
struct Previous {
    directory: PathBuf,
    plan: Plan,
}

impl InitArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        files::check_unused(&self.to)?;
        let now = ca::now()?;
        let previous = self.previous()?;
        let previous = previous.as_ref();
        let plan = self.plan(previous)?;
        let renews =
            self.renew || previous.is_some_and(|it| it.plan.public_names != plan.public_names);
        let own = self.own_certificate(&plan, previous)?;
        let mut ca = match previous {
            Some(previous) => Ca::read(&previous.directory)?,
            None => Ca::generate(&plan.id, now)?,
        };
        let old_ca_end = if renews { ca.extend_if_old(now)? } else { None };

        let mut files = Files::default();
        plan.add_to(&mut files)?;
        ca.add_to(&mut files);
        if let Some(own) = &own {
            own.add_to(&mut files);
        }
        for name in node::SECRETS {
            let secret = match previous {
                Some(previous) => {
                    let read = magpie_config::read_secret(&previous.directory.join(name));
                    read.map_err(anyhow::Error::msg)?
                }
                None => random_hex::<32>()?,
            };
            files.add(name, Mode::Secret, secret + "\n");
        }
        let nodes = NodeFiles {
            plan: &plan,
            previous,
            ca: &ca,
            renews,
            replaces_server_certificate: own.is_none() || self.tls_cert.is_some(),
            now,
        };
        let certificates_end = nodes.add_to(&mut files)?;
        tools::add_to(&mut files, &plan);

        let mut warnings = plan.warnings();
        warnings.extend(own.iter().flat_map(|it| it.warnings(now)));
        if let Some(previous) = previous {
            warnings.extend(node::settings_left_out(&files, &plan, previous));
            warnings.extend(tools::edits_left_out(previous));
        }
        files.write(&self.to)?;
        for warning in warnings {
            eprintln!("magpie: warning: {warning}");
        }
        let next_steps = NextSteps {
            directory: &self.to,
            files: &files,
            plan: &plan,
            previous,
            has_new_certificates: renews || self.tls_cert.is_some(),
            certificates_end,
            old_ca_end,
        };
        next_steps.print();
        Ok(ExitCode::SUCCESS)
    }

    fn previous(&self) -> anyhow::Result<Option<Previous>> {
        let Some(directory) = &self.from else {
            return Ok(None);
        };
        files::check_outside(&self.to, directory)?;
        let hosts = [&self.add, &self.remove, &self.public_name];
        ensure!(
            self.renew || self.tls_cert.is_some() || hosts.iter().any(|it| !it.is_empty()),
            "--from needs a change: --add, --remove, --renew, --public-name or --tls-cert"
        );
        Ok(Some(Previous {
            directory: directory.clone(),
            plan: Plan::read(directory)?,
        }))
    }

    fn plan(&self, previous: Option<&Previous>) -> anyhow::Result<Plan> {
        let mut plan = match previous {
            Some(previous) => previous.plan.with_changes(&self.add, &self.remove)?,
            None => Plan {
                id: random_hex::<8>()?,
                nodes: self.nodes.clone(),
                public_names: Vec::new(),
                proxy_protocol: self.proxy_protocol,
                ipv6: self.ipv6,
                server_issuer: Issuer::Private,
            },
        };
        // Clients may still use the earlier names, so only --remove takes one away.
        for name in &self.public_name {
            if !plan.public_names.contains(name) {
                plan.public_names.push(name.clone());
            }
        }
        if self.tls_ca.is_some() {
            plan.server_issuer = Issuer::Own;
        } else if self.tls_cert.is_some() {
            plan.server_issuer = Issuer::Public;
        }
        plan.check()?;
        Ok(plan)
    }

    fn own_certificate(
        &self,
        plan: &Plan,
        previous: Option<&Previous>,
    ) -> anyhow::Result<Option<OwnCertificate>> {
        let own = match (self.tls_cert.as_ref().zip(self.tls_key.as_ref()), previous) {
            (Some((chain, key)), _) => OwnCertificate::read(chain, key, self.tls_ca.as_deref())?,
            (None, Some(previous)) if plan.server_issuer != Issuer::Private => {
                OwnCertificate::read_copy(&previous.directory, plan.server_issuer)?
            }
            (None, _) => return Ok(None),
        };
        // The copy may have expired while certbot renewed the nodes' files. That must not prevent
        // a run that installs the copy nowhere.
        if self.tls_cert.is_some() {
            own.verify(&plan.public_names)?;
        } else if !self.add.is_empty() || !self.public_name.is_empty() {
            own.verify(&plan.public_names).context(
                "your certificate from the earlier run cannot be used. Give a current one with --tls-cert, --tls-key and, if necessary, --tls-ca",
            )?;
        }
        Ok(Some(own))
    }
}

fn random_hex<const BYTES: usize>() -> anyhow::Result<String> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes)?;
    Ok(bytes.map(|byte| format!("{byte:02x}")).concat())
}
