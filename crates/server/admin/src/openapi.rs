//! Generates `openapi.json`, which the server embeds, and `docs/reference/http-api.md` from the routes. Only tests compile this module.
//!
//! After a change of the API, run `MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin openapi`.

mod page;

use std::collections::BTreeSet;
use std::path::Path;

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform as _};
use schemars::{JsonSchema as _, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::access::accepted;
use crate::api::{self, ErrorBody};
use crate::route::Route;
use crate::route::operation::SchemaOf;

/// Errors that any route can answer; 413 and 415 only if it takes a body. A route may describe them more exactly.
const COMMON_ERRORS: [(u16, &str, &str); 7] = [
    (
        400,
        "BadRequest",
        "A parameter or a field is missing, unknown or invalid.",
    ),
    (
        401,
        "Unauthorized",
        "The credential is missing, wrong, revoked or expired, or it is a token of single sign-on for another application.",
    ),
    (
        403,
        "Forbidden",
        "The request is outside the credential's scope or is cross-origin, the person has no scope, or the cluster has no credentials and is not addressed on loopback.",
    ),
    (413, "TooLarge", "The body is too large."),
    (415, "NotJson", "The Content-Type is not application/json."),
    (
        503,
        "Unavailable",
        "The node is starting or overloaded, or a part of the cluster does not respond. Try again, or at another node.",
    ),
    (
        504,
        "Timeout",
        "The request took longer than 15 s (a reload: 45 s; an erasure: 10 min). A change may still take effect.",
    ),
];

#[test]
fn the_document_is_current() {
    check("src/openapi.json", &compact(&document(), 0));
}

#[test]
fn the_reference_page_is_current() {
    check("../../../docs/reference/http-api.md", &page::text());
}

#[test]
fn every_route_is_described() {
    let mut ids = BTreeSet::new();
    for Route {
        path,
        operation,
        takes_query,
        scopes,
        ..
    } in api::routes()
    {
        assert!(!scopes.is_empty(), "{path} does not declare its scopes");
        assert!(
            !operation.id.is_empty() && ids.insert(operation.id),
            "{path} needs an operation id of its own"
        );
        assert!(
            operation.responses.range(200..300).next().is_some(),
            "{path} has no success"
        );
        assert_eq!(
            takes_query,
            operation.query.is_some(),
            "{path}: with_query does not match the handler"
        );
        let described = operation
            .parameters
            .iter()
            .filter(|(name, _)| path.contains(&format!("{{{name}}}")));
        assert_eq!(
            described.count(),
            path.matches('{').count(),
            "{path}: describe each parameter"
        );
    }
}

/// Behind a load balancer, the caller cannot choose the responding node.
#[test]
fn a_route_about_a_node_can_name_it() {
    for route in api::routes() {
        let parameters = parameters(&route, &mut Schemas::of_requests());
        let takes = |name: &str| parameters.iter().any(|it| it["name"] == name);
        let is_about_node = route.operation.summary.contains("this node") || takes("nodes");
        let path = route.path;
        assert!(route.is_per_node || !is_about_node, "{path} needs per_node");
        assert_eq!(
            route.is_per_node,
            takes("node"),
            "{path}: per_node and the parameter node belong together"
        );
    }
}

/// Generators have classes of their own, and derive further names from those of schemas and operations.
#[test]
fn no_schema_has_a_name_that_a_generator_takes() {
    const TAKEN: &str = "ApiClient AuthenticatedClient BasicAuth Blob Client Configuration Date File \
                         List Map Middleware Object Record RequestContext Set String Unset";
    const ENDINGS: [&str; 5] = ["Api", "Error", "Exception", "Request", "Response"];
    let document = document();
    let schemas = document["components"]["schemas"]
        .as_object()
        .expect("an object");
    for name in schemas.keys() {
        let is_taken = TAKEN.split(' ').any(|taken| taken == name)
            || ENDINGS.iter().any(|ending| name.ends_with(ending));
        assert!(!is_taken, "generators use the name {name}: rename it");
        assert!(
            !name.ends_with(char::is_numeric),
            "{name} is the second type of its name: rename it"
        );
        assert!(
            !schemas.contains_key(&format!("New{name}")),
            "New{name} is also the constructor of {name} in Go: rename one"
        );
    }
}

/// Generators ignore unknown fields, and some take a missing field for null.
#[test]
fn each_form_of_a_request_requires_a_field_of_its_own() {
    let document = document();
    let schemas = document["components"]["schemas"]
        .as_object()
        .expect("an object");
    for (name, schema) in schemas {
        let forms = schema["oneOf"].as_array().into_iter().flatten();
        let forms = Vec::from_iter(forms.map(|form| resolve(form, schemas)));
        for form in &forms {
            let mut required = form["required"].as_array().into_iter().flatten();
            let has_own = required.any(|field| {
                let field = field.as_str().expect("a name");
                let owners = forms.iter().filter_map(|it| it["properties"].get(field));
                owners.count() == 1 && form["properties"][field]["type"].is_string()
            });
            assert!(has_own || form["type"] == "array", "{name} is ambiguous");
        }
    }
}

fn check(file: &str, expected: &str) {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let path = Path::new(&package).join(file);
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some() {
        std::fs::write(&path, expected).expect("the file can be written");
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == expected,
        "{file} is out of date; run: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin openapi"
    );
}

fn document() -> Value {
    let (mut requests, mut responses) = (Schemas::of_requests(), Schemas::of_responses());
    let mut paths = json!({});
    let mut tags = Vec::new();
    for (tag, routes) in api::sections() {
        tags.push(json!({ "name": tag }));
        for route in routes {
            let method = route.method.as_str().to_lowercase();
            paths[route.path][method] = operation(&route, tag, &mut requests, &mut responses);
        }
    }
    let error = responses.of(SchemaGenerator::subschema_for::<ErrorBody>);
    let errors = COMMON_ERRORS.map(|(_, name, text)| {
        let response =
            json!({ "description": text, "content": { "application/json": { "schema": error } } });
        (name.to_owned(), response)
    });
    let mut schemas = requests.into_components();
    for (name, schema) in with_merged_forms(&responses.into_components()) {
        assert!(
            schemas.insert(name.clone(), schema).is_none(),
            "{name} is in requests and in responses: inline it"
        );
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "MagpieMQ",
            "version": "1",
            "description": "The management API of a node. Every node answers for the whole cluster, unless an operation says otherwise. \
                            Requests with unknown parameters or fields are rejected; responses may gain fields in later releases.",
        },
        "servers": [{ "url": "/api/v1" }],
        "security": [{}, { "token": [] }, { "browser": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "description": "The API token, or an API key. `x-scopes` of an operation lists the scopes of keys that may call it; the token is `admin`." },
                "browser": { "type": "http", "scheme": "basic", "description": "Any user name, with the API token or an API key as the password." },
            },
            "responses": Map::from_iter(errors),
            "schemas": schemas,
        },
    })
}

