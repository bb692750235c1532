//! The text of `docs/reference/http-api.md`.

use super::{COMMON_ERRORS, Schemas, parameters, scope_names};
use crate::api;
use crate::route::Route;

const INTRODUCTION: &str = r#"# HTTP API

<!-- Generated from the routes in crates/server/admin: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin openapi -->

Every node serves the API at `http://HOST:9883/api/v1`, and answers for the whole cluster unless a route says "this node". The
[OpenAPI document](../../crates/server/admin/src/openapi.json), also served at `/api/v1/openapi.json`, describes all parameters, fields and statuses.

```sh
curl -H "Authorization: Bearer $MAGPIE_API_TOKEN" 'http://127.0.0.1:9883/api/v1/clients?nodes=all&limit=10'
```

- **Authentication.** Send an [API key or the API token](../guides/authentication.md#api-keys-and-the-api-token) as a bearer token, or as the password of basic authentication. A key must
  have one of the route's scopes; the token is `admin`. The [health checks](../guides/load-balancer.md#health-checks) and [`/metrics`](metrics.md) are outside `/api/v1` and need neither.
- **Requests.** Bodies are JSON, with `Content-Type: application/json`. Percent-encode path parameters (`chat%2F42`). Unknown parameters and fields are rejected.
- **Paging.** A list returns at most `limit` entries. Pass its `next` as `after` to get the next page; `next` is null on the last one.
- **Nodes.** A route about "this node" takes `node=NAME`, and most take `nodes=all`. Use them [through a load balancer](../guides/load-balancer.md#the-api-and-magpie-ctl).
- **Partial results.** `missing` lists the nodes that did not respond. Their part is not in the response.
- **Audit log.** Routes with an audit action are recorded in the audit log under that name.
- **Errors** have the body `{"error": "what is wrong", "field": "the parameter or field, if it is about one"}`. Any route can answer:

| Status | Meaning |
|---|---|
"#;

pub(super) fn text() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (status, _, meaning) in COMMON_ERRORS {
        text += &format!("| {status} | {meaning} |\n");
    }
    for (section, routes) in api::sections() {
        text += &format!(
            "\n## {section}\n\n| Route | Purpose | Scopes | Query | Statuses | Audit action |\n|---|---|---|---|---|---|\n"
        );
        text.extend(routes.iter().map(row));
    }
    text
}

fn row(route: &Route) -> String {
    let Route {
        method,
        path,
        operation,
        ..
    } = route;
    let parameters = parameters(route, &mut Schemas::of_requests());
    let query = parameters
        .iter()
        .filter(|parameter| parameter["in"] == "query");
    let query: Vec<_> = query
        .filter_map(|parameter| Some(format!("`{}`", parameter["name"].as_str()?)))
        .collect();
    let own = operation
        .responses
        .keys()
        .filter(|status| COMMON_ERRORS.iter().all(|(common, ..)| common != *status));
    let statuses: Vec<_> = own.map(u16::to_string).collect();
    let action = route
        .audit_action
        .map(|action| format!("`{action}`"))
        .unwrap_or_default();
    format!(
        "| `{method} {path}` | {} | {} | {} | {} | {action} |\n",
        operation.summary,
        scope_names(route),
        query.join(", "),
        statuses.join(", ")
    )
}
