//! Parses, compares and shows the entries of a configuration without revealing their secrets.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::FieldChange;
use crate::error::ApiError;
use crate::keywords::lower_keywords;

/// Stands for a secret in a response. In a request, it keeps the secret that the cluster has.
pub const HIDDEN: &str = "<hidden>";

/// The fields whose values are always secret.
pub const SECRET_FIELDS: [&str; 5] = ["password", "key", "secrets", "sasl_password", "client_key"];

/// An error has the path of the field, and never its value.
pub(super) fn parse<T: DeserializeOwned>(entry: &Value) -> Result<T, ApiError> {
    if !entry.is_object() {
        return Err(ApiError::bad_request(&"expected a table"));
    }
    let mut entry = entry.clone();
    lower_keywords::<T>(&mut entry);
    serde_path_to_error::deserialize(entry).map_err(|error| {
        let text = error.inner().to_string();
        let what = match text.rsplit_once(", expected ") {
            Some((_, "u8" | "u32" | "u64")) => {
                "expected a whole number in its range, without quotation marks".to_owned()
            }
            Some((_, expected)) if !text.starts_with("unknown field") => {
                format!("invalid value, expected {expected}")
            }
            _ => text,
        };
        let path = error.path().iter().next().map(|_| error.path().to_string());
        ApiError::bad_request(&what).field_if_known(path)
    })
}

/// Makes the field of an error relative to the parent of `name`.
pub(super) fn within(name: &str, error: ApiError) -> ApiError {
    let path = match &error.body.field {
        Some(field) => format!("{name}.{field}"),
        None => name.to_owned(),
    };
    error.field(path)
}

/// Replaces each [`HIDDEN`] with the value that `known` has in its place.
pub(super) fn fill_secrets(wanted: &mut Value, known: &Value) -> Result<(), ApiError> {
    match wanted {
        Value::String(text) if text == HIDDEN => {
            known.as_str().ok_or_else(missing_secret)?.clone_into(text);
        }
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                fill_secrets(item, &known[index])?;
            }
        }
        Value::Object(fields) => {
            for (name, value) in fields {
                fill_secrets(value, &known[name]).map_err(|error| within(name, error))?;
            }
        }
        _ => {}
    }
    Ok(())
}

pub(super) fn missing_secret() -> ApiError {
    ApiError::bad_request(
        &"the cluster does not have this secret yet: set its variable, or provide its file",
    )
}

/// An entry without its secrets and its empty fields.
pub(super) fn exported(entry: &Value) -> Value {
    let fields = changed_fields(&Value::Null, entry).into_iter();
    fields.map(|it| (it.field, it.to)).collect()
}

pub(super) fn changed_fields(known: &Value, wanted: &Value) -> Vec<FieldChange> {
    let entries = [known, wanted].into_iter().filter_map(Value::as_object);
    let names: BTreeSet<&String> = entries.flat_map(|entry| entry.keys()).collect();
    let change = |name: &String| {
        let from = &known[name];
        let to = &wanted[name];
        let is_equal = from == to || (is_empty(from) && is_empty(to));
        (!is_equal).then(|| FieldChange {
            field: name.clone(),
            from: shown(name, from),
            to: shown(name, to),
        })
    };
    names.into_iter().filter_map(change).collect()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => value.is_null() || *value == false || *value == 0,
    }
}

fn shown(field: &str, value: &Value) -> Value {
    match value {
        Value::String(text) if is_secret(field, text) => HIDDEN.into(),
        Value::Array(items) => items.iter().map(|item| shown(field, item)).collect(),
        Value::Object(parts) => {
            let parts = parts.iter();
            parts
                .map(|(name, part)| (name, shown(field, part)))
                .collect()
        }
        _ => value.clone(),
    }
}

fn is_secret(field: &str, text: &str) -> bool {
    match field {
        "headers" => true,
        "url" => text.contains(['?', '#']),
        // A certificate's file may have the key too.
        _ => SECRET_FIELDS.contains(&field) || text.contains("PRIVATE KEY"),
    }
}