fn operation(route: &Route, tag: &str, requests: &mut Schemas, responses: &mut Schemas) -> Value {
    let described = &route.operation;
    let mut operation =
        json!({ "operationId": described.id, "summary": described.summary, "tags": [tag] });
    let scopes: Vec<_> = accepted(route.scopes).collect();
    operation["x-scopes"] = json!(scopes);
    // Viewers do not show extensions.
    let details = described.details.map(|details| format!("{details}\n\n"));
    let details = details.unwrap_or_default();
    operation["description"] = json!(format!("{details}Scopes: {}.", scope_names(route)));
    let parameters = parameters(route, requests);
    if !parameters.is_empty() {
        operation["parameters"] = json!(parameters);
    }
    if let Some(body) = described.body {
        let content = json!({ "application/json": { "schema": requests.of(body) } });
        operation["requestBody"] =
            json!({ "required": !described.is_body_optional, "content": content });
    }
    for (status, name, _) in COMMON_ERRORS {
        if described.body.is_some() || !matches!(status, 413 | 415) {
            operation["responses"][status.to_string()] =
                json!({ "$ref": format!("#/components/responses/{name}") });
        }
    }
    for (status, described) in &described.responses {
        let mut response = json!({ "description": described.text });
        if let Some((media_type, schema)) = described.content {
            let mut schema = responses.of(schema);
            if media_type == "application/octet-stream" {
                schema["format"] = json!("binary");
            }
            response["content"][media_type]["schema"] = schema;
        }
        operation["responses"][status.to_string()] = response;
    }
    operation
}

