//! Rules of which the first that matches decides, as rules of which any deny wins.

use super::{Becomes, Line, NewRule};

/// Settles each deny that would win here over an allow that comes first there. It is left out if that opens nothing; else it stays, and forbids
/// too much. `lines` are in the order in which the other broker looks at them.
pub(super) fn settle(lines: &mut [Line]) {
    let rules: Vec<Option<(usize, NewRule)>> = lines
        .iter()
        .map(|line| line.rule().map(|rule| (line.line, rule.clone())))
        .collect();
    let allows = |range: &[Option<(usize, NewRule)>], denied: &NewRule| {
        let mut allows = range.iter().flatten();
        allows
            .find(|(_, rule)| rule.effect == "allow" && meet(rule, denied))
            .map(|(line, _)| *line)
    };
    for (at, line) in lines.iter_mut().enumerate() {
        let Some((_, rule)) = &rules[at] else {
            continue;
        };
        if rule.effect != "deny" {
            continue;
        }
        let Some(first) = allows(&rules[..at], rule) else {
            continue;
        };
        let conflict = format!(
            "line {first} allows some of it and comes first there, but here a deny always wins"
        );
        match allows(&rules[at..], rule) {
            Some(later) => {
                line.stricter = Some(format!(
                    "{conflict}. It stays, or line {later} would open what it denies"
                ));
            }
            None => {
                line.becomes = Becomes::LeftOut(format!(
                    "{conflict}. The rest is refused as long as no rule allows it"
                ));
            }
        }
    }
}

/// Whether both can be about the same message and client.
fn meet(a: &NewRule, b: &NewRule) -> bool {
    let actions = a.action == b.action || a.action == "all" || b.action == "all";
    actions && clients_meet(&a.who, &b.who) && topics_meet(&a.pattern, &b.pattern)
}

fn clients_meet(a: &str, b: &str) -> bool {
    let kind = |who: &str| who.split(':').next().unwrap_or_default().to_owned();
    let (of_a, of_b) = (kind(a), kind(b));
    match (of_a.as_str(), of_b.as_str()) {
        ("everybody", _) | (_, "everybody") => true,
        // A client id can be anybody's.
        ("client", "client") => a == b,
        ("client", _) | (_, "client") => true,
        _ => a == b,
    }
}

fn topics_meet(a: &str, b: &str) -> bool {
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || is_open(a) || is_open(b) => {}
            _ => return false,
        }
    }
}

/// Whether a level can be more than one thing.
fn is_open(level: &str) -> bool {
    level == "+" || level.contains("%u") || level.contains("%c")
}
