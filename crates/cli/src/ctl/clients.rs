//! `ctl clients`.

use anyhow::bail;
use clap::{Args, Subcommand};
use magpie_admin::api::MissingNode;
use magpie_admin::api::clients::{Client, ClientList, Order, Params};
use magpie_admin::api::target::Targets;
use magpie_admin_client::NodeHttp;
use serde_json::json;

use super::nodes::members;
use super::paged::require_all;
use super::table::{Table, or_dash};

mod connections;
mod show;

/// The most clients in one request.
const PAGE_MAX: usize = 1000;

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

impl ClientsArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        if let Some(Command::Show { client }) = &self.command {
            return show::show(node, client, json);
        }
        // The name of the responding node, if the operator selected none.
        let mut only = None;
        let ClientList {
            clients,
            total,
            missing,
            ..
        } = match (&self.node, self.all_nodes) {
            (Some(name), _) => self.of_named(node, name)?,
            (None, true) => self.of_all(node)?,
            (None, false) => {
                let status = node.status(&Targets::default()).read()?;
                only = Some(status.node_name);
                self.of_named(node, &status.node_id)?
            }
        };
        let missing = missing.unwrap_or_default();
        if json {
            println!(
                "{:#}",
                json!({ "clients": clients, "total": total, "missing": missing })
            );
            return require_all(&missing);
        }
        print!("{}", table(&clients));
        if total > clients.len() {
            println!("{} of {total}; --limit shows more", clients.len());
        }
        if let Some(name) = only {
            eprintln!("({name} only; --all-nodes shows the whole cluster)");
        }
        require_all(&missing)
    }

    /// Fails if the named node does not respond, because an empty list would be wrong.
    fn of_named(&self, node: &NodeHttp, name: &str) -> anyhow::Result<ClientList> {
        let list = self.read(node, &Targets::named(name), self.limit)?;
        if let Some(MissingNode { node, error }) = list.missing.iter().flatten().next() {
            bail!("{node} {error}");
        }
        Ok(list)
    }

    fn of_all(&self, node: &NodeHttp) -> anyhow::Result<ClientList> {
        let up = members(node)?.iter().filter(|it| it.state == "up").count();
        self.read(node, &Targets::ALL, self.limit.saturating_mul(up.max(1)))
    }

    /// The first `limit` clients of the nodes that `scope` selects, as one page.
    fn read(&self, node: &NodeHttp, scope: &Targets, limit: usize) -> anyhow::Result<ClientList> {
        let mut clients = Vec::new();
        let mut missing = Vec::new();
        let mut after = None;
        loop {
            let query = Params {
                limit: Some((limit - clients.len()).min(PAGE_MAX)),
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
            let mut page = node.clients(&query).read()?;
            clients.append(&mut page.clients);
            missing.extend(page.missing.take().into_iter().flatten());
            missing.dedup();
            if page.next.is_none() || clients.len() >= limit {
                page.missing = Some(missing);
                return Ok(ClientList { clients, ..page });
            }
            after = page.next;
        }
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
        "IN FLIGHT",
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
            &or_dash(client.inflight),
        ]);
    }
    table
}