fn scope_names(route: &Route) -> String {
    let names = accepted(route.scopes).map(|scope| format!("`{scope}`"));
    names.collect::<Vec<_>>().join(", ")
}

fn parameters(route: &Route, schemas: &mut Schemas) -> Vec<Value> {
    let mut parameters = Vec::new();
    for (name, text) in &route.operation.parameters {
        let is_in_path = route.path.contains(&format!("{{{name}}}"));
        // Several parameters of a path come as a tuple of strings.
        let typed = route
            .operation
            .path
            .filter(|_| is_in_path)
            .map(|path| schemas.of(path));
        let schema = typed
            .filter(|schema| schema["type"] != "array")
            .unwrap_or_else(|| json!({ "type": "string" }));
        let place = if is_in_path { "path" } else { "header" };
        parameters.push(json!({ "name": name, "in": place, "required": is_in_path, "description": text, "schema": schema }));
    }
    let query = route
        .operation
        .query
        .map(|query| schemas.of(query))
        .unwrap_or_default();
    for (name, mut schema) in query["properties"].as_object().cloned().unwrap_or_default() {
        remove_null(&mut schema);
        let text = schema
            .as_object_mut()
            .and_then(|schema| schema.remove("description"));
        let is_required = is_required(&query["required"], &name);
        parameters.push(json!({ "name": name, "in": "query", "required": is_required, "description": text, "schema": schema }));
    }
    parameters
}

/// Makes the schemas of one direction: a field with a default is optional in a request, but always present in a response.
struct Schemas {
    generator: SchemaGenerator,
    tidy: fn(&mut Schema),
}

impl Schemas {
    fn of_requests() -> Self {
        Self {
            generator: Self::settings().for_deserialize().into_generator(),
            tidy: tidy_request,
        }
    }

    fn of_responses() -> Self {
        Self {
            generator: Self::settings().for_serialize().into_generator(),
            tidy: tidy_response,
        }
    }

    fn settings() -> SchemaSettings {
        SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into())
    }

    fn of(&mut self, schema: SchemaOf) -> Value {
        let mut schema = schema(&mut self.generator);
        RecursiveTransform(self.tidy).transform(&mut schema);
        schema.to_value()
    }

    fn into_components(mut self) -> Map<String, Value> {
        let mut components = self.generator.take_definitions(false);
        for schema in components.values_mut() {
            RecursiveTransform(self.tidy).transform(schema.try_into().expect("a schema"));
        }
        components
    }
}

/// Replaces what schemars derives by what OpenAPI tools understand best.
fn tidy(schema: &mut Schema) {
    // The formats of Rust's numbers, such as `uint64`, are not OpenAPI's.
    let format = schema.remove("format");
    let format = match format.as_ref().and_then(Value::as_str) {
        Some("int64" | "uint" | "uint32" | "uint64") => Some("int64"),
        other => other.filter(|it| ["double", "password"].contains(it)),
    };
    if let Some(format) = format {
        schema.insert("format".into(), json!(format));
    }
    if schema.get("default").is_some_and(Value::is_null) {
        schema.remove("default");
    }
    // The variants of an untagged enum differ in their required fields, so exactly one matches.
    if let Some(variants) = schema.remove("anyOf") {
        schema.insert("oneOf".into(), variants);
    }
    // An enum whose variants have doc comments comes as a `oneOf` of constants.
    let variants = schema
        .get("oneOf")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    let names: Option<Vec<&str>> = variants
        .iter()
        .map(|variant| variant["const"].as_str())
        .collect();
    if let Some(names) = names.filter(|names| !names.is_empty()) {
        let text =
            |text: Option<&Value>| text.and_then(Value::as_str).unwrap_or_default().to_owned();
        let mut description = text(schema.get("description"));
        for (name, variant) in names.iter().zip(&variants) {
            description += &format!("\n- `{name}`: {}", text(variant.get("description")));
        }
        schema.remove("oneOf");
        schema.insert("type".into(), json!("string"));
        schema.insert("enum".into(), json!(names));
        schema.insert("description".into(), json!(description));
    }
}

