//! `ctl user`: who may connect with a password. Passwords are typed or read from a file, never part of a command line.

mod devices;
mod import;
mod limits;
mod password;
mod subscriptions;

use std::path::PathBuf;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::import::ImportArgs;
use super::lockout;
use super::paged::Paged;
use super::table::Table;
use crate::node_http::{Method, NodeHttp, segment};

/// What about users.
#[derive(Args, Debug)]
pub(super) struct UserArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add a user
    Add {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Access rules do not apply to this user
        #[arg(long)]
        superuser: bool,
        /// Let the user authenticate with SCRAM-SHA-256 as well
        #[arg(long)]
        scram: bool,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Add the users of a file of Mosquitto or EMQX, with their passwords
    ///
    /// Says first, line by line, who can be taken.
    Import(ImportArgs),
    /// Set a user's password
    Passwd {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Whether the user can authenticate with SCRAM-SHA-256; as before if left out
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
        scram: Option<bool>,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Set whether access rules apply to a user
    Superuser {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// `true`: they do not
        #[arg(value_name = "BOOL", action = clap::ArgAction::Set)]
        superuser: bool,
    },
    /// Show or set what a user may take, where that differs from the configuration
    ///
    /// How fast its clients may publish, how large packets are, and how many sessions it may have. 0 is no bound.
    Limits {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        limits: limits::LimitsArgs,
    },
    /// Remove a user, and end its connections
    Remove {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// List the clients of a user, connected or away
    Devices {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// At most so many
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
        /// Only client ids after this one
        #[arg(long, value_name = "CLIENT")]
        after: Option<String>,
    },
    /// Subscribe all sessions of a user, also those without a connection
    ///
    /// Messages wait for them from then on. Repeating it is safe. Sessions that begin later get what the login service or the token names.
    Subscribe {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Topic filter, of no share group
        #[arg(value_name = "FILTER")]
        filter: String,
        #[command(flatten)]
        options: subscriptions::Options,
    },
    /// End a subscription of all sessions of a user
    Unsubscribe {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Topic filter
        #[arg(value_name = "FILTER")]
        filter: String,
    },
    /// End all sessions of a user, with what waits for them, close all connections, and remove what the user has retained
    ///
    /// Who may still connect can come back, with a new session: remove or ban the user first. Asks on a terminal.
    Erase {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
    /// List the users
    List {
        /// At most so many
        #[arg(long, default_value_t = 1000, value_name = "N")]
        limit: usize,
        /// Only names after this one
        #[arg(long, value_name = "NAME")]
        after: Option<String>,
    },
}

/// Where the password comes from.
#[derive(Args, Debug)]
struct PasswordArgs {
    /// File whose first line is the password; without it, it is asked for, or read from standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

#[derive(Deserialize, Serialize)]
struct User {
    name: String,
    superuser: bool,
    scram: bool,
    /// A node of an older version tells none.
    #[serde(default)]
    limits: limits::Limits,
}

impl UserArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add {
                name,
                superuser,
                scram,
                password,
            } => {
                if !json {
                    lockout::warn_before_adding_users(node);
                }
                let password = password::read(password.password_file.as_deref())?;
                let body = json!({ "password": password, "superuser": superuser, "scram": scram });
                node.send(Method::Post, &path(name), &body)?;
                tell(
                    json,
                    json!({ "added": name }),
                    &format!("user {name} is added"),
                );
                Ok(())
            }
            Command::Import(args) => args.run(node, json),
            Command::Passwd {
                name,
                scram,
                password,
            } => {
                let password = password::read(password.password_file.as_deref())?;
                let body = json!({ "password": password, "scram": scram });
                node.send(Method::Put, &format!("{}/password", path(name)), &body)?;
                let text = format!("the password of {name} is set; its connections are ended");
                tell(json, json!({ "changed": name }), &text);
                Ok(())
            }
            Command::Superuser { name, superuser } => {
                let body = json!({ "superuser": superuser });
                node.send(Method::Put, &format!("{}/superuser", path(name)), &body)?;
                let not = if *superuser { " do not" } else { "" };
                let text = format!("access rules{not} apply to {name}; its connections are ended");
                tell(json, json!({ "changed": name }), &text);
                Ok(())
            }
            Command::Limits { name, limits } => limits::run(node, name, limits, json),
            Command::Remove { name } => {
                if !node.delete(&path(name))? {
                    bail!("there is no user \"{name}\"");
                }
                let text = format!("user {name} is removed; its connections are ended");
                tell(json, json!({ "removed": name }), &text);
                Ok(())
            }
            Command::Devices { name, limit, after } => {
                devices::list(node, name, *limit, after.as_deref(), json)
            }
            Command::Subscribe {
                name,
                filter,
                options,
            } => subscriptions::subscribe(node, name, filter, options, json),
            Command::Unsubscribe { name, filter } => {
                subscriptions::unsubscribe(node, name, filter, json)
            }
            Command::Erase { name, yes } => devices::erase(node, name, *yes, json),
            Command::List { limit, after } => list(node, *limit, after.as_deref(), json),
        }
    }
}

fn path(name: &str) -> String {
    format!("/users/{}", segment(name))
}

fn tell(json: bool, as_json: serde_json::Value, text: &str) {
    if json {
        println!("{as_json:#}");
    } else {
        println!("{text}");
    }
}

fn list(node: &NodeHttp, limit: usize, after: Option<&str>, json: bool) -> anyhow::Result<()> {
    let users = Paged::<User>::read(node, ("/users?", "users"), 10_000, limit, after)?;
    users.print(json, |users| {
        let mut table = Table::new(&["NAME", "SUPERUSER", "SCRAM", "LIMITS"]);
        let yes = |is: bool| if is { "yes" } else { "-" };
        for user in users {
            let (superuser, scram) = (yes(user.superuser), yes(user.scram));
            table.row([&user.name, &superuser, &scram, &user.limits]);
        }
        table
    });
    Ok(())
}
