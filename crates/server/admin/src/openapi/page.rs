//! The text of `docs/reference/http-api.md`.

use super::{COMMON_ERRORS, Schemas, parameters};
use crate::access::accepted;
use crate::api;
use crate::route::Route;

const INTRODUCTION: &str = r#"# HTTP API

<!-- Generated from the routes in crates/server/admin: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin openapi -->

Every node serves the API at `http://HOST:9883/api/v1`, and answers for the whole cluster unless a route says "this node". The
[OpenAPI document](../../crates/server/admin/src/openapi.json), also served at `/api/v1/openapi.json`, describes the parameters, fields and statuses of each route.

```sh
curl -H "Authorization: Bearer $MAGPIE_API_TOKEN" 'http://127.0.0.1:9883/api/v1/clients?nodes=all&limit=10'
```

- **Authentication.** Send an [API key or the API token](../guides/authentication.md) as a bearer token, or as the password of basic authentication. The token and the scope `admin` allow
  every route; the tables list the other scopes that allow it. The [health checks](../guides/load-balancer.md) and [`/metrics`](metrics.md) are outside `/api/v1` and need no credential.
- **Requests.** Bodies are JSON, with `Content-Type: application/json`. Percent-encode path parameters (`chat%2F42`). Unknown parameters and fields are rejected.
- **Paging.** A list returns at most `limit` entries, and `next`, which is null on the last page. Pass `next` as `after`. For lists that begin with the newest entry (history,
  timelines and connections), pass it as `before`.
- **Nodes.** A route about "this node" takes `node=NAME`, and most take `nodes=all`. Use them behind a load balancer. In a response, `missing` lists the nodes whose part is absent.
- **Errors** have the body `{"error": "what is wrong", "field": "the parameter or field, if any"}`.

| Status | Meaning |
|---|---|
"#;

/// The statuses of only some routes, apart from plain successes. The OpenAPI document has their
/// meaning for each route.
const OTHER_STATUSES: [(u16, &str); 7] = [
    (202, "The work has begun, and continues in the background."),
    (207, "Some messages of a batch are not published."),
    (404, "The object or the node does not exist."),
    (409, "The cluster's state or a limit prevents the request."),
    (422, "A sink's destination is unreachable or refuses it."),
    (500, "The node has an internal error."),
    (507, "The disk is nearly full, or a limit is reached."),
];

pub(super) fn text() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (status, meaning) in statuses() {
        text += &format!("| {status} | {meaning} |\n");
    }
    for (section, routes) in api::sections() {
        text += &format!(
            "\n## {section}\n\n| Route | Purpose | Other scopes | Query | Audit action |\n|---|---|---|---|---|\n"
        );
        text.extend(routes.iter().map(row));
    }
    text
}

fn statuses() -> Vec<(u16, &'static str)> {
    let mut statuses = Vec::from(COMMON_ERRORS.map(|(status, _, meaning)| (status, meaning)));
    statuses.extend(OTHER_STATUSES);
    statuses.sort_unstable();
    statuses
}

fn row(route: &Route) -> String {
    let Route {
        method,
        path,
        operation,
        ..
    } = route;
    let scopes: Vec<_> = accepted(route.scopes)
        .map(|scope| format!("`{scope}`"))
        .filter(|scope| scope != "`admin`")
        .collect();
    let parameters = parameters(route, &mut Schemas::of_requests());
    let query = parameters
        .iter()
        .filter(|parameter| parameter["in"] == "query");
    let query: Vec<_> = query
        .filter_map(|parameter| Some(format!("`{}`", parameter["name"].as_str()?)))
        .collect();
    let action = route
        .audit_action
        .map(|action| format!("`{action}`"))
        .unwrap_or_default();
    format!(
        "| `{method} {path}` | {} | {} | {} | {action} |\n",
        operation.summary,
        scopes.join(", "),
        query.join(", ")
    )
}

#[test]
fn the_page_explains_every_status() {
    let explained = statuses();
    for route in api::routes() {
        for status in route.operation.responses.keys() {
            let is_plain = [200, 201, 204].contains(status);
            let is_explained = explained.iter().any(|(known, _)| known == status);
            assert!(is_plain || is_explained, "{}: {status}", route.path);
        }
    }
}
