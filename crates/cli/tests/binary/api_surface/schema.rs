//! Validates JSON against the schemas of the OpenAPI document.
//!
//! It is stricter than JSON Schema: a field that a schema does not list is an error. It knows only the keywords that the document uses, and panics on
//! others; a complete validator would add more to the build than these lines.

use serde_json::Value;

/// Follows a `$ref`.
pub(super) fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    match schema["$ref"].as_str() {
        Some(reference) => document.pointer(reference.trim_start_matches('#')).unwrap(),
        None => schema,
    }
}

/// Everything that is wrong with `value`, which is at `place`.
pub(super) fn violations(
    document: &Value,
    schema: &Value,
    value: &Value,
    place: &str,
) -> Vec<String> {
    let mut found = Vec::new();
    Validator {
        document,
        is_strict: true,
    }
    .check(schema, value, place, &mut found);
    found
}

#[derive(Clone, Copy)]
struct Validator<'a> {
    document: &'a Value,
    /// Whether an undocumented field is an error.
    is_strict: bool,
}

impl Validator<'_> {
    fn check(self, schema: &Value, value: &Value, place: &str, found: &mut Vec<String>) {
        // The schema `true` has no keywords.
        for (keyword, rule) in schema.as_object().into_iter().flatten() {
            let length = value.as_array().map(|items| items.len() as f64);
            let holds = match keyword.as_str() {
                "title"
                | "description"
                | "default"
                | "format"
                | "properties"
                | "additionalProperties" => true,
                "type" => rule
                    .as_array()
                    .map_or_else(|| std::slice::from_ref(rule), Vec::as_slice)
                    .iter()
                    .any(|name| has_type(value, name)),
                "enum" => rule.as_array().unwrap().contains(value),
                "minimum" => value.as_f64().is_none_or(|it| Some(it) >= rule.as_f64()),
                "maximum" => value.as_f64().is_none_or(|it| Some(it) <= rule.as_f64()),
                "minItems" => length.is_none_or(|it| Some(it) >= rule.as_f64()),
                "maxItems" => length.is_none_or(|it| Some(it) <= rule.as_f64()),
                "required" => {
                    !value.is_object()
                        || rule
                            .as_array()
                            .unwrap()
                            .iter()
                            .all(|name| value.get(name.as_str().unwrap()).is_some())
                }
                "$ref" => {
                    self.check(resolve(self.document, schema), value, place, found);
                    true
                }
                "items" => {
                    for item in value.as_array().into_iter().flatten() {
                        self.check(rule, item, &format!("{place}[]"), found);
                    }
                    true
                }
                "oneOf" => {
                    self.check_one_of(rule, value, place, found);
                    true
                }
                other => panic!("the validator does not know the keyword {other}"),
            };
            if !holds {
                found.push(format!("{place}: {value} violates {keyword} {rule}"));
            }
        }
        if schema.get("type").is_some() {
            self.check_fields(schema, value, place, found);
        }
    }

    fn check_fields(self, schema: &Value, value: &Value, place: &str, found: &mut Vec<String>) {
        for (name, field) in value.as_object().into_iter().flatten() {
            let place = format!("{place}.{name}");
            match schema["properties"]
                .get(name)
                .or_else(|| schema.get("additionalProperties"))
            {
                None if !self.is_strict => {}
                None | Some(Value::Bool(false)) => found.push(format!("{place} is not documented")),
                Some(schema) => self.check(schema, field, &place, found),
            }
        }
    }

    /// Branches are counted as other validators count them, without our strictness.
    fn check_one_of(self, branches: &Value, value: &Value, place: &str, found: &mut Vec<String>) {
        let standard = Self {
            is_strict: false,
            ..self
        };
        let matches = |branch: &&Value| {
            let mut found = Vec::new();
            standard.check(branch, value, place, &mut found);
            found.is_empty()
        };
        match branches
            .as_array()
            .unwrap()
            .iter()
            .filter(matches)
            .collect::<Vec<_>>()[..]
        {
            [branch] => self.check(branch, value, place, found),
            ref all => found.push(format!(
                "{place}: {value} matches {} branches of oneOf",
                all.len()
            )),
        }
    }
}

fn has_type(value: &Value, name: &Value) -> bool {
    match name.as_str().unwrap() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        other => panic!("{other} is not a type"),
    }
}
