//! Rules of EMQX's built-in database: what its API gives, the export of release 4, and tables with the same columns.

use anyhow::{Context as _, bail};
use serde_json::Value;

use super::{Becomes, Imported, Line, becomes};
use crate::ctl::import::refuse_single_page;
use crate::ctl::import::rows::{self, Row};

const NOTE: &str = "What no rule allows is refused here. If authorization.no_match is allow in EMQX, and should be so here, add: magpie ctl acl add allow all '#'\n\
                    EMQX lets a client subscribe to rooms/# although rooms/secret is denied to it. Here that subscription is refused: the client has to \
                    subscribe to less.";

const HEADS: [&str; 3] = ["topic", "permission", "access"];

pub(super) fn from_csv(text: &str) -> anyhow::Result<Imported> {
    Ok(imported(rows::from_csv(text, &HEADS)?))
}

pub(super) fn from_json(text: &str) -> anyhow::Result<Imported> {
    let file: Value = serde_json::from_str(text).context("it begins like JSON and is not")?;
    refuse_single_page(&file)?;
    let lists = [&file, &file["data"], &file["acl_mnesia"], &file["rules"]];
    let Some(list) = lists.into_iter().find_map(Value::as_array) else {
        bail!("no list of rules is in it: neither data, nor rules, nor acl_mnesia");
    };
    let none = Row::default();
    let mut rows = Vec::new();
    for object in list {
        match object["rules"].as_array() {
            // Of one client or user.
            Some(rules) => {
                let mut owner = object.clone();
                owner["rules"] = Value::Null;
                let owner = Row::of_object(0, &owner, &none);
                for rule in rules {
                    rows.push(Row::of_object(rows.len() + 1, rule, &owner));
                }
            }
            None => rows.push(Row::of_object(rows.len() + 1, object, &none)),
        }
    }
    if rows.is_empty() {
        bail!("there is no rule in it");
    }
    Ok(imported(rows))
}

fn imported(rows: Vec<Row>) -> Imported {
    // Those of a client id come first, then those of a user, then those of all.
    let mut stages: [Vec<Line>; 3] = Default::default();
    for row in rows {
        let (line, text) = (row.number, row.to_string());
        let (stage, becomes) = match rule(row) {
            Ok((stage, becomes)) => (stage, becomes),
            Err(why) => (0, Becomes::LeftOut(why)),
        };
        stages[stage].push(Line::new(line, text, becomes));
    }
    Imported {
        lines: stages.into_iter().flatten().collect(),
        note: NOTE,
    }
}

fn rule(mut row: Row) -> Result<(usize, Becomes), String> {
    // When it was made says nothing.
    while row.take(&["created_at", "id"]).is_some() {}
    let (stage, who) = who(&mut row)?;
    let topic = row.take(&["topic"]).ok_or("it has no topic")?;
    let permission = row.take(&["permission", "access", "allow"]);
    let effect = match permission.unwrap_or_default().to_lowercase().as_str() {
        "allow" | "true" => "allow",
        "deny" | "false" => "deny",
        other => return Err(format!("{other:?} is neither allow nor deny")),
    };
    let action = row.take(&["action"]).unwrap_or_else(|| "all".to_owned());
    let action = match action.to_lowercase().as_str() {
        "publish" | "pub" => "publish",
        "subscribe" | "sub" => "subscribe",
        "all" | "pubsub" | "publish,subscribe" => "all",
        other => return Err(format!("{other:?} is none of publish, subscribe and all")),
    };
    for (condition, always) in [("qos", "0,1,2"), ("retain", "all")] {
        if let Some(value) = row.take(&[condition])
            && ![always, "all"].contains(&value.replace(' ', "").as_str())
        {
            return Err(format!("a rule cannot be about {condition} {value} alone"));
        }
    }
    if let Some(left) = row.left() {
        return Err(format!("a rule cannot depend on {left}"));
    }
    let topic = match topic.strip_prefix("eq ") {
        Some(literal) if literal.contains(['+', '#']) => {
            return Err("a wildcard cannot stand for itself".to_owned());
        }
        Some(literal) => literal.to_owned(),
        None => topic
            .replace("${username}", "%u")
            .replace("${clientid}", "%c"),
    };
    if topic.contains("${") {
        return Err("only ${username} and ${clientid} have names here: %u and %c".to_owned());
    }
    Ok((stage, becomes(effect, action, &who, &topic)))
}

/// Whom it is about, and when it is looked at.
fn who(row: &mut Row) -> Result<(usize, String), String> {
    let named = row.take(&["type_value", "login"]);
    let kind = row.take(&["type"]);
    let mut user = row.take(&["username", "user"]);
    let mut client = row.take(&["clientid", "client_id"]);
    match kind.as_deref() {
        Some("username") => user = Some(named.or(user).ok_or("it names no user")?),
        Some("clientid") => client = Some(named.or(client).ok_or("it names no client id")?),
        Some("all") | None if named.is_none() => {}
        other => {
            return Err(format!(
                "{:?} is no kind of client",
                other.unwrap_or_default()
            ));
        }
    }
    match (client, user) {
        (Some(_), Some(_)) => {
            Err("a rule is about a user or about a client id, not about both".to_owned())
        }
        (Some(client), None) => Ok((0, format!("client:{client}"))),
        (None, Some(user)) => Ok((1, format!("user:{user}"))),
        (None, None) => Ok((2, "everybody".to_owned())),
    }
}
