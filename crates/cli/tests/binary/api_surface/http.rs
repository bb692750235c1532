//! The HTTP API as it describes itself: routes, parameters, answers, and the fields of bodies with their types.

use std::collections::BTreeSet;

use magpie_tests::Node;
use serde_json::{Value, json};

use super::lists::check;
use super::schema::resolve;

#[test]
fn the_http_api_stays() {
    let node = Node::new(&[]).started();
    let described = node.http.get("/openapi.json");
    let mut found = BTreeSet::new();
    for (path, methods) in described["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            collect_route(
                &described,
                operation,
                &format!("{method} {path}"),
                &mut found,
            );
        }
    }
    // Those beside the API. A node that has just started may not be ready.
    for path in [
        "/",
        "/livez",
        "/readyz",
        "/syncedz",
        "/stoppablez",
        "/metrics",
    ] {
        if matches!(node.http.fetch(path).unwrap().status, 200 | 503) {
            found.insert(format!("get {path} outside of the API"));
        }
    }
    let one = "get /nodes 200 nodes[].name: string";
    assert!(found.contains(one), "{found:?}");
    check("http", &found);
}

fn collect_route(described: &Value, operation: &Value, route: &str, found: &mut BTreeSet<String>) {
    for parameter in operation["parameters"].as_array().into_iter().flatten() {
        found.insert(format!("{route} ?{}", text(&parameter["name"])));
    }
    let body = &operation["requestBody"];
    collect_body(described, body, &format!("{route} body"), found);
    for (status, response) in operation["responses"].as_object().unwrap() {
        let place = format!("{route} {status}");
        found.insert(place.clone());
        collect_body(described, resolve(described, response), &place, found);
    }
}

/// The fields of a body, each with its type, after `place`.
fn collect_body(described: &Value, body: &Value, place: &str, found: &mut BTreeSet<String>) {
    if let Some(schema) = body["content"]["application/json"].get("schema") {
        collect_fields(described, schema, place, " ", found);
    }
}

fn collect_fields(
    described: &Value,
    schema: &Value,
    place: &str,
    joint: &str,
    found: &mut BTreeSet<String>,
) {
    let schema = resolve(described, schema);
    if let Some(alternatives) = schema["oneOf"].as_array() {
        match &alternatives[..] {
            // How a named schema is made nullable.
            [some, none] if none["type"] == "null" => {
                let mut nullable = resolve(described, some).clone();
                nullable["type"] = json!([nullable["type"], "null"]);
                collect_fields(described, &nullable, place, joint, found);
            }
            _ => {
                for schema in alternatives {
                    collect_fields(described, schema, place, joint, found);
                }
            }
        }
        return;
    }
    let of_type = match &schema["type"] {
        Value::Array(types) => types.iter().map(text).collect::<Vec<_>>().join(" or "),
        one => text(one).to_owned(),
    };
    found.insert(format!("{place}: {of_type}"));
    // A request that may have null now may still have what it could before.
    if let Some(narrower) = of_type
        .strip_suffix(" or null")
        .filter(|_| place.contains(" body"))
    {
        found.insert(format!("{place}: {narrower}"));
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let place = format!("{place}{joint}{name}");
        collect_fields(described, field, &place, ".", found);
    }
    if let Some(items) = schema.get("items") {
        collect_fields(described, items, &format!("{place}[]"), ".", found);
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("any")
}
