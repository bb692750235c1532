//! Converts rules of which the first match decides into rules of which any deny wins, and finds conflicts with the cluster's rules.

use std::collections::HashSet;

use magpie_access::{Action, Effect, Rule, Who};
use magpie_admin::api::acl::AclRule;

use super::{Becomes, Imported, Line};

/// The outcome of a conflict, with the reason.
enum Resolution {
    Stricter(String),
    Redundant(String),
}

/// Marks or leaves out the rules that would conflict, then sorts the lines into the order of the file.
pub(super) fn resolve(imported: &mut Imported, existing: &[AclRule]) {
    let lines = &imported.lines;
    // A file that is imported again does not conflict with itself.
    let own: HashSet<&Rule> = lines.iter().filter_map(Line::rule).collect();
    let existing: Vec<&AclRule> = existing
        .iter()
        .filter(|it| !own.contains(&it.rule))
        .collect();
    let resolution = |at: usize| {
        let rule = lines[at].rule()?;
        let other = existing.iter().find(|it| conflict(&it.rule, rule));
        match rule.effect {
            Effect::Allow => other.map(|deny| {
                Resolution::Stricter(format!(
                    "the cluster's rule {} denies some or all of it",
                    deny.id
                ))
            }),
            Effect::Deny => resolve_deny(imported, at, rule, other.copied()),
        }
    };
    let resolutions: Vec<_> = (0..lines.len()).map(resolution).collect();
    for (line, resolution) in imported.lines.iter_mut().zip(resolutions) {
        match resolution {
            Some(Resolution::Stricter(why)) => {
                let reasons: Vec<String> = line.stricter.take().into_iter().chain([why]).collect();
                line.stricter = Some(reasons.join("; "));
            }
            Some(Resolution::Redundant(why)) => {
                (line.becomes, line.stricter) = (Becomes::LeftOut(why), None);
                line.is_redundant = true;
            }
            None => {}
        }
    }
    imported.lines.sort_by_key(|line| line.place);
}

/// A deny that would override an allow is left out if that permits nothing new. Otherwise it stays, and denies too much.
fn resolve_deny(
    imported: &Imported,
    at: usize,
    deny: &Rule,
    existing: Option<&AclRule>,
) -> Option<Resolution> {
    let (before, after) = imported.lines.split_at(at);
    let allows = |line: &&Line| line.rule().is_some_and(|rule| conflict(rule, deny));
    // Only a closing "deny everything else" is known to come after the rules of another file.
    let is_default = deny.who == Who::Everybody && deny.pattern.as_str() == "#";
    let overridden = match (before.iter().find(allows), existing) {
        (Some(line), _) => format!("{}, which came first", line.place),
        (None, Some(allow)) => format!("the cluster's rule {}", allow.id),
        (None, None) if is_default => "the rules of tokens, memberships and later rules".to_owned(),
        (None, None) => return None,
    };
    let why = format!("a deny always wins here, even over {overridden}");
    let is_below = |line: &&Line| imported.is_order_uncertain && line.place > after[0].place;
    let mut later = after.iter().chain(before.iter().filter(is_below));
    if let Some(later) = later.find(allows) {
        return Some(Resolution::Stricter(format!(
            "{why}; without it, {} would allow what it denies",
            later.place
        )));
    }
    Some(match existing {
        Some(allow) if !is_default => Resolution::Stricter(format!(
            "{why}; without it, the cluster's rule {} would allow what it denies",
            allow.id
        )),
        _ => Resolution::Redundant(format!("{why}; what no rule allows is denied anyway")),
    })
}

/// Whether one rule allows and the other denies, and both can match the same client, action and topic.
fn conflict(a: &Rule, b: &Rule) -> bool {
    a.effect != b.effect
        && clients_overlap(&a.who, &b.who)
        && actions_overlap(a.action, b.action)
        && topics_overlap(a.pattern.as_str(), b.pattern.as_str())
}

pub(super) fn actions_overlap(a: Action, b: Action) -> bool {
    a == b || a == Action::All || b == Action::All
}

pub(super) fn clients_overlap(a: &Who, b: &Who) -> bool {
    use Who::{Client, ClientPrefix, Everybody, User, UserPrefix};
    match (a, b) {
        (Client(_), Client(_)) => a == b,
        (UserPrefix(a), UserPrefix(b)) | (ClientPrefix(a), ClientPrefix(b)) => {
            a.starts_with(b) || b.starts_with(a)
        }
        (UserPrefix(prefix), User(name))
        | (User(name), UserPrefix(prefix))
        | (ClientPrefix(prefix), Client(name))
        | (Client(name), ClientPrefix(prefix)) => name.starts_with(prefix),
        // Any user can choose any client id.
        (Everybody | Client(_) | ClientPrefix(_), _)
        | (_, Everybody | Client(_) | ClientPrefix(_)) => true,
        _ => a == b,
    }
}

fn topics_overlap(a: &str, b: &str) -> bool {
    // Section 4.7.2: a leading wildcard does not match topics that start with `$`.
    let excludes = |a: &str, b: &str| a.starts_with(['+', '#']) && b.starts_with('$');
    if excludes(a, b) || excludes(b, a) {
        return false;
    }
    let is_variable = |level: &str| level == "+" || level.contains("%u") || level.contains("%c");
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || is_variable(a) || is_variable(b) => {}
            _ => return false,
        }
    }
}
