//! `ctl settings`.

use clap::{Args, Subcommand};
use magpie_admin::api::settings::{SettingsChange, Source};
use magpie_admin_client::NodeHttp;

use super::question;
use super::table::{Table, or_dash};

/// The command for the cluster-wide settings.
#[derive(Args, Debug)]
pub(super) struct SettingsArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// List the cluster-wide settings, and where each value comes from
    List,
    /// Change a setting on all nodes, without a restart. The value overrides their files
    Set {
        #[command(flatten)]
        target: Target,
        /// The value, as in an environment variable or as JSON: true, 500, 1h, 64MiB, 'a/#,b/#'
        value: String,
    },
    /// Return a setting to the value of the nodes' files, or to its default
    Unset(Target),
}

#[derive(Args, Debug)]
struct Target {
    /// The name in the configuration file, such as cluster.chats
    name: String,
    /// Do not ask before a change that deletes data, locks out clients, or reserves topics that are in use
    #[arg(long, short)]
    yes: bool,
}

impl SettingsArgs {
    pub(super) fn run(self, node: &NodeHttp, json: bool) -> anyhow::Result<()> {
        let mut request = SettingsChange::default();
        let target = match self.command {
            Command::List => return list(node, json),
            Command::Set { target, value } => {
                request.set.insert(target.name.clone(), value.into());
                target
            }
            Command::Unset(target) => {
                request.unset.push(target.name.clone());
                target
            }
        };
        request.confirm = target.yes || confirm_risk(node, request.clone())?;
        let answer = node.change_settings(&request).send()?;
        let result = answer.parse()?;
        match result.changes.first() {
            _ if json => println!("{answer}"),
            Some(it) => println!(
                "{} is {} ({}); it was {} ({})",
                it.name,
                it.to,
                source(it.source),
                it.from,
                source(it.from_source)
            ),
            None => println!("{} is unchanged", target.name),
        }
        for warning in result.warnings {
            eprintln!("magpie: warning: {warning}");
        }
        Ok(())
    }
}

/// Returns whether the request has a risk, and fails unless the operator accepts it.
fn confirm_risk(node: &NodeHttp, mut request: SettingsChange) -> anyhow::Result<bool> {
    request.dry_run = true;
    let preview = node.change_settings(&request).read()?;
    let lockout = preview.changes.iter().find_map(|it| it.lockout.as_ref());
    // A script is not stopped, and gets the warning with the result.
    if let Some(lockout) = lockout.filter(|_| question::can_be_asked()) {
        question::confirm(&format!("Warning: {lockout}. Continue?"))?;
    }
    let risk = preview.changes.into_iter().find_map(|it| {
        Some(format!(
            "if {} changes from {} to {}, {}",
            it.name, it.from, it.to, it.risk?
        ))
    });
    let Some(risk) = risk else { return Ok(false) };
    question::accept_risk(&risk)?;
    Ok(true)
}

fn list(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    let answer = node.settings().send()?;
    if json {
        println!("{answer}");
        return Ok(());
    }
    let mut table = Table::new(&["NAME", "VALUE", "SOURCE", "FILES THAT DIFFER"]);
    for setting in answer.parse()?.settings {
        let others = setting.files.iter().filter(|it| it.value != setting.value);
        let others = Vec::from_iter(others.map(|it| format!("{}: {}", it.node, it.value)));
        let others = or_dash((!others.is_empty()).then(|| others.join(", ")));
        table.row([
            &setting.name,
            &setting.value,
            &source(setting.source),
            &others,
        ]);
    }
    print!("{table}");
    Ok(())
}

const fn source(source: Source) -> &'static str {
    match source {
        Source::Default => "default",
        Source::File => "file",
        Source::Set => "set",
    }
}
