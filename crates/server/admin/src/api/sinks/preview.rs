//! Shows what a sink's condition and template make of a sample message.

use axum::Json;
use axum::extract::State;
use magpie_cluster::Clock;
use magpie_sink::{Destination, Shape};
use serde::{Deserialize, Serialize};

use super::SinkSettings;
use crate::api::retained::topic_name;
use crate::error::ApiError;
use crate::extract::Body;
use crate::state::SharedState;

/// The result of `where` and `body` for a sample message.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SinkPreview {
    /// The topic of the sample.
    pub topic: String,
    /// Its payload. Unless the request has one, it has the number 1 in each field that is used.
    pub payload: String,
    /// Whether the condition holds; null if it fails.
    pub holds: Option<bool>,
    /// The line of the template; null without one, or if it fails.
    pub line: Option<String>,
    /// Why such a message would become a dead letter; null if it would not.
    pub error: Option<String>,
}

pub(super) async fn show(
    State(state): State<SharedState>,
    Body(settings): Body<SinkSettings>,
) -> Result<Json<SinkPreview>, ApiError> {
    let given = |text: &Option<String>| text.clone().filter(|it| !it.is_empty());
    let destination = Destination {
        condition: given(&settings.condition),
        body: given(&settings.body),
        body_format: settings.body_format.unwrap_or_default(),
        ..Destination::default()
    };
    let filters = settings
        .filters
        .clone()
        .unwrap_or_else(|| vec!["#".to_owned()]);
    let preview = settings.preview(&destination, &filters, &state.clock())?;
    let what = "there is nothing to preview: give a condition or a template";
    preview
        .map(Json)
        .ok_or_else(|| ApiError::bad_request(&what).field("where"))
}

impl SinkSettings {
    /// Returns `None` if the request has no condition, template or sample.
    pub(super) fn preview(
        &self,
        destination: &Destination,
        filters: &[String],
        clock: &Clock,
    ) -> Result<Option<SinkPreview>, ApiError> {
        let mut given = [
            &self.condition,
            &self.body,
            &self.sample,
            &self.sample_topic,
        ]
        .into_iter();
        if !given.any(|it| it.as_ref().is_some_and(|it| !it.is_empty())) {
            return Ok(None);
        }
        let matching = || filters.first().map(|it| it.replace(['+', '#'], "sample"));
        let topic = self.sample_topic.clone().or_else(matching);
        let topic = topic.unwrap_or_default();
        let name = topic_name(&topic).map_err(|it| it.field("sample_topic"))?;
        let preview =
            Shape::new(destination)?.preview(name, self.sample.as_deref(), clock.now_ms());
        if let (Some(why), Some(_)) = (preview.malformation(), &self.body) {
            let what = format!(
                "the template is refused, because {why} for the sample {}: check its quotes and commas, and write a value as {{{{ json.NAME }}}}. If it needs a real payload, pass that as sample (--sample)",
                preview.payload
            );
            return Err(ApiError::bad_request(&what).field("body"));
        }
        let error = match (&preview.holds, &preview.line) {
            (Err(why), _) | (Ok(true), Err(why)) => Some(why.clone()),
            _ => None,
        };
        if let (Some(why), Some(_)) = (&error, &self.sample) {
            let what =
                format!("the sample would become a dead letter, so nothing was changed: {why}");
            return Err(ApiError::bad_request(&what).field("sample"));
        }
        Ok(Some(SinkPreview {
            topic,
            payload: preview.payload,
            holds: preview.holds.ok(),
            line: preview.line.ok().flatten(),
            error,
        }))
    }
}
