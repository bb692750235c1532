//! `magpie ctl`: operator commands over the HTTP API of a node. Each prints a table, or JSON with `--json`.
//!
//! The types of the requests and responses are those of `magpie_admin::api`, and
//! `magpie_admin_client` has a method for each route.

mod acl;
mod alarms;
mod api_key;
mod backup;
mod ban;
mod clients;
mod configuration;
mod dead_letters;
mod drain;
mod dump;
mod erasure;
pub(crate) mod erasure_export;
mod explain;
mod give_up_files;
pub(crate) mod groups;
mod history;
mod import;
mod kick;
mod lockout;
mod membership;
mod nodes;
mod paged;
mod preview;
pub(crate) mod question;
mod rebalance;
mod receivers;
mod reload;
mod replication;
mod restore_history;
mod retained;
mod secrets;
mod sessions;
mod settings;
mod share;
mod sink;
mod status;
pub(crate) mod table;
mod target;
mod top;
mod trace;
mod unseen;
mod upgrade;
mod user;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use magpie_admin_client::HttpArgs;

/// The node to talk to, and the command.
#[derive(Args, Debug)]
pub(crate) struct CtlArgs {
    #[command(flatten)]
    http: HttpArgs,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show the status of the node, and of the cluster as it sees it
    Status(target::Targets),
    /// List the alarms of all nodes: what is wrong now, and what to do
    Alarms,
    /// List the users who take most of each shared limit, in the whole cluster
    Top,
    /// List the nodes of the cluster
    Nodes,
    /// List or change the cluster-wide settings
    Settings(settings::SettingsArgs),
    /// Check that all nodes have the same cluster secret
    ///
    /// Exits with 1 unless every member has the same first secret, so that the second ones can be removed. It reveals nothing about a secret.
    Secrets,
    /// Permanently remove a node that is down from the cluster
    Remove(nodes::RemoveArgs),
    /// Show or change the number of replicas of each partition
    ///
    /// The replicas follow gradually, while clients stay connected. Before it lowers the factor, the command asks for confirmation on a terminal, and a
    /// script needs --yes.
    ReplicationFactor(replication::ReplicationArgs),
    /// Move clients and leaderships off the node before it is stopped
    ///
    /// Shows the effect first, and asks for confirmation on a terminal. In a cluster of three or more nodes, it is refused while another node is draining or
    /// not ready, or is down and cannot be spared too.
    Drain(drain::DrainArgs),
    /// End a drain: the node accepts clients and leaderships again
    Undrain(drain::UndrainArgs),
    /// Spread the clients over the nodes, after a restart or a new node
    ///
    /// Shows the effect first, and asks for confirmation on a terminal. The fuller nodes disconnect
    /// their excess, and take no new clients until all nodes are within a tenth of the mean. A few
    /// clients move first, and the command stops if they do not arrive.
    Rebalance(rebalance::RebalanceArgs),
    /// Reload the node's settings, certificates and secrets, and report what failed
    ///
    /// The node also reopens its audit log. If a file is unusable, its previous value stays in use, and the exit code is 1.
    Reload(reload::ReloadArgs),
    /// Upgrade to the newest data format that all nodes support; afterwards, older releases cannot start
    Upgrade(upgrade::UpgradeArgs),
    /// Write a backup of the running cluster: settings, users, ACLs, sessions and messages
    Backup(backup::BackupArgs),
    /// Send the history that `restore --state-only` has left in a backup to the running cluster
    ///
    /// Clients are served meanwhile, and the newest history comes first. If it is interrupted, repeat it: it sends only what is missing.
    RestoreHistory(restore_history::RestoreHistoryArgs),
    /// Stop waiting for the files that are missing from payloads/ and history/, on all nodes
    ///
    /// The queued messages and the history that no replica has are then lost for good.
    GiveUpFiles(give_up_files::GiveUpFilesArgs),
    /// List connected clients, or show one with its subscriptions
    Clients(clients::ClientsArgs),
    /// Disconnect a client, whichever node it is on
    Kick(kick::KickArgs),
    /// List the subscriptions that match a topic, of connected and offline clients
    Receivers(receivers::ReceiversArgs),
    /// Stream the packets of a client, a user or a topic from all nodes
    Trace(trace::TraceArgs),
    /// List, show or delete sessions, connected or offline
    Sessions(sessions::SessionsArgs),
    /// List, show or remove retained messages
    Retained(retained::RetainedArgs),
    /// Set, list or remove history rules, or show the history of a topic
    History(history::HistoryArgs),
    /// Print all chats, one chat, or one user's memberships and messages, for `magpie import`
    ///
    /// The output is JSON Lines, without erased, deleted and expired messages. Progress and gaps
    /// are reported on standard error.
    Dump(dump::DumpArgs),
    /// Erase a message or a topic, or follow and force the removal of erased messages from the disks
    Erasure(erasure::ErasureArgs),
    /// Add, change, list, pause, resume or remove sinks, which send messages to a webhook, to Kafka or to another MQTT broker
    Sink(Box<sink::SinkArgs>),
    /// List the shared subscriptions with their backlogs
    Share(share::ShareArgs),
    /// List, retry or drop the messages that a sink or a shared subscription has given up
    DeadLetters(dead_letters::DeadLettersArgs),
    /// Add, change, remove or list users
    User(user::UserArgs),
    /// Add users to groups, remove them, or list memberships
    Membership(membership::MembershipArgs),
    /// Add, change, remove or list ACL rules
    Acl(acl::AclArgs),
    /// Check whether a user may publish or subscribe to a topic, and by which ACL rules or memberships
    ///
    /// `explain message USER TOPIC ID` lists the reasons why a user has or lacks a message. Rules
    /// that come from a token or from the HTTP authenticator are not considered.
    Explain(explain::ExplainArgs),
    /// Add, remove or list bans of clients, users and addresses
    Ban(ban::BanArgs),
    /// Add, remove or list API keys
    ApiKey(api_key::ApiKeyArgs),
    /// Print the settings, ACL rules, history rules, sinks, service users and API keys as TOML
    ///
    /// In place of each secret, it names an environment variable.
    Export,
    /// Compare the cluster with a file as `export` prints it; exit code 0 only if nothing differs
    Diff(configuration::DiffArgs),
    /// Make the cluster match a file as `export` prints it
    ///
    /// The whole file is checked first, and a section that it lacks is left alone. On a terminal,
    /// the command asks for confirmation. A script needs --yes for a change that deletes data.
    Apply(configuration::ApplyArgs),
}

