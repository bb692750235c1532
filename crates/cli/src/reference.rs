//! Generates `docs/reference/commands.md` from the definition of the command line.
//!
//! Each command appears once. Options that several commands have in common are listed once, in a section of their own. The node's settings are left
//! to the configuration reference.

use std::fmt::Write as _;

use clap::{Arg, ArgAction, Command};
use magpie_node::config::top_keys;

use crate::ctl::groups::GROUPS;

const INTRODUCTION: &str = "\
# Commands

<!-- Generated from the help texts. Edit those, then run: MAGPIE_WRITE_DOCS=1 cargo test --workspace --test binary reference -->

`magpie COMMAND --help` prints the same descriptions, and `magpie --version` prints the release and its data format.
";

/// The commands that have a flag for each top-level setting.
const WITH_SETTINGS: [&str; 2] = ["start", "check-config"];

/// Common options get a section of their own if that saves at least this many rows.
const ROWS_SAVED_MIN: usize = 4;

/// One command or subcommand.
struct Entry<'a> {
    /// Its name without `magpie`, such as `ctl user add`.
    path: String,
    command: &'a Command,
    /// A table row for each of its arguments and options.
    rows: Vec<String>,
}

/// The rows that exactly these commands have in common.
struct Shared<'a> {
    paths: Vec<&'a str>,
    rows: Vec<&'a String>,
}

/// The command reference, in Markdown. `root` must not be built yet, or every subcommand would repeat its parent's global options.
pub(crate) fn commands(root: &Command) -> String {
    let mut entries = Vec::new();
    collect("", root, &mut entries);
    let shared = find_shared(&entries);
    let mut page = format!("{INTRODUCTION}\n| command | purpose |\n|---|---|\n");
    for entry in entries.iter().filter(|entry| !entry.path.contains(' ')) {
        let about = entry.command.get_about().map(ToString::to_string);
        let (path, about) = (&entry.path, escape(&about.unwrap_or_default()));
        let _ = writeln!(page, "| [`{path}`](#magpie-{path}) | {about} |");
    }
    for entry in &entries {
        entry.write(&shared, &mut page);
    }
    page.push_str("\n## Shared options\n");
    for group in &shared {
        let _ = writeln!(page, "\n### {}", group.title());
        write_table(&group.rows, &mut page);
    }
    page
}

/// Adds all visible commands below `parent`, depth first.
fn collect<'a>(prefix: &str, parent: &'a Command, entries: &mut Vec<Entry<'a>>) {
    let mut commands = Vec::from_iter(parent.get_subcommands().filter(|it| !it.is_hide_set()));
    if prefix == "ctl " {
        let order = GROUPS.map(|it| it.1).concat();
        commands.sort_by_key(|command| order.iter().position(|it| *it == command.get_name()));
    }
    for command in commands {
        let path = format!("{prefix}{}", command.get_name());
        let is_setting = |arg: &Arg| {
            WITH_SETTINGS.contains(&path.as_str()) && top_keys().any(|key| arg.get_id() == key)
        };
        let args = visible_args(command).filter(|arg| !is_setting(arg));
        let rows = args.map(row).collect();
        let prefix = format!("{path} ");
        entries.push(Entry {
            path,
            command,
            rows,
        });
        collect(&prefix, command, entries);
    }
}

fn find_shared<'a>(entries: &'a [Entry<'_>]) -> Vec<Shared<'a>> {
    let mut groups: Vec<Shared<'a>> = Vec::new();
    let rows = entries.iter().flat_map(|entry| &entry.rows);
    for row in rows.filter(|row| row.starts_with("| `-")) {
        let users = entries.iter().filter(|entry| entry.rows.contains(row));
        let paths: Vec<&str> = users.map(|entry| entry.path.as_str()).collect();
        match groups.iter_mut().find(|group| group.paths == paths) {
            Some(group) if group.rows.contains(&row) => {}
            Some(group) => group.rows.push(row),
            None => groups.push(Shared {
                paths,
                rows: vec![row],
            }),
        }
    }
    groups.retain(|group| {
        group.rows.len() > 1 && group.rows.len() * (group.paths.len() - 1) >= ROWS_SAVED_MIN
    });
    groups
}

impl Entry<'_> {
    fn write(&self, shared: &[Shared<'_>], page: &mut String) {
        let (path, command) = (self.path.as_str(), self.command);
        let level = if path.contains(' ') { "###" } else { "##" };
        let about = command.get_long_about().or_else(|| command.get_about());
        let about = escape(&about.map(ToString::to_string).unwrap_or_default());
        let _ = write!(page, "\n{level} magpie {path}\n\n");
        let _ = write!(page, "{}.", about.trim_end_matches('.'));
        let positionals = visible_args(command).filter(|arg| arg.is_positional());
        let positionals: Vec<String> = positionals.map(usage).collect();
        if !positionals.is_empty() {
            let _ = write!(page, " Usage: `magpie {path} {}`.", positionals.join(" "));
        }
        if WITH_SETTINGS.contains(&path) {
            page.push_str(" Every top-level [setting](configuration.md) is also a flag.");
        }
        if visible_args(command).any(Arg::is_global_set) {
            page.push_str(" The options below apply to all its subcommands.");
        }
        let groups: Vec<_> = shared
            .iter()
            .filter(|it| it.paths.contains(&path))
            .collect();
        if !groups.is_empty() {
            let links: Vec<String> = groups.iter().map(|group| group.link()).collect();
            let _ = write!(page, " See also the {}.", links.join(" and the "));
        }
        page.push('\n');
        let is_own = |row: &&String| !groups.iter().any(|group| group.rows.contains(row));
        write_table(&self.rows.iter().filter(is_own).collect::<Vec<_>>(), page);
        if path == "ctl" {
            write_groups(page);
        }
    }
}

impl Shared<'_> {
    /// Such as "Options of bench pubsub, fanout, fanin": a parent that repeats is named once.
    fn title(&self) -> String {
        let mut previous_parent = "";
        let names = self.paths.iter().map(|&path| {
            let (parent, name) = path.rsplit_once(' ').unwrap_or(("", path));
            let is_repeated = std::mem::replace(&mut previous_parent, parent) == parent;
            if is_repeated { name } else { path }
        });
        format!("Options of {}", names.collect::<Vec<_>>().join(", "))
    }

    fn link(&self) -> String {
        let title = self.title().to_lowercase();
        format!("[{title}](#{})", title.replace(',', "").replace(' ', "-"))
    }
}

