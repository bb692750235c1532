//! Parses the command line, and adds tips for the usual mistakes to clap's errors.

use std::any::TypeId;
use std::ffi::OsString;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error, Parser};

use crate::ctl::groups::with_grouped_help;

/// The verbs of other tools, each with ours.
const SYNONYMS: [(&str, &str); 8] = [
    ("create", "add"),
    ("new", "add"),
    ("delete", "remove"),
    ("del", "remove"),
    ("rm", "remove"),
    ("remove", "delete"),
    ("ls", "list"),
    ("get", "show"),
];

/// Exits after an error, and after printing the help or the version.
pub(crate) fn parse<T: Parser>(words: &[OsString]) -> T {
    let mut root = in_any_case(T::command());
    // Only `ctl` pays for rendering the groups.
    if words.iter().any(|word| word == "ctl") {
        root = root.mut_subcommands(|it| match it.get_name() {
            "ctl" => with_grouped_help(it),
            _ => it,
        });
    }
    match root.try_get_matches_from_mut(words) {
        Ok(mut matches) => {
            T::from_arg_matches_mut(&mut matches).unwrap_or_else(|it| it.format(&mut root).exit())
        }
        Err(mut error) => {
            add_tip(&mut error, &root, words);
            error.exit()
        }
    }
}

/// Lets all options of a command and its subcommands take their keywords in any letter case.
fn in_any_case(command: Command) -> Command {
    let relax = |arg: Arg| {
        let keywords = arg.get_possible_values();
        if keywords.is_empty() || !arg.get_action().takes_values() {
            return arg;
        }
        let lowered = PossibleValuesParser::new(keywords).map(|it| it.to_ascii_lowercase());
        let arg = arg.ignore_case(true);
        match arg.get_value_parser().type_id() {
            id if id == TypeId::of::<String>() => arg.value_parser(lowered),
            id if id == TypeId::of::<bool>() => arg.value_parser(lowered.map(|it| it == "true")),
            _ => arg,
        }
    };
    command.mut_args(relax).mut_subcommands(in_any_case)
}

fn add_tip(error: &mut Error, root: &Command, words: &[OsString]) {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return,
    };
    let Some(wrong) = error.get(context).map(ToString::to_string) else {
        return;
    };
    let mut parent = root;
    let mut path = String::from("magpie");
    for word in words.iter().skip(1).take_while(|word| **word != *wrong) {
        if let Some(command) = parent.find_subcommand(word) {
            parent = command;
            path = format!("{path} {}", command.get_name());
        }
    }
    if let Some(tip) = tip(root, parent, &path, &wrong) {
        // Clap would suggest `erase` for `create`.
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
}

/// `parent`, which is typed as `path`, does not know the word `wrong`.
fn tip(root: &Command, parent: &Command, path: &str, wrong: &str) -> Option<String> {
    let has = |command: &Command, name| command.find_subcommand(name).is_some();
    let lists = parent
        .get_about()
        .is_some_and(|it| it.to_string().starts_with("List"));
    // Whether the word may be a value of this option.
    let fits = |option| {
        let mut options = parent.get_arguments();
        !wrong.starts_with('-') && options.any(|it| it.get_long() == Some(option))
    };
    let synonym = SYNONYMS
        .iter()
        .find(|it| it.0 == wrong && has(parent, it.1));
    let meant = if let Some((_, verb)) = synonym {
        format!("{path} {verb}")
    } else if lists && matches!(wrong, "list" | "ls") {
        path.to_owned()
    } else if fits("config") {
        return Some(format!(
            "to read a configuration file, write '{path} --config FILE'"
        ));
    } else if fits("node") && !parent.has_subcommands() && parent.get_positionals().next().is_none()
    {
        format!("{path} --node {wrong}")
    } else if path == "magpie" && has(root.find_subcommand("ctl")?, wrong) {
        format!("magpie ctl {wrong}")
    } else if path == "magpie ctl" && has(root, wrong) {
        format!("magpie {wrong}")
    } else {
        return None;
    };
    Some(format!("did you mean '{meant}'?"))
}
