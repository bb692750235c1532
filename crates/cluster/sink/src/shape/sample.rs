//! Tries a condition and a template on a sample message, before a sink uses them.

use std::sync::Arc;

use magpie_codec::{IdScheme, Message, MessageId, QoS, Text, TopicName};
use minijinja::ErrorKind;
use serde_json::{Value as Json, json};

use super::line::{NOT_INFLUX, NOT_JSON};
use super::{BODY, CONDITION, Shape, invalid};
use crate::{Event, Invalid};

/// The result for a sample message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The sample's payload.
    pub payload: String,
    /// Whether the condition holds, or why it fails.
    pub holds: Result<bool, String>,
    /// The line of the template if there is one, or why it fails.
    pub line: Result<Option<String>, String>,
}

impl Preview {
    /// Why the template's own text is no valid line, if it is not.
    pub fn malformation(&self) -> Option<&'static str> {
        let why = self.line.as_ref().err()?;
        [NOT_JSON, NOT_INFLUX]
            .into_iter()
            .find(|it| why.contains(it))
    }
}

impl Shape {
    /// Evaluates both for a message. Without a `payload`, it has the number 1 in each field that
    /// they use.
    pub fn preview(&self, topic: TopicName, payload: Option<&str>, now_ms: u64) -> Preview {
        let payload = payload.map_or_else(|| self.sample_payload(), str::to_owned);
        let event = sample(topic, payload.clone(), now_ms);
        let context = self.context(&event);
        let explained = |why: String| self.explained(&why, &event);
        Preview {
            payload,
            holds: self.holds(&context).map_err(explained),
            line: self.line(&context).map_err(explained),
        }
    }

    /// Finds misspelled filters, tests and functions, which are looked up only when they run.
    pub(super) fn check_names(&self) -> Result<(), Invalid> {
        let topic = TopicName::from_static("a/b/c/d/e/f/g/h");
        let context = self.context(&sample(topic, self.sample_payload(), 0));
        for name in [CONDITION, BODY] {
            if let Err(error) = self.render(name, &context)
                && matches!(
                    error.kind(),
                    ErrorKind::UnknownFilter
                        | ErrorKind::UnknownTest
                        | ErrorKind::UnknownFunction
                        | ErrorKind::UnknownMethod
                )
            {
                return Err(invalid(name, &error));
            }
        }
        Ok(())
    }

    fn sample_payload(&self) -> String {
        let mut payload = json!(1);
        // The paths are sorted, so an object comes before its fields.
        for path in self.paths.iter().filter_map(|it| it.strip_prefix("json.")) {
            let field = path.split('.').fold(&mut payload, |object, name| {
                if !object.is_object() {
                    *object = json!({});
                }
                &mut object[name]
            });
            *field = Json::from(1);
        }
        payload.to_string()
    }
}

fn sample(topic: TopicName, payload: String, now_ms: u64) -> Event {
    Event {
        id: MessageId::new(0, 1, IdScheme::new(0)),
        published_ms: now_ms,
        qos: QoS::AtLeastOnce,
        retain: false,
        client_id: None,
        message: Arc::new(Message {
            sender: Some(Text::from_static("sample")),
            ..Message::new(topic, payload.into())
        }),
        line: None,
    }
}