impl CtlArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        // An invisible character makes a different name, and the mismatch would be hard to find.
        for argument in std::env::args_os() {
            let argument = argument.to_string_lossy();
            if let Some(unseen) = magpie_config::confusable::find_invisible(&argument) {
                eprintln!("magpie: warning: in {argument:?}, {unseen}");
            } else if argument.trim_matches([' ', '\t', '\r']) != argument {
                eprintln!("magpie: warning: {argument:?} begins or ends with white space");
            }
        }
        // With --pid, an unusable token file must not prevent the reload.
        if let Command::Reload(args) = &self.command {
            return args.run(&self.http, self.json).map(|()| ExitCode::SUCCESS);
        }
        let node = self.http.node()?;
        match self.command {
            Command::Status(targets) => status::status(&node, &targets, self.json),
            Command::Alarms => alarms::alarms(&node, self.json),
            Command::Top => top::top(&node, self.json),
            Command::Nodes => nodes::nodes(&node, self.json),
            Command::Secrets => secrets::secrets(&node, self.json),
            Command::Settings(args) => args.run(&node, self.json),
            Command::Remove(args) => args.run(&node, self.json),
            Command::ReplicationFactor(args) => args.run(&node, self.json),
            Command::Drain(args) => args.run(&node, self.json),
            Command::Undrain(args) => args.run(&node, self.json),
            Command::Reload(_) => unreachable!("handled above"),
            Command::Rebalance(args) => args.run(&node, self.json),
            Command::Upgrade(args) => args.run(&node, self.json),
            Command::Backup(args) => args.run(&node, self.json),
            Command::RestoreHistory(args) => args.run(&node, self.json),
            Command::GiveUpFiles(args) => args.run(&node, self.json),
            Command::Clients(args) => args.run(&node, self.json),
            Command::Kick(args) => args.run(&node, self.json),
            Command::Receivers(args) => args.run(&node, self.json),
            Command::Trace(args) => args.run(&node, self.json),
            Command::Sessions(args) => args.run(&node, self.json),
            Command::Retained(args) => args.run(&node, self.json),
            Command::History(args) => args.run(&node, self.json),
            Command::Dump(args) => args.run(&node),
            Command::Erasure(args) => args.run(&node, self.json),
            Command::Sink(args) => args.run(&node, self.json),
            Command::Share(args) => args.run(&node, self.json),
            Command::DeadLetters(args) => args.run(&node, self.json),
            Command::User(args) => args.run(&node, self.json),
            Command::Membership(args) => args.run(&node, self.json),
            Command::Acl(args) => args.run(&node, self.json),
            Command::Explain(args) => args.run(&node, self.json),
            Command::Ban(args) => args.run(&node, self.json),
            Command::ApiKey(args) => args.run(&node, self.json),
            Command::Export => configuration::export(&node, self.json),
            Command::Diff(args) => return args.run(&node, self.json),
            Command::Apply(args) => args.run(&node, self.json),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}
