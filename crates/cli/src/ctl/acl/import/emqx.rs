//! The rules of EMQX's built-in database: responses of its REST API, the export of EMQX 4, and CSV with the same columns.

use std::cmp::Reverse;

use anyhow::bail;
use magpie_access::{Action, Effect, Who};
use serde_json::Value;

use super::draft::Draft;
use super::name::Name;
use super::{Imported, Line};
use crate::ctl::import::rows::{Header, Row};

pub(super) const NOTES: [&str; 2] = [
    "What no rule allows is denied here. If authorization.no_match is allow in EMQX, end the file with a rule that allows # to all clients.",
    "EMQX lets a client subscribe to rooms/# although rooms/secret is denied to it. Here that subscription is refused: the client needs a \
     narrower filter.",
];

const PERMISSION: [&str; 3] = ["permission", "access", "allow"];

pub(super) const HEADER: Header<'_> = [&["topic"], &PERMISSION];

/// The columns that name a rule's clients. A line that lacked them would make a rule for everybody.
pub(super) const SUBJECT: [&str; 5] = ["username", "user", "login", "clientid", "client_id"];

/// The columns whose values are printed. Any other might hold a password.
const PRINTED: &str = "type type_value login username user clientid client_id topic permission access allow action qos retain ipaddr \
                       username_re clientid_re zone zone_re listener listener_re";

/// The rows may also come from an SQL table, which EMQX evaluates from top to bottom.
pub(super) fn from_csv(rows: Vec<Row>) -> anyhow::Result<Imported> {
    Ok(Imported {
        is_order_uncertain: true,
        ..from_rows(rows)?
    })
}

pub(super) fn from_json(documents: &[Value]) -> anyhow::Result<Imported> {
    let mut rows = Vec::new();
    for document in documents {
        let lists = [document, &document["data"], &document["acl_mnesia"]];
        let list = match lists.into_iter().find_map(Value::as_array) {
            Some(list) => list,
            None if document["rules"].is_array() || document["topic"].is_string() => {
                std::slice::from_ref(document)
            }
            None => bail!(
                "expected a list of rules, at the top level or in `data`, `rules` or `acl_mnesia`"
            ),
        };
        for object in list {
            // The rules of one user or client are listed under its name.
            let mut owner = object.clone();
            let rules = match owner.as_object_mut().and_then(|it| it.remove("rules")) {
                Some(Value::Array(rules)) => {
                    // Rules whose owner has lost its name must not become rules for all clients.
                    let names = ["username", "clientid"].map(|key| object.get(key));
                    let is_owned = document["data"].is_array() || names != [None, None];
                    let is_name = |name: &&Value| !name.is_null() && *name != "";
                    if is_owned && !names.iter().flatten().any(is_name) {
                        owner["type"] = "username".into();
                    }
                    rules
                }
                Some(_) => bail!("`rules` is not a list"),
                None => vec![owner.take()],
            };
            for rule in &rules {
                let created = rule["created_at"].as_u64();
                let created = created.filter(|_| document["acl_mnesia"].is_array());
                rows.push((created, Row::from_objects(rows.len() + 1, &[&owner, rule])));
                super::check_count(rows.len())?;
            }
        }
    }
    // EMQX 4 evaluates the newest rule first.
    rows.sort_by_key(|(created, _)| Reverse(*created));
    from_rows(rows.into_iter().map(|(_, row)| row).collect())
}

fn from_rows(rows: Vec<Row>) -> anyhow::Result<Imported> {
    // EMQX evaluates the rules of the client id first, then those of the user, then those for all clients.
    let mut stages: [Vec<Line>; 3] = Default::default();
    for mut row in rows {
        let (place, text) = (row.place, show(&row));
        let permission = row.take(&PERMISSION).unwrap_or_default();
        let mut draft = match permission.to_lowercase().as_str() {
            "allow" | "true" => Draft::new(Effect::Allow),
            "deny" | "false" => Draft::new(Effect::Deny),
            _ => bail!(
                "{place}: its permission is neither allow nor deny. For the output of `magpie ctl acl list`, use `magpie ctl acl add --file`"
            ),
        };
        let stage = read_subject(&mut row, &mut draft);
        read_action(&mut row, &mut draft);
        draft.set_emqx_topic(&row.take(&["topic"]).unwrap_or_default());
        if let Some(column) = row.unknown_column() {
            draft.drop_condition(format!("a condition on {column}"));
        }
        stages[stage].push(draft.finish(place, text)?);
    }
    Ok(Imported {
        lines: stages.into_iter().flatten().collect(),
        is_order_uncertain: false,
        notes: &NOTES,
    })
}

/// Returns the stage in which EMQX evaluates the rule.
fn read_subject(row: &mut Row, draft: &mut Draft) -> usize {
    let named = row.take(&["type_value", "login"]);
    let mut user = row.take(&["username", "user"]);
    let mut client = row.take(&["clientid", "client_id"]);
    let is_known = match row.take(&["type"]).as_deref() {
        Some("username") => {
            user = named.or(user);
            user.is_some()
        }
        Some("clientid") => {
            client = named.or(client);
            client.is_some()
        }
        Some("all") | None => named.is_none(),
        Some(_) => false,
    };
    if !is_known {
        draft.drop_condition("a subject without a name or a known type");
    }
    // EMQX 4 names all clients `$all`.
    let user = user.filter(|name| name != "$all").map(Who::User);
    let client = client.map(Who::Client);
    let stage = match (&client, &user) {
        (None, Some(_)) => 1,
        (None, None) if is_known => 2,
        _ => 0,
    };
    for who in user.into_iter().chain(client) {
        draft.restrict(who);
    }
    for (column, kind) in [("username_re", Name::User), ("clientid_re", Name::Client)] {
        if let Some(expression) = row.take(&[column]) {
            kind.restrict_to(&expression, draft);
        }
    }
    stage
}

fn read_action(row: &mut Row, draft: &mut Draft) {
    if let Some(action) = row.take(&["action"]) {
        set_action(draft, &action.to_lowercase());
    }
    for (condition, always) in [("qos", "0,1,2"), ("retain", "all")] {
        if let Some(value) = row.take(&[condition])
            && ![always, "all"].contains(&value.replace(' ', "").as_str())
        {
            draft.drop_condition(format!("a condition on {condition}"));
        }
    }
}

/// Sets an action by its name in EMQX 4 or 5.
pub(super) fn set_action(draft: &mut Draft, action: &str) {
    match action {
        "publish" | "pub" => draft.action = Action::Publish,
        "subscribe" | "sub" => draft.action = Action::Subscribe,
        "all" | "pubsub" | "publish,subscribe" => draft.action = Action::All,
        _ => draft.drop_condition("an action other than publish, subscribe and all"),
    }
}

fn show(row: &Row) -> String {
    let field = |(name, value): (&str, &str)| match PRINTED.split(' ').any(|it| it == name) {
        true => format!("{name}={value}"),
        false => format!("{name}=..."),
    };
    row.fields().map(field).collect::<Vec<_>>().join(" ")
}
