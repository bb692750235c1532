//! `ctl clients`.

use anyhow::{anyhow, bail};
use clap::{Args, Subcommand};
use magpie_admin::api::MissingNode;
use magpie_admin::api::clients::{Client, ClientList, Order, Params};
use magpie_admin::api::target::Targets;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::nodes::members;
use super::paged::warn_missing;
use super::table::Table;
use super::target::ignores_names;

mod connections;
mod show;

/// How a node reports that another one does not know the query.
const OLDER: &str = "is of an older version";

/// Which clients.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct ClientsArgs {
    /// Only ids that begin with this
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only clients of this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only clients whose id or user name contains this, in any letter case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only clients with this IP address, or in this network, such as 192.0.2.0/24
    #[arg(long, value_name = "ADDRESS")]
    address: Option<String>,
    /// Only the clients of the node with this name or id
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Sort by the number of queued messages, the most first
    #[arg(long)]
    slowest: bool,
    /// Maximum number of clients per node
    #[arg(long, default_value_t = 100, value_name = "N")]
    limit: usize,
    /// List the clients of the whole cluster
    #[arg(long)]
    all_nodes: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show a client of any node, with its subscriptions and recent connections
    Show {
        /// Client Identifier
        #[arg(value_name = "CLIENT")]
        client: String,
    },
}

/// The clients of one or several nodes.
#[derive(Default)]
struct Found {
    clients: Vec<Client>,
    total: usize,
    /// The name of the responding node, if the operator selected none.
    only: Option<String>,
}

