//! EMQX's `acl.conf`: `{PERMISSION, WHO, ACTION, TOPICS}.` and `{PERMISSION, all}.`, evaluated from top to bottom.

use anyhow::{Context as _, bail};
use magpie_access::{Action, Effect, Who};

use super::draft::Draft;
use super::erlang::{self, Term};
use super::name::Name;
use super::precedence::{actions_overlap, clients_overlap};
use super::{Imported, Line, emqx};
use crate::ctl::import::Place;

/// Whether the text starts with an Erlang comment, or with a brace and an atom, which JSON cannot.
pub(super) fn is_one(text: &str) -> bool {
    let text = text.trim_start();
    let after_brace = text.strip_prefix('{').unwrap_or_default().trim_start();
    text.starts_with('%') || after_brace.starts_with(|it: char| it.is_ascii_lowercase())
}

/// Makes one rule for each topic and each alternative of a subject.
///
/// # Errors
/// The syntax is wrong, or a term is not a rule.
pub(super) fn read(text: &str) -> anyhow::Result<Imported> {
    let all = Term::Word("all".to_owned());
    let mut lines = Vec::new();
    // The rule that matches everything, after which EMQX evaluates no other.
    let mut last = None;
    // Deny rules for the topic `all`, which unlike `#` includes the topics that start with `$`.
    let mut total_denies: Vec<(Who, Action)> = Vec::new();
    for (line, term) in erlang::parse(text).context("invalid acl.conf")? {
        let place = Place::Line(line);
        let (permission, who, action, topics) = match term.tagged() {
            Some((permission @ ("allow" | "deny"), [who])) => (permission, who, &all, &all),
            Some((permission @ ("allow" | "deny"), [who, action, topics])) => {
                (permission, who, action, topics)
            }
            _ => bail!(
                "{place} is neither {{allow|deny, WHO, ACTION, TOPICS}} nor {{allow|deny, all}}"
            ),
        };
        if let Some(last) = last {
            let why = format!("EMQX never reaches it after {last}");
            lines.push(Line::left_out(place, term.to_string(), why));
            continue;
        }
        last = [who, action, topics]
            .iter()
            .all(|it| **it == all)
            .then_some(place);
        let effect = match permission {
            "allow" => Effect::Allow,
            _ => Effect::Deny,
        };
        for who in alternatives(who) {
            for topic in topics.elements() {
                let mut draft = Draft::new(effect);
                read_subject(who, &mut draft);
                read_action(action, &mut draft);
                read_topic(topic, &mut draft).context(place)?;
                let denies = |(who, action): &(Who, Action)| {
                    clients_overlap(who, &draft.who) && actions_overlap(*action, draft.action)
                };
                if effect == Effect::Deny && *topic == all {
                    total_denies.push((draft.who.clone(), draft.action));
                } else if effect == Effect::Allow
                    && draft.pattern.starts_with('$')
                    && total_denies.iter().any(denies)
                {
                    draft.drop_condition("the exception that an earlier deny of all topics makes");
                }
                lines.push(draft.finish(
                    place,
                    format!("{{{permission}, {who}, {action}, [{topic}]}}"),
                )?);
                super::check_count(lines.len())?;
            }
        }
    }
    Ok(Imported {
        lines,
        is_order_uncertain: false,
        notes: &emqx::NOTES,
    })
}

fn alternatives(who: &Term) -> Vec<&Term> {
    match who.tagged() {
        Some(("or", [Term::List(terms)])) => terms.iter().flat_map(alternatives).collect(),
        _ => vec![who],
    }
}

fn read_subject(who: &Term, draft: &mut Draft) {
    match who.tagged() {
        None if who.word() == Some("all") => {}
        Some(("user" | "username", [name])) => read_name(name, Name::User, draft),
        Some(("client" | "clientid", [name])) => read_name(name, Name::Client, draft),
        Some(("and", [Term::List(terms)])) => terms.iter().for_each(|it| read_subject(it, draft)),
        Some(("or", _)) => draft.drop_condition("'or' within 'and'"),
        Some((condition, _)) => draft.drop_condition(format!("a condition on {condition}")),
        None => draft.drop_condition("this subject"),
    }
}

fn read_name(name: &Term, kind: Name, draft: &mut Draft) {
    match (name, name.tagged()) {
        (Term::Text(name), _) => draft.restrict(kind.exactly(name.clone())),
        // EMQX 4 has `{user, all}`.
        (Term::Word(word), _) if word == "all" => {}
        (_, Some(("re", [Term::Text(expression)]))) => kind.restrict_to(expression, draft),
        _ => draft.drop_condition("this subject"),
    }
}

fn read_action(action: &Term, draft: &mut Draft) {
    let (name, options) = match action.tagged() {
        Some((name, [options])) => (name, options.elements()),
        _ => (action.word().unwrap_or_default(), &[][..]),
    };
    emqx::set_action(draft, name);
    let mut qos = Vec::new();
    for option in options {
        match option.tagged() {
            Some(("qos", [levels])) => qos.extend(levels.elements().iter().map(Term::word)),
            Some(("retain", [value])) if value.word() == Some("all") => {}
            Some((condition, _)) => draft.drop_condition(format!("a condition on {condition}")),
            None => draft.drop_condition("this option of the action"),
        }
    }
    let has_qos = options
        .iter()
        .any(|it| matches!(it.tagged(), Some(("qos", _))));
    if has_qos
        && !["0", "1", "2"]
            .into_iter()
            .all(|level| qos.contains(&Some(level)))
    {
        draft.drop_condition("a condition on qos");
    }
}

fn read_topic(topic: &Term, draft: &mut Draft) -> anyhow::Result<()> {
    match (topic, topic.tagged()) {
        (Term::Text(topic), _) => draft.set_emqx_topic(topic),
        (_, Some(("eq", [Term::Text(topic)]))) => draft.set_emqx_topic(&format!("eq {topic}")),
        (Term::Word(word), _) if word == "all" => {}
        _ => bail!("a topic is a string, {{eq, STRING}} or all"),
    }
    Ok(())
}
