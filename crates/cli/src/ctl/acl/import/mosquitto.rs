//! The `acl_file` of Mosquitto.

use anyhow::bail;

use super::{Becomes, Imported, Line, becomes};

const NOTE: &str = "Mosquitto lets clients subscribe to anything, and keeps from them what they may not read. Here a subscription is refused unless rules allow \
                    all that it can match: clients that subscribe to # have to subscribe to less.";

/// Whether a text looks like one: a line begins with one of its words.
pub(super) fn is_one(text: &str) -> bool {
    let mut lines = text.lines();
    lines.any(|line| {
        matches!(
            line.trim_start().split_once(' '),
            Some(("topic" | "pattern" | "user", _))
        )
    })
}

/// # Errors
/// A line is of no known kind. If it was meant to name a user, the lines behind it would give their rights to somebody else.
pub(super) fn read(text: &str) -> anyhow::Result<Imported> {
    let mut who = "anonymous".to_owned();
    // A client's own lines come before the patterns, and in each what is denied before what is allowed.
    let mut stages: [Vec<Line>; 4] = Default::default();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (word, rest) = first_word(line).unwrap_or((line, ""));
        let (stage, becomes) = match word {
            "user" if !rest.is_empty() => {
                who = format!("user:{rest}");
                continue;
            }
            "topic" => {
                let (denies, becomes) = rule(&who, rest);
                (usize::from(!denies), named_literally(becomes))
            }
            "pattern" => {
                let (denies, becomes) = rule("everybody", rest);
                (2 + usize::from(!denies), becomes)
            }
            _ => bail!(
                "line {number} is none of `user NAME`, `topic ...` and `pattern ...`: {line:?}"
            ),
        };
        stages[stage].push(Line::new(number, line.to_owned(), becomes));
    }
    Ok(Imported {
        lines: stages.into_iter().flatten().collect(),
        note: NOTE,
    })
}

/// The first word and the rest, if there is a rest.
fn first_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace)?;
    Some((word, rest.trim_start()))
}

/// Whether it denies, and what it becomes.
fn rule(who: &str, rest: &str) -> (bool, Becomes) {
    let (access, topic) = first_word(rest).unwrap_or(("readwrite", rest));
    let (effect, action) = match access {
        "read" => ("allow", "subscribe"),
        "write" => ("allow", "publish"),
        "readwrite" => ("allow", "all"),
        "deny" => ("deny", "all"),
        _ => {
            let why = format!("{access:?} is none of read, write, readwrite and deny");
            return (false, Becomes::LeftOut(why));
        }
    };
    (effect == "deny", becomes(effect, action, who, topic))
}

/// In a `topic` line, `%u` and `%c` stand for themselves there.
fn named_literally(becomes: Becomes) -> Becomes {
    match becomes {
        Becomes::Rule(rule) if rule.pattern.contains("%u") || rule.pattern.contains("%c") => {
            Becomes::LeftOut(
                "%u and %c stand for names here, and for themselves in a topic line there; was a pattern line meant?".to_owned(),
            )
        }
        other => other,
    }
}
