//! Mosquitto's `acl_file`, and VerneMQ's `vmq.acl`, which looks the same.

use anyhow::bail;
use clap::ValueEnum;
use magpie_access::{Action, Effect, Who};

use super::draft::Draft;
use super::{Imported, Line};
use crate::ctl::import::Place;

const SUBSCRIPTION_NOTE: &str = "Mosquitto accepts every subscription and withholds the messages that a client may not read. Here a subscription is refused unless all of \
     its topics are allowed: clients that subscribe to # need narrower filters.";

const DIALECT_NOTE: &str = "WARNING: the file was read as Mosquitto's. If it is VerneMQ's, use --from vernemq: there, `topic` \
     lines without a user apply to all clients, not only to anonymous ones, and %u and %c are \
     placeholders only as whole levels.";

/// The broker whose meaning the lines have. The file itself does not say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Dialect {
    Mosquitto,
    Vernemq,
}

/// Whether a line starts with a keyword of this format.
pub(super) fn is_one(text: &str) -> bool {
    let mut lines = text.lines();
    lines.any(|line| {
        matches!(
            first_word(line.trim()),
            Some(("topic" | "pattern" | "user", _))
        )
    })
}

/// # Errors
/// A line has no keyword. If it was meant to name a user, the following rules would apply to the previous one.
pub(super) fn read(text: &str, dialect: Option<Dialect>) -> anyhow::Result<Imported> {
    let is_vernemq = dialect == Some(Dialect::Vernemq);
    let mut may_be_vernemq = dialect != Some(Dialect::Mosquitto);
    let mut who = if is_vernemq {
        Who::Everybody
    } else {
        Who::Anonymous
    };
    // Mosquitto evaluates a client's `topic` lines before the `pattern` lines, and in both the deny rules first.
    let mut stages: [Vec<Line>; 4] = Default::default();
    for (place, line) in (1..).map(Place::Line).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (is_pattern, rest) = match first_word(line) {
            Some(("user", name)) => {
                who = Who::User(name.to_owned());
                continue;
            }
            Some(("topic", rest)) => (false, rest),
            Some(("pattern", rest)) => (true, rest),
            _ => bail!("{place} is none of `user NAME`, `topic ...` and `pattern ...`"),
        };
        if matches!(first_word(rest), Some(("readwrite" | "deny", _))) {
            if is_vernemq {
                bail!("{place}: VerneMQ has no `readwrite` or `deny`; is this Mosquitto's file?");
            }
            may_be_vernemq = false;
        }
        let (access, topic) = first_word(rest).unwrap_or(("readwrite", rest));
        let (effect, action) = match access {
            "read" => (Effect::Allow, Action::Subscribe),
            "write" => (Effect::Allow, Action::Publish),
            "readwrite" => (Effect::Allow, Action::All),
            _ if access.eq_ignore_ascii_case("deny") => (Effect::Deny, Action::All),
            _ => {
                let why = format!("{access:?} is none of read, write, readwrite and deny");
                stages[0].push(Line::left_out(place, line.to_owned(), why));
                continue;
            }
        };
        let mut draft = Draft::new(effect);
        draft.action = action;
        if is_pattern && may_be_vernemq && topic.split('/').any(|level| level == "%m") {
            draft.drop_condition("VerneMQ's mountpoint (%m)");
        }
        if is_pattern && is_vernemq {
            draft.set_vernemq_pattern(topic);
        } else if is_pattern {
            topic.clone_into(&mut draft.pattern);
        } else {
            draft.restrict(who.clone());
            draft.set_filter(topic);
        }
        let stage = 2 * usize::from(is_pattern) + usize::from(effect == Effect::Allow);
        stages[stage].push(draft.finish(place, line.to_owned())?);
    }
    Ok(Imported {
        lines: stages.into_iter().flatten().collect(),
        is_order_uncertain: false,
        notes: match dialect {
            Some(Dialect::Vernemq) => &[],
            None if may_be_vernemq => &[DIALECT_NOTE, SUBSCRIPTION_NOTE],
            _ => &[SUBSCRIPTION_NOTE],
        },
    })
}

/// The first word and the rest; `None` for a single word.
fn first_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace)?;
    Some((word, rest.trim_start()))
}
