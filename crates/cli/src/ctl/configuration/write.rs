//! Writes a configuration, and its differences, in the notation of the file.
//!
//! Strings are quoted as in JSON, which is valid TOML and stays so when `print!` escapes it.

use std::collections::HashSet;

use magpie_admin::api::configuration::{Difference, DifferenceAction as Action, HIDDEN};
use magpie_audit::escape;
use serde_json::{Value, json};

use super::units;
use crate::ctl::unseen::visible;

/// An empty section is written too, so that a comparison covers it.
pub(super) fn file(configuration: &Value) -> String {
    let mut text = String::from("acl = [\n");
    for rule in configuration["acl"].as_array().into_iter().flatten() {
        let fields =
            ["effect", "action", "who", "pattern"].map(|it| format!("{it} = {}", rule[it]));
        text += &format!("    {{ {} }},\n", fields.join(", "));
    }
    text += "]\n\n[settings]\n";
    for (name, value) in fields(&configuration["settings"]) {
        text += &format!("{name} = {}\n", inline(value));
    }
    let mut variables = HashSet::new();
    for section in ["history", "sinks", "users", "api_keys"] {
        if fields(&configuration[section]).next().is_none() {
            text += &format!("\n[{section}]\n");
        }
        for (name, entry) in fields(&configuration[section]) {
            text += &format!("\n[{section}.{}]\n", key(name));
            let mut entry = entry.clone();
            name_secrets(&mut entry, &format!("{section}_{name}"), &mut variables);
            for (field, value) in fields(&entry) {
                text += &format!("{}\n", assignment(field, value));
            }
        }
    }
    text
}

pub(super) fn differences(differences: &[Difference]) -> String {
    let mut text = String::new();
    for difference in differences {
        let (sign, remark) = match difference.action {
            Action::Add => ('+', ""),
            Action::Change => ('~', ""),
            Action::Remove => ('-', ""),
            Action::Keep => ('?', " (only in the cluster; apply --prune removes it)"),
        };
        text += &format!(
            "{sign} {}: {}{remark}\n",
            difference.section,
            visible(&difference.name)
        );
        for change in &difference.fields {
            text += &format!("    {}", assignment(&change.field, &change.to));
            if difference.action != Action::Add {
                let (_, from) = units::to_file(&change.field, &change.from);
                text += &format!(" (was {})", inline(&from));
            }
            text += "\n";
        }
        if let Some(risk) = &difference.risk {
            text += &format!("    ! {}\n", escape(risk));
        }
    }
    text
}

/// Replaces each hidden secret with a reference to a variable that is named after its path.
fn name_secrets(value: &mut Value, path: &str, variables: &mut HashSet<String>) {
    match value {
        Value::String(text) if text == HIDDEN => {
            let name = path.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
            let mut name = name.to_ascii_uppercase();
            // The users `a-b` and `a.b` must not get one password.
            while !variables.insert(name.clone()) {
                name.push('_');
            }
            *value = json!({ "env": name, "optional": true });
        }
        Value::Array(items) => {
            for (number, item) in (1..).zip(items) {
                name_secrets(item, &format!("{path}_{number}"), variables);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                name_secrets(field, &format!("{path}_{name}"), variables);
            }
        }
        _ => {}
    }
}

fn assignment(name: &str, value: &Value) -> String {
    let (name, value) = units::to_file(name, value);
    format!("{} = {}", key(name), inline(&value))
}

fn inline(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(inline)).join(", ")),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| assignment(name, value));
            format!("{{ {} }}", Vec::from_iter(fields).join(", "))
        }
        _ => value.to_string(),
    }
}

fn key(name: &str) -> String {
    if name
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"_-".contains(&it))
    {
        return name.to_owned();
    }
    json!(name).to_string()
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
