//! `/`: the dashboard, a page that asks the API. It is plain HTML, CSS and ES modules, and loads nothing from elsewhere.

use axum::extract::Path;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::error::ApiError;

const PAGE: &str = include_str!("dashboard/index.html");

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("dashboard/", $name)))),*]
    };
}

/// The files of the dashboard, served below `/dashboard/`.
const FILES: &[(&str, &str)] = &files![
    "style.css",
    "main.js",
    "api.js",
    "dom.js",
    "words.js",
    "list.js",
    "dialog.js",
    "chart.js",
    "overview.js",
    "clients.js",
    "client.js",
    "subscriptions.js",
    "retained.js",
    "sessions.js",
    "settings.js",
    "user.js",
    "users.js",
    "rules.js",
    "bans.js",
    "tester.js",
    "topics.js",
    "mqtt.js",
    "axes.js",
    "groups.js",
    "json.js",
    "keys.js",
    "login.js",
    "sso.js",
    "nodes.js",
    "preview.js",
    "resources.js",
    "trace.js",
    "amounts.js",
    "history.js",
    "messages.js",
    "sink.js",
    "sinks.js",
    "shape.js",
    "shares.js",
    "letters.js",
    "top.js",
    "latency.js",
    "tree.js",
    "levels.js",
    "payload.js",
    "unseen.js",
];

/// Nothing but the page's own files runs, and nobody may frame it. The test client connects to whichever port speaks MQTT over WebSocket.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self' ws: wss:; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

type Headers = [(HeaderName, &'static str); 4];

pub(crate) fn page() -> (Headers, &'static str) {
    (headers("text/html; charset=utf-8"), PAGE)
}

pub(crate) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        let what = format!("the dashboard has no file \"{name}\"");
        return ApiError::new(StatusCode::NOT_FOUND, what).into_response();
    };
    let content = match name.ends_with(".css") {
        true => "text/css; charset=utf-8",
        false => "text/javascript; charset=utf-8",
    };
    (headers(content), *text).into_response()
}

const fn headers(content: &'static str) -> Headers {
    [
        (CONTENT_TYPE, content),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{FILES, PAGE};

    #[test]
    fn what_the_page_loads_is_served_and_nothing_else() {
        let named = |text: &str, before: &str| {
            let names = text.split(before).skip(1);
            let names = names.filter_map(|rest| rest.split(['"', '\'']).next());
            names.map(str::to_owned).collect::<Vec<_>>()
        };
        let mut loaded: BTreeSet<String> = named(PAGE, "=\"dashboard/").into_iter().collect();
        for (_, text) in FILES {
            loaded.extend(named(text, "from './"));
        }
        let served = FILES.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(loaded, served.collect());
    }
}
