//! Generates `docs/reference/commands.md` from the definition of the command line.
//!
//! Each command has one line. Its options are left to `--help` and the manual pages.

use std::fmt::Write as _;

use clap::Command;

use crate::ctl::groups::GROUPS;

const INTRODUCTION: &str = "\
# Commands

<!-- Generated from the help texts. Edit those, then run: MAGPIE_WRITE_DOCS=1 cargo test --workspace --test binary reference -->

`magpie COMMAND --help` and the manual pages describe the arguments and options of each command. `magpie --version` prints the release and its data format.

## magpie

";

const CTL: &str = "
## magpie ctl

These commands call the [HTTP API](http-api.md) of the node at `--http` or `MAGPIE_HTTP_LISTEN`, by default `127.0.0.1:9883`. Pass the API token or an API key in `MAGPIE_API_TOKEN`,
or in the file that `--token-file` or `MAGPIE_API_TOKEN_FILE` names. `--cafile` selects HTTPS with a private CA, and `--json` prints JSON.
";

const EXIT_CODES: &str = "
## Exit codes

Every command exits with 0 on success, 1 on a failure that it explains on standard error, and 2 on an invalid command line. `magpie start` also has these codes:

| Code | Meaning | Action |
|---|---|---|
| 70 | A disk read or write failed, or the node hit a bug | Check the disk and restart. Report a bug with its message |
| 71 | The data directory is an old copy or a clone, is damaged, belongs to a removed or replaced node, holds a diverged replica, or has writes that the other nodes have lost | Do not delete it. [Replace the node or restore the cluster](../guides/recovery.md). After a divergence, test the memory and disk |
| 72 | The data is intact but newer than this release | Start a newer release |

Let the service manager restart a node after 70, but not after 71 or 72 (systemd: `RestartPreventExitStatus=71 72`). The Debian package and the Compose file do this.

| Command | Code | Meaning |
|---|---|---|
| `ctl diff` | 1 | The cluster differs from the file, or they cannot be compared |
| `ctl` | 1 | A node did not respond, so the printed result is partial. `status` and `alarms` report such a node, and exit with 0 |
| `ctl acl list`, `ban list`, `user list`, `api-key list` | 1 | The list is empty, but the node has no quorum |
| `ctl retained clear` | 1 | The message is removed, but a limit has kept the removal from a sink |
| `health` | 1 | The node is not ready, or with `--live`, not alive |
| `pub`, `sub`, `rr` | The CONNACK [reason code](mqtt.md#connack) | The connection was refused. This is the MQTT 5 code with `-V 5`, which is the default of `rr`, and otherwise the MQTT 3 code |
| `pub`, `sub`, `rr` | 7 | The connection was lost |
| `pub`, `sub --remove-retained` | 1 | A message was refused |
| `sub`, `rr` | 27 | The timeout of `-W` expired |
| `pub -l` | 130 | Lines were still unacknowledged 3 s after Ctrl-C |
| `pub -l` | 143 | The command received SIGTERM |
| `bench` | 1 | The run or its delivery check failed. Messages that are missing at QoS 0 are only reported |
";

/// The command reference, in Markdown.
pub(crate) fn commands(root: &Command) -> String {
    let mut page = INTRODUCTION.to_owned();
    let ctl = root.find_subcommand("ctl").expect("ctl is a command");
    for command in root.get_subcommands() {
        if command.get_name() != ctl.get_name() {
            write_lines("", command, &mut page);
        }
    }
    page.push_str(CTL);
    for (task, names) in GROUPS {
        let _ = write!(page, "\n### {task} commands\n\n");
        for command in names.iter().filter_map(|name| ctl.find_subcommand(name)) {
            write_lines("ctl ", command, &mut page);
        }
    }
    page.push_str(EXIT_CODES);
    page
}

/// Lists a visible command and its subcommands. `prefix` names its parents, as in `ctl user `.
fn write_lines(prefix: &str, command: &Command, page: &mut String) {
    if command.is_hide_set() {
        return;
    }
    let about = command.get_about().map(ToString::to_string);
    let about = escape(&about.unwrap_or_default());
    let about = about.trim_end_matches('.');
    let path = format!("{prefix}{}", command.get_name());
    let _ = writeln!(page, "- `{path}`: {about}.");
    for subcommand in command.get_subcommands() {
        write_lines(&format!("{path} "), subcommand, page);
    }
}

/// Escapes what Markdown would interpret, except in code spans.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.chars() {
        is_code ^= character == '`';
        if !is_code && matches!(character, '\\' | '<' | '*' | '$') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn count_visible(parent: &Command) -> usize {
        let visible = parent.get_subcommands().filter(|it| !it.is_hide_set());
        visible.map(|command| 1 + count_visible(command)).sum()
    }

    #[test]
    fn each_visible_command_has_one_line() {
        let root = crate::Cli::command();
        let page = commands(&root);
        let listed = page.matches("\n- `").count();
        // The command `ctl` has a section in place of a line.
        assert_eq!(listed + 1, count_visible(&root));
        for (text, times) in [
            ("\n- `sub`: ", 1),
            ("\n- `ctl user`: ", 1),
            ("\n- `ctl user add`: ", 1),
            ("config-reference", 0),
        ] {
            assert_eq!(page.matches(text).count(), times, "{text}");
        }
    }

    #[test]
    fn help_stays_text() {
        let command = Command::new("x").about("<b> or `<i>`, \\n *");
        let mut line = String::new();
        write_lines("", &command, &mut line);
        assert_eq!(line, "- `x`: \\<b> or `<i>`, \\\\n \\*.\n");
    }
}
