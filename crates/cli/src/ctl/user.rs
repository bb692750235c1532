//! `ctl user`: the users that authenticate with a password, or hold the limits of a certificate. Passwords are typed or read from a file, never part of a command line.

mod devices;
mod import;
mod limits;
mod password;
mod subscriptions;
mod superuser;
mod tokens;

use std::path::PathBuf;

use anyhow::bail;
use clap::{Args, Subcommand};
use magpie_admin::api::users::{NewPassword, NewUser, Superuser, User};
use magpie_admin_client::NodeHttp;
use serde_json::json;

use self::import::ImportArgs;
use super::lockout;
use super::paged::{Paged, check_quorum};
use super::preview::{Care, Preview};
use super::table::Table;

/// The subcommands for users.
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
        /// Let the user bypass the ACL rules
        #[arg(long)]
        superuser: bool,
        /// Let the user authenticate with SCRAM-SHA-256 as well
        #[arg(long)]
        scram: bool,
        /// Add a user that cannot log in, and only holds the limits for certificates with its name
        #[arg(long, conflicts_with_all = ["superuser", "scram", "password_file"])]
        no_password: bool,
        #[command(flatten)]
        password: PasswordArgs,
    },
    /// Import users and their passwords from a Mosquitto or EMQX file
    ///
    /// First prints for each line whether it can be imported.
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
    /// Set whether a user bypasses the ACL rules
    Superuser {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// `true` to bypass them
        #[arg(value_name = "BOOL", action = clap::ArgAction::Set)]
        superuser: bool,
        #[command(flatten)]
        care: Care,
    },
    /// Show or set a user's rate limits and quotas, which override the configuration
    ///
    /// They limit the publish rate and packet size of each client, and the number of sessions. 0 means unlimited.
    Limits {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        limits: limits::LimitsArgs,
    },
    /// Remove a user, and close its connections
    ///
    /// First shows the clients that it disconnects, and asks for confirmation on a terminal.
    Remove {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        #[command(flatten)]
        care: Care,
    },
    /// List the clients of a user, connected or offline
    Devices {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Maximum number of entries
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: usize,
        /// Only client ids after this one
        #[arg(long, value_name = "CLIENT")]
        after: Option<String>,
    },
    /// Subscribe all sessions of a user, including offline ones
    ///
    /// Messages are queued for them from then on. Retrying is safe. Later sessions get only the subscriptions from the token or the HTTP authenticator.
    Subscribe {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Topic filter; not a shared subscription
        #[arg(value_name = "FILTER")]
        filter: String,
        #[command(flatten)]
        options: subscriptions::Options,
    },
    /// Unsubscribe all sessions of a user
    Unsubscribe {
        /// User name
        #[arg(value_name = "NAME")]
        name: String,
        /// Topic filter
        #[arg(value_name = "FILTER")]
        filter: String,
    },
    /// Revoke the tokens that a user has got so far, and close their connections
    ///
    /// Tokens that are issued later are accepted, if they have the claim `iat`.
    RevokeTokens(tokens::RevokeArgs),
    /// Lift the revocation of a user's tokens
    ///
    /// The revoked tokens are valid again, unless they have expired.
    LiftRevocation(tokens::LiftArgs),
    /// Erase a user's memberships, sessions, queued messages, connections and retained messages
    ///
    /// A user who can still authenticate can reconnect with a new session: first revoke the user's
    /// tokens, or remove or ban the user. Asks for confirmation on a terminal.
    Erase(devices::EraseArgs),
    /// List the users
    List {
        /// Maximum number of entries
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
    /// File whose first line is the password; by default it is prompted for, or read from standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl UserArgs {
    pub(super) fn run(&self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        match &self.command {
            Command::Add {
                name,
                superuser,
                scram,
                no_password,
                password,
            } => {
                if !json {
                    lockout::warn_before_adding_users(node);
                }
                let read = || password::read(password.password_file.as_deref());
                let user = NewUser {
                    password: (!no_password).then(read).transpose()?,
                    no_password: *no_password,
                    superuser: *superuser,
                    scram: *scram,
                    ..NewUser::default()
                };
                node.add_user(name, &user).send()?;
                print(
                    json,
                    json!({ "added": name }),
                    &format!("user {name} is added"),
                );
                Ok(())
            }
            Command::Import(args) => args.run(node, json),
            Command::RevokeTokens(args) => args.run(node, json),
            Command::LiftRevocation(args) => args.run(node, json),
            Command::Passwd {
                name,
                scram,
                password,
            } => {
                let password = password::read(password.password_file.as_deref())?;
                let scram = *scram;
                // The request below reports why the user cannot be read.
                let before = node.user(name).read().ok();
                node.set_password(name, &NewPassword { password, scram })
                    .send()?;
                if let Some(before) = &before {
                    limits::warn_if_lifted_by_password(before);
                }
                let text = format!("the password of {name} is set; its connections are closed");
                print(json, json!({ "changed": name }), &text);
                Ok(())
            }
            Command::Superuser {
                name,
                superuser,
                care,
            } => {
                let superuser = *superuser;
                if !care.confirms(superuser::preview(node, name, superuser), json)? {
                    return Ok(());
                }
                node.set_superuser(name, &Superuser { superuser }).send()?;
                let not = if superuser { " do not" } else { "" };
                let text = format!("ACL rules{not} apply to {name}; its connections are closed");
                print(json, json!({ "changed": name }), &text);
                Ok(())
            }
            Command::Limits { name, limits } => limits::run(node, name, limits, json),
            Command::Remove { name, care } => {
                if !care.confirms(preview_removal(node, name), json)? {
                    return Ok(());
                }
                if node.remove_user(name).send_if_found()?.is_none() {
                    bail!("there is no user \"{name}\"");
                }
                let text = format!("user {name} is removed; its connections are closed");
                print(json, json!({ "removed": name }), &text);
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
            Command::Erase(args) => devices::erase(node, args, json),
            Command::List { limit, after } => list(node, *limit, after.as_deref(), json),
        }
    }
}

/// A removal is never harmless: the password is lost, and offline clients need it too.
fn preview_removal(node: &NodeHttp, name: &str) -> anyhow::Result<Preview> {
    let mut preview = Preview::from(node.preview_user_removal(name).read()?);
    preview.text += &if node.user(name).read()?.no_password {
        format!(
            "Certificates with the name {name} can still connect, with the configured limits. To stop them, add a ban.\n"
        )
    } else {
        format!(
            "No client can log in with the password of {name} after this. Sessions and ACL rules are kept.\n"
        )
    };
    preview.is_harmless = false;
    Ok(preview)
}

fn print(json: bool, as_json: serde_json::Value, text: &str) {
    if json {
        println!("{as_json:#}");
    } else {
        println!("{text}");
    }
}

fn list(node: &NodeHttp, limit: usize, after: Option<&str>, json: bool) -> anyhow::Result<()> {
    let users = Paged::<User>::read("users", limit, after, |page| node.users(&page))?;
    users.print(json, |users| {
        let mut table = Table::new(&["NAME", "SUPERUSER", "SCRAM", "LIMITS", "PASSWORD"]);
        let yes = |is: bool| if is { "yes" } else { "-" };
        for user in users {
            let (superuser, scram) = (yes(user.superuser), yes(user.scram));
            let limits = limits::text(user.limits);
            table.row([
                &user.name,
                &superuser,
                &scram,
                &limits,
                &yes(!user.no_password),
            ]);
        }
        table
    });
    check_quorum(node, users.rows().is_empty())
}