impl ClientsArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        if let Some(Command::Show { client }) = &self.command {
            return show::show(node, client, json);
        }
        let found = match (&self.node, self.all_nodes) {
            (Some(name), _) => self.of_named(node, name)?,
            (None, true) => self.of_all(node)?,
            (None, false) => self.of_one(node)?,
        };
        let Found {
            clients,
            total,
            only,
        } = found;
        if json {
            println!("{:#}", json!({ "clients": clients, "total": total }));
            return Ok(());
        }
        print!("{}", table(&clients));
        if total > clients.len() {
            println!("{} of {total}; --limit shows more", clients.len());
        }
        if let Some(name) = only {
            eprintln!("({name} only; --all-nodes shows the whole cluster)");
        }
        Ok(())
    }

    fn of_one(&self, node: &NodeHttp) -> anyhow::Result<Found> {
        let status = node.status(&Targets::default()).read()?;
        let mut found = Found::default();
        if ignores_names(&status) {
            found.add(self.page(node)?, Some(status.node_name.clone()));
        } else {
            found = self.of_named(node, &status.node_id)?;
        }
        found.only = Some(status.node_name);
        Ok(found)
    }

    /// Fails if the named node does not respond, because an empty list would be wrong.
    fn of_named(&self, node: &NodeHttp, name: &str) -> anyhow::Result<Found> {
        let page = self.page_of(node, &Targets::named(name), self.limit)?;
        if let Some(MissingNode { node, error }) = page.missing.iter().flatten().next() {
            bail!("{node} {error}");
        }
        let mut found = Found::default();
        found.add(page, None);
        Ok(found)
    }

    /// Asks the node for all, and those itself that it cannot ask.
    fn of_all(&self, node: &NodeHttp) -> anyhow::Result<Found> {
        let members = members(node)?;
        let up = || members.iter().filter(|member| member.state == "up");
        let limit = self.limit.saturating_mul(up().count().max(1));
        let mut found = Found::default();
        let missing = match self.page_of(node, &Targets::ALL, limit) {
            Ok(mut page) => {
                let missing = page.missing.take();
                found.add(page, None);
                missing.unwrap_or_default()
            }
            Err(error) if !error.to_string().contains(OLDER) => return Err(error),
            // A node of 0.1.0 ignores a parameter that it does not know.
            Err(error) => {
                let own = members.iter().find(|member| member.this);
                let page = self.page(node).map_err(|_| error)?;
                found.add(page, own.map(|own| own.name.clone()));
                let others = up().filter(|member| !member.this);
                others
                    .map(|member| MissingNode {
                        node: member.name.clone(),
                        error: format!("{OLDER} than the question"),
                    })
                    .collect()
            }
        };
        let own = members.iter().find(|member| member.this);
        for missing in missing {
            let mut others = up().filter(|member| !member.this && member.name == missing.node);
            // Where each node listens on its own loopback, the one that was asked would answer for all.
            let other = others.next().filter(|other| {
                // An unresponsive node is not asked again.
                missing.error.starts_with(OLDER)
                    && own.is_none_or(|own| own.http_addr != other.http_addr)
            });
            match other.map(|other| self.page(&node.at(&other.http_addr))) {
                Some(Ok(page)) => found.add(page, Some(missing.node)),
                Some(Err(error)) => {
                    eprintln!("magpie: clients of {} are missing: {error:#}", missing.node);
                }
                None => warn_missing(&missing),
            }
        }
        found.clients.sort_by(|a, b| match self.slowest {
            true => b.waiting.cmp(&a.waiting).then_with(|| a.id.cmp(&b.id)),
            false => a.id.cmp(&b.id),
        });
        Ok(found)
    }

    /// The clients of the nodes that `scope` selects.
    fn page_of(
        &self,
        node: &NodeHttp,
        scope: &Targets,
        limit: usize,
    ) -> anyhow::Result<ClientList> {
        let page = self.read(node, scope, 1000, limit)?;
        if page.missing.is_none() {
            bail!("the node {OLDER}, which knows its own clients only; upgrade it");
        }
        Ok(page)
    }

    /// The clients of one node.
    fn page(&self, node: &NodeHttp) -> anyhow::Result<ClientList> {
        let page = self.read(node, &Targets::default(), 10_000, self.limit)?;
        let is_older = page.clients.iter().any(|it| it.last_seen_ms.is_none());
        let is_filtered = self.user.is_some() || self.search.is_some() || self.address.is_some();
        if is_older && (is_filtered || self.slowest) {
            bail!(
                "the node {OLDER}, which does not know --user, --search, --address and --slowest; upgrade it"
            );
        }
        Ok(page)
    }

    /// The first `limit` clients as one page; the API gives at most `page_max` at a time.
    fn read(
        &self,
        node: &NodeHttp,
        scope: &Targets,
        page_max: usize,
        limit: usize,
    ) -> anyhow::Result<ClientList> {
        let mut clients = Vec::new();
        let mut after = None;
        loop {
            let query = Params {
                limit: Some((limit - clients.len()).min(page_max)),
                after,
                prefix: self.prefix.clone(),
                user: self.user.clone(),
                search: self.search.clone(),
                address: self.address.clone(),
                node: scope.node.clone(),
                order: if self.slowest {
                    Order::Waiting
                } else {
                    Order::Id
                },
                nodes: scope.nodes,
            };
            let mut page = node.clients(&query).read().map_err(explain_older)?;
            clients.append(&mut page.clients);
            if page.next.is_none() || clients.len() >= limit {
                return Ok(ClientList { clients, ..page });
            }
            after = page.next;
        }
    }
}

impl Found {
    /// `node` is where they are, if they do not say it themselves.
    fn add(&mut self, page: ClientList, node: Option<String>) {
        self.total += page.total;
        let named = page.clients.into_iter().map(|client| match &node {
            Some(node) => Client {
                node: Some(node.clone()),
                ..client
            },
            None => client,
        });
        self.clients.extend(named);
    }
}

/// A node of 0.2.0 rejects the newer filters as unknown query parameters.
fn explain_older(error: anyhow::Error) -> anyhow::Error {
    match format!("{error:#}").contains("unknown field") {
        true => anyhow!(
            "the node {OLDER}, which does not know --search, --address and --node; upgrade it"
        ),
        false => error,
    }
}

fn table(clients: &[Client]) -> Table {
    let mut table = Table::new(&[
        "CLIENT",
        "USER",
        "NODE",
        "REMOTE",
        "LISTENER",
        "MQTT",
        "SUBSCRIPTIONS",
        "RECEIVED",
        "SENT",
        "QUEUED",
    ]);
    for client in clients {
        table.row([
            &client.id,
            &client.user.as_deref().unwrap_or("-"),
            &client.node.as_deref().unwrap_or("-"),
            &client.remote,
            &client.listener.as_deref().unwrap_or("-"),
            &client.version,
            &client.subscriptions,
            &client.messages_received,
            &client.messages_sent,
            &client.waiting,
        ]);
    }
    table
}