fn write_groups(page: &mut String) {
    page.push_str("\n| group | commands |\n|---|---|\n");
    for (task, names) in GROUPS {
        let links = names
            .iter()
            .map(|name| format!("[`{name}`](#magpie-ctl-{name})"));
        let _ = writeln!(
            page,
            "| {task} commands | {} |",
            Vec::from_iter(links).join(", ")
        );
    }
}

fn write_table(rows: &[&String], page: &mut String) {
    if !rows.is_empty() {
        page.push_str("\n| argument | meaning |\n|---|---|\n");
        page.extend(rows.iter().map(|row| row.as_str()));
    }
}

fn visible_args(command: &Command) -> impl Iterator<Item = &Arg> {
    let args = command.get_arguments();
    args.filter(|arg| !arg.is_hide_set() && !matches!(arg.get_action(), ArgAction::Help))
}

fn row(arg: &Arg) -> String {
    let mut names = Vec::new();
    names.extend(arg.get_short().map(|short| format!("-{short}")));
    names.extend(arg.get_long().map(|long| format!("--{long}")));
    let mut name = names.join(", ");
    let help = arg.get_long_help().or_else(|| arg.get_help());
    let mut meaning = escape(&help.map(ToString::to_string).unwrap_or_default());
    if arg.get_action().takes_values() {
        let _ = write!(name, " {}", value_names(arg));
        let values = arg.get_possible_values();
        let values = values.iter().filter(|it| !it.is_hide_set());
        let values = values.map(|it| it.get_name().to_owned());
        note("values", values, &mut meaning);
        let defaults = arg.get_default_values().iter();
        let defaults = defaults.map(|it| it.to_string_lossy().into_owned());
        note("default", defaults, &mut meaning);
    }
    let variable = arg.get_env().map(|it| it.to_string_lossy().into_owned());
    note("env", variable.into_iter(), &mut meaning);
    if arg.is_required_set() && !arg.is_positional() {
        meaning.push_str(" [required]");
    }
    let cells = [
        format!("`{}`", name.trim()),
        meaning.replace("\n\n", "<br>"),
    ];
    let [name, meaning] = cells.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
    format!("| {name} | {} |\n", meaning.trim())
}

/// Appends a note such as "[default: 10s]", unless there are no values.
fn note(label: &str, values: impl Iterator<Item = String>, meaning: &mut String) {
    let values = values.filter(|value| !value.is_empty());
    let values: Vec<String> = values.map(|value| format!("`{value}`")).collect();
    if !values.is_empty() {
        let _ = write!(meaning, " [{label}: {}]", values.join(", "));
    }
}

fn value_names(arg: &Arg) -> String {
    match arg.get_value_names() {
        Some(names) => names
            .iter()
            .map(|it| it.as_str())
            .collect::<Vec<_>>()
            .join(" "),
        None => arg.get_id().as_str().to_uppercase(),
    }
}

/// A positional argument as it appears in a usage line.
fn usage(arg: &Arg) -> String {
    let dashes = if arg.is_last_set() { "-- " } else { "" };
    let dots = if matches!(arg.get_action(), ArgAction::Append) {
        "..."
    } else {
        ""
    };
    let usage = format!("{dashes}{}{dots}", value_names(arg));
    if arg.is_required_set() {
        usage
    } else {
        format!("[{usage}]")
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

    #[test]
    fn commands_and_shared_options_appear_once_and_settings_not_at_all() {
        let page = commands(&crate::Cli::command());
        for (text, times) in [
            ("\n## magpie sub\n", 1),
            ("\n### magpie ctl user add\n", 1),
            ("| `--capath DIR` |", 1),
            ("| `--warmup ", 1),
            ("(#options-of-pub-sub-rr)", 3),
            // Of `dev` and `restore`, but not the setting of `start`.
            ("| `--data-dir DIR` |", 2),
            ("| `--mqtt-listen", 0),
            ("stop-with-stdin", 0),
            ("config-reference", 0),
        ] {
            assert_eq!(page.matches(text).count(), times, "{text}");
        }
    }

    #[test]
    fn help_stays_text_in_a_table() {
        let arg = Arg::new("x").long("x").value_name("a|b");
        let arg = arg.help("<b> or `<i>`, \\n | *").default_value("a");
        let expected = "| `--x a\\|b` | \\<b> or `<i>`, \\\\n \\| \\* [default: `a`] |\n";
        assert_eq!(row(&arg), expected);
    }
}
