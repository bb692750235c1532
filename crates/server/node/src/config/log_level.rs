//! Validates `log_level`, and accepts the level names of other loggers.

use tracing_subscriber::EnvFilter;

const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
/// The level names of other loggers, and ours for each.
const SYNONYMS: [(&str, &str); 15] = [
    ("alert", "error"),
    ("crit", "error"),
    ("critical", "error"),
    ("emerg", "error"),
    ("err", "error"),
    ("fatal", "error"),
    ("panic", "error"),
    ("severe", "error"),
    ("warning", "warn"),
    ("notice", "info"),
    ("information", "info"),
    ("verbose", "debug"),
    ("all", "trace"),
    ("none", "off"),
    ("silent", "off"),
];

/// Turns the setting into an `EnvFilter` string. Synonyms and misspellings need care: the filter takes an unknown word for a module name, and then
/// silences all other modules.
///
/// # Errors
/// A message for the operator.
pub(super) fn filter(text: &str) -> Result<String, String> {
    let mut directives = Vec::new();
    for directive in text.split(',').map(str::trim) {
        let (target, level) = match directive.rsplit_once('=') {
            Some((target, level)) => (Some(target), level),
            None => (None, directive),
        };
        let lower = level.to_lowercase();
        let synonym = SYNONYMS.into_iter().find(|(theirs, _)| *theirs == lower);
        let level = synonym.map_or(level, |(_, ours)| ours);
        let similar = LEVELS
            .into_iter()
            .find(|known| strsim::damerau_levenshtein(known, &lower) == 1);
        if let (Some(similar), None) = (similar, target) {
            return Err(format!(
                "\"{level}\" is not a log level; did you mean {similar}?"
            ));
        }
        directives.push(match target {
            Some(target) => format!("{target}={level}"),
            None => level.to_owned(),
        });
    }
    let filter = directives.join(",");
    match EnvFilter::try_new(&filter) {
        Ok(_) => Ok(filter),
        Err(_) => Err(format!(
            "\"{text}\" is not a log level; write one like info, or info,magpie_cluster=debug"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synonyms_are_translated_and_misspellings_refused() {
        let check = |text: &str, expected: Result<&str, &str>| match (filter(text), expected) {
            (Ok(filter), Ok(expected)) => assert_eq!(filter, expected),
            (Err(what), Err(expected)) => assert!(what.contains(expected), "{what}"),
            (found, _) => panic!("{text}: {found:?}"),
        };
        check("warning", Ok("warn"));
        check(
            "Warning, magpie_cluster=warning",
            Ok("warn,magpie_cluster=warn"),
        );
        check("INFO,openraft=info", Ok("INFO,openraft=info"));
        check("magpie_broker", Ok("magpie_broker"));
        check("info,hyper_util", Ok("info,hyper_util"));
        check("inof", Err("did you mean info?"));
        check("Fatal", Ok("error"));
        check(
            "notice,magpie_broker=verbose",
            Ok("info,magpie_broker=debug"),
        );
        check("magpie_broker=loud", Err("is not a log level"));
    }
}