/// Generators make a field with a `default` required, and three types of an enum that has null among its values.
fn tidy_request(schema: &mut Schema) {
    tidy(schema);
    let fields = schema.get_mut("properties").and_then(Value::as_object_mut);
    for field in fields.into_iter().flat_map(Map::values_mut) {
        if (field["enum"].as_array()).is_some_and(|it| it.contains(&Value::Null)) {
            let values = json!({ "type": field["type"], "enum": field["enum"] });
            let mut variants = [values, json!({ "type": "null" })];
            remove_null(&mut variants[0]);
            *field = json!({ "description": field["description"], "oneOf": variants });
        }
        let default = field.as_object_mut().and_then(|it| it.remove("default"));
        let is_evident = |it: &Value| [json!(null), json!(""), json!([]), json!({})].contains(it);
        if let Some(default) = default.filter(|it| !is_evident(it)) {
            let text = field["description"].as_str().unwrap_or_default();
            let value = default
                .as_str()
                .map_or_else(|| default.to_string(), str::to_owned);
            field["description"] = json!(format!("{text} Default `{value}`."));
        }
    }
}

/// The defaults of a response are those for older nodes, it may gain fields, and a field that may be left out is never null.
fn tidy_response(schema: &mut Schema) {
    tidy(schema);
    schema.remove("default");
    if schema.get("additionalProperties") == Some(&json!(false)) {
        schema.remove("additionalProperties");
    }
    let required = schema.get("required").cloned().unwrap_or_default();
    let fields = schema.get_mut("properties").and_then(Value::as_object_mut);
    for (name, field) in fields.into_iter().flatten() {
        if !is_required(&required, name) {
            remove_null(field);
        }
    }
}

/// Makes one object with optional fields of each response that has several forms. Generated clients
/// cannot tell the forms apart if one requires only fields that may be null.
fn with_merged_forms(schemas: &Map<String, Value>) -> Map<String, Value> {
    let mut merged = schemas.clone();
    for schema in merged.values_mut() {
        let Some(forms) = schema["oneOf"].as_array() else {
            continue;
        };
        let text = |schema: &Value| schema["description"].as_str().unwrap_or("").to_owned();
        let mut description = text(schema) + " It has one of these sets of required fields:";
        let mut fields = Map::new();
        for form in forms {
            let object = resolve(form, schemas);
            fields.extend(object["properties"].as_object().cloned().expect("fields"));
            let names = object["required"].as_array().expect("a list").iter();
            let names = Vec::from_iter(names.filter_map(Value::as_str)).join("`, `");
            description += format!("\n- `{names}`. {}", text(form)).trim_end();
        }
        *schema = json!({ "description": description, "type": "object", "properties": fields });
    }
    merged
}

/// Follows a `$ref`.
fn resolve<'a>(schema: &'a Value, schemas: &'a Map<String, Value>) -> &'a Value {
    let name = schema["$ref"].as_str().and_then(|it| it.rsplit('/').next());
    name.map_or(schema, |name| &schemas[name])
}

/// A copy of `NewRule`. OpenAPI Generator's TypeScript does not compile if a request is either a schema or a list of it.
pub(crate) fn single_rule(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = api::acl::NewRule::json_schema(generator);
    schema.insert("title".into(), json!("SingleRule"));
    schema
}

fn is_required(required: &Value, name: &str) -> bool {
    required
        .as_array()
        .is_some_and(|names| names.contains(&json!(name)))
}

/// Turns the schema of an `Option<T>` into that of `T`.
fn remove_null(schema: &mut Value) {
    let Some(schema) = schema.as_object_mut() else {
        return;
    };
    if let Some(Value::Array(types)) = schema.get("type").cloned() {
        schema.insert("type".into(), types[0].clone());
    }
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::Array(variants)) = schema.get("anyOf").cloned()
        && let [Value::Object(some), none] = &variants[..]
        && none["type"] == "null"
    {
        schema.remove("anyOf");
        schema.extend(some.clone());
    }
}

/// JSON with one line for each operation and each component, so that a diff shows which one has changed.
fn compact(value: &Value, depth: usize) -> String {
    let end = if depth == 0 { "\n" } else { "" };
    match value.as_object() {
        Some(fields) if depth < 3 => {
            let indent = " ".repeat(depth);
            let lines = fields.iter().map(|(name, value)| {
                format!("{indent} {}: {}", json!(name), compact(value, depth + 1))
            });
            format!(
                "{{\n{}\n{indent}}}{end}",
                lines.collect::<Vec<_>>().join(",\n")
            )
        }
        _ => value.to_string(),
    }
}
