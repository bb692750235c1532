//! Groups the commands of `magpie ctl` by task, for its help and for the reference.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

/// Each task with its commands, in the order in which they are shown.
pub(crate) const GROUPS: [(&str, &[&str]); 7] = [
    ("Monitoring", &["status", "alarms", "nodes", "top"]),
    (
        "Client",
        &["clients", "sessions", "receivers", "trace", "kick"],
    ),
    (
        "Access",
        &["user", "acl", "membership", "explain", "ban", "api-key"],
    ),
    (
        "Message",
        &[
            "retained",
            "history",
            "sink",
            "share",
            "dead-letters",
            "erasure",
            "dump",
        ],
    ),
    (
        "Configuration",
        &["settings", "export", "diff", "apply", "reload", "secrets"],
    ),
    (
        "Maintenance",
        &[
            "drain",
            "undrain",
            "rebalance",
            "upgrade",
            "remove",
            "replication-factor",
        ],
    ),
    (
        "Backup and recovery",
        &["backup", "restore-history", "give-up-files"],
    ),
];

/// Replaces the single list of commands in the help of `ctl`. Clap has no headings for subcommands,
/// so each group is rendered as the help of a command of its own.
pub(crate) fn with_grouped_help(ctl: Command) -> Command {
    let names = ctl.get_subcommands().map(|it| it.get_name().len());
    let width = names.max().unwrap_or(0);
    let mut lists = StyledStr::new();
    for (task, names) in GROUPS {
        let commands = names.iter().filter_map(|name| {
            let about = ctl.find_subcommand(name)?.get_about()?.clone();
            Some(Command::new(format!("{name:width$}")).about(about))
        });
        let mut group = Command::new("")
            .subcommands(commands)
            .subcommand_help_heading(format!("{task} commands"))
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .help_template("{all-args}");
        let _ = writeln!(lists, "{}", group.render_help().ansi());
    }
    let header = *ctl.get_styles().get_header();
    ctl.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{header}Options:{header:#}\n{{options}}",
        lists.ansi()
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let root = crate::Cli::command();
        let ctl = root.find_subcommand("ctl").expect("a command");
        let mut all = Vec::from_iter(ctl.get_subcommands().map(Command::get_name));
        let mut grouped = GROUPS.map(|it| it.1).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
