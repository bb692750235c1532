//! Evaluates a sink's condition and template for each message, with MiniJinja. ADR 27 has the reasons.
//!
//! The operator writes both, and clients write the values. So the work and the output of one
//! evaluation are bounded, and no value leaves the place that the template gives it.

mod line;
mod missing;
mod ordering;
mod sample;

use std::collections::HashSet;
use std::io;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_codec::{AmendmentKind, ERASED_PROPERTY, ERASED_UPTO_PROPERTY, Message};
use minijinja::value::ValueKind;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value};

pub use self::sample::Preview;
use crate::outcome::one_line;
use crate::{BodyFormat, Destination, Event, Invalid};

/// The names of the two templates, which are also their fields.
const CONDITION: &str = "where";
const BODY: &str = "body";
const VARIABLES: [&str; 11] = [
    "topic",
    "levels",
    "payload",
    "payload_base64",
    "json",
    "sender",
    "id",
    "time_ms",
    "deletes",
    "erased",
    "erased_upto",
];
const SOURCE_BYTES_MAX: usize = 8 << 10;
/// The instructions of one evaluation.
const FUEL: u64 = 100_000;
/// A parsed payload takes many times its size.
const JSON_BYTES_MAX: usize = 256 << 10;
const LINE_BYTES_MAX: usize = 1 << 20;

/// The condition and the template of a sink. It may have neither.
#[derive(Debug)]
pub struct Shape {
    environment: Environment<'static>,
    has_condition: bool,
    /// The format of the template, if there is one.
    format: Option<BodyFormat>,
    renders_deletes: bool,
    /// The variables that either uses, with their attributes, as in `json.temperature`.
    paths: Vec<String>,
    /// The variables among those.
    variables: Vec<&'static str>,
}

/// The result of the condition and the template for one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shaped {
    /// It is sent, as this line if the sink has a template.
    Sent(Option<String>),
    /// It is left out.
    Filtered,
    /// The evaluation has failed for this reason, which quotes nothing of the message.
    Failed(String),
}

impl Shape {
    /// Compiles the condition and the template of a destination.
    ///
    /// # Errors
    /// One of them is invalid.
    pub fn new(destination: &Destination) -> Result<Self, Invalid> {
        Self::compile(destination, true)
    }

    /// See [`Origin::is_strict`](crate::Origin::is_strict).
    pub(crate) fn compile(destination: &Destination, is_strict: bool) -> Result<Self, Invalid> {
        check_body(destination)?;
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_fuel(Some(FUEL));
        if is_strict {
            ordering::install(&mut environment);
            missing::install(&mut environment);
            environment.set_formatter(|out, _, value| line::mark_checked(out, value));
        } else {
            environment.set_formatter(|out, _, value| line::mark(out, value));
        }
        // These escape for HTML, and would switch our escaping off.
        environment.remove_filter("escape");
        environment.remove_filter("e");
        // Every value is written as JSON anyway.
        environment.add_filter("tojson", |value: Value| value);
        // The built-in test also holds for `true`, which a database refuses in a numeric column.
        environment.add_test("number", |value: Value| value.kind() == ValueKind::Number);
        environment.add_global("null", ());
        let mut paths = HashSet::new();
        if let Some(condition) = &destination.condition {
            // This keeps a condition from closing its tag.
            let compiled = environment.compile_expression_owned(condition.clone());
            compiled.map(drop).map_err(|it| {
                let what = format!(
                    "{}; the operators are ==, !=, <, >, in, and, or and not",
                    located(&it)
                );
                Invalid::new(CONDITION, what)
            })?;
            let source = format!("{{% if ({condition}) %}}true{{% endif %}}");
            paths.extend(add(&mut environment, CONDITION, source, is_strict)?);
        }
        if let Some(body) = &destination.body {
            paths.extend(add(&mut environment, BODY, body.clone(), is_strict)?);
        }
        let mut paths = Vec::from_iter(paths);
        paths.sort_unstable();
        let is_used = |name: &&str| paths.iter().any(|it| variable_of(it) == *name);
        let shape = Self {
            environment,
            has_condition: destination.condition.is_some(),
            format: destination
                .body
                .is_some()
                .then_some(destination.body_format),
            renders_deletes: destination.body_deletes,
            variables: VARIABLES.into_iter().filter(is_used).collect(),
            paths,
        };
        shape.check_names().map(|()| shape)
    }

    /// Evaluates the condition and the template. Receivers rely on deletes and on the notices of
    /// erasures, so no condition applies to those.
    pub fn apply(&self, event: &Event) -> Shaped {
        if !self.has_condition && self.format.is_none() {
            return Shaped::Sent(None);
        }
        let is_removal = is_removal(event);
        if is_removal && self.format.is_some() && !self.renders_deletes {
            return Shaped::Filtered;
        }
        let context = self.context(event);
        let shaped = if is_removal {
            Ok(true)
        } else {
            self.holds(&context)
        };
        let shaped = shaped.and_then(|holds| match holds {
            true => self.line(&context).map(Shaped::Sent),
            false => Ok(Shaped::Filtered),
        });
        shaped.unwrap_or_else(|why| Shaped::Failed(self.explained(&why, event)))
    }

    fn holds(&self, context: &Value) -> Result<bool, String> {
        if !self.has_condition {
            return Ok(true);
        }
        let text = self.render(CONDITION, context);
        let text = text.map_err(|it| format!("the condition fails: {}", describe(&it)))?;
        Ok(!text.is_empty())
    }

    fn line(&self, context: &Value) -> Result<Option<String>, String> {
        let Some(format) = self.format else {
            return Ok(None);
        };
        let marked = self.render(BODY, context).map_err(|it| describe(&it));
        let line = marked.and_then(|it| line::escape(format, &it).map_err(str::to_owned));
        line.map(Some)
            .map_err(|why| format!("the template fails: {why}"))
    }

    fn render(&self, name: &str, context: &Value) -> Result<String, Error> {
        let mut out = Bounded(Vec::new());
        let template = self.environment.get_template(name)?;
        template.render_captured_to(context, &mut out)?;
        Ok(String::from_utf8(out.0).expect("templates write text"))
    }

    /// A variable without a value is left undefined, so that using it fails.
    fn context(&self, event: &Event) -> Value {
        let values = self.variables.iter();
        Value::from_pairs(values.filter_map(|name| Some((*name, value_of(name, event)?))))
    }

    /// Adds the likely cause to a failure.
    fn explained(&self, why: &str, event: &Event) -> String {
        let lacks = |name| self.variables.contains(&name) && value_of(name, event).is_none();
        let cause = match event.message.payload.len() {
            length if lacks("json") && length > JSON_BYTES_MAX => {
                "; the payload exceeds the 256 KiB that are parsed as JSON"
            }
            _ if lacks("json") => "; the payload is not JSON",
            _ if lacks("payload") => "; the payload is not UTF-8",
            _ => "",
        };
        one_line(&format!("{why}{cause}"))
    }
}

fn check_body(destination: &Destination) -> Result<(), Invalid> {
    let Some(body) = &destination.body else {
        let field = match destination {
            it if it.body_deletes => "body_deletes",
            it if it.body_format != BodyFormat::default() => "body_format",
            _ => return Ok(()),
        };
        return Err(Invalid::new(field, "needs a template in body"));
    };
    let what = match destination.body_format {
        _ if body.contains(line::SENTINEL) => "must not contain a null character",
        // These blocks would capture the sentinels around their values.
        _ if body.contains("endset") || body.contains("endfilter") => {
            "must not have a set or filter block; join texts with ~, as in {% set name = a ~ b %}"
        }
        BodyFormat::Json if !body.trim_start().starts_with(['{', '[', '"']) => {
            "is not a template of JSON; set body_format to influx or text (--body-format)"
        }
        _ => return Ok(()),
    };
    Err(Invalid::new(BODY, what))
}

/// Compiles a template, and returns the paths of the variables that it uses.
fn add(
    environment: &mut Environment<'static>,
    name: &'static str,
    source: String,
    is_strict: bool,
) -> Result<HashSet<String>, Invalid> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Invalid::new(name, "is longer than 8 KiB"));
    }
    // Syntax errors refer to the operator's own text.
    let mut added = environment.add_template_owned(name, source.clone());
    if is_strict && added.is_ok() {
        added = ordering::rewrite(&source).and_then(|it| environment.add_template_owned(name, it));
    }
    let template = added.and_then(|()| environment.get_template(name));
    let paths = template
        .map_err(|it| invalid(name, &it))?
        .undeclared_variables(true);
    let is_known = |it: &str| VARIABLES.contains(&it) || environment.globals().any(|g| g.0 == it);
    match paths
        .iter()
        .map(|it| variable_of(it))
        .find(|it| !is_known(it))
    {
        Some(unknown) => {
            let known = VARIABLES.join(", ");
            let what = format!(
                "there is no variable {unknown}; a field of the payload is json.{unknown}, and the variables are {known}"
            );
            Err(Invalid::new(name, what))
        }
        None => Ok(paths),
    }
}

fn variable_of(path: &str) -> &str {
    path.split('.').next().unwrap_or_default()
}

fn value_of(variable: &str, event: &Event) -> Option<Value> {
    let message = &*event.message;
    let (topic, payload) = (message.topic.as_str(), &message.payload[..]);
    Some(match variable {
        "topic" => topic.into(),
        "levels" => topic.split('/').collect(),
        "payload" => std::str::from_utf8(payload).ok()?.into(),
        "payload_base64" => STANDARD.encode(payload).into(),
        "json" if payload.len() > JSON_BYTES_MAX => return None,
        "json" => serde_json::from_slice(payload).ok()?,
        "sender" => message.sender.as_deref().into(),
        "id" => event.id.to_string().into(),
        "time_ms" => event.published_ms.into(),
        "deletes" => deleted_id(message).into(),
        "erased" => of_notice(message, ERASED_PROPERTY).into(),
        "erased_upto" => of_notice(message, ERASED_UPTO_PROPERTY).into(),
        _ => return None,
    })
}

fn deleted_id(message: &Message) -> Option<&str> {
    message.amended_id(AmendmentKind::Delete).map(|it| &**it)
}

/// A user property of the notice of an erasure.
fn of_notice<'a>(message: &'a Message, property: &str) -> Option<&'a str> {
    let properties = message.properties.as_ref();
    let mut pairs = properties
        .filter(|_| message.is_erasure_notice())?
        .user_properties
        .iter();
    let (_, value) = pairs.find(|(name, _)| name.as_str() == property)?;
    Some(value)
}

/// Whether it clears a retained message, or is a delete, the notice of an erasure, or the blank remains of an edit.
fn is_removal(event: &Event) -> bool {
    let message = &*event.message;
    (event.retain && message.payload.is_empty())
        || deleted_id(message).is_some()
        || message.is_erasure_notice()
        || (message.is_blank() && message.amendment().is_some())
}

fn invalid(field: &'static str, error: &Error) -> Invalid {
    Invalid::new(field, located(error))
}

fn located(error: &Error) -> String {
    let detail = error.detail().unwrap_or_default();
    let line = error.line().unwrap_or(1);
    format!("{} in line {line}: {detail}", error.kind())
}

/// Leaves out the error's details, which may quote a payload.
fn describe(error: &Error) -> String {
    let what = match error.kind() {
        ErrorKind::OutOfFuel => "it takes too many steps".to_owned(),
        ErrorKind::WriteFailure => return "its result exceeds 1 MiB".to_owned(),
        ErrorKind::UndefinedError => "a value is missing".to_owned(),
        _ if let Some(own @ (ordering::MISMATCH | missing::NO_NUMBER | line::NOT_FINITE)) =
            error.detail() =>
        {
            own.to_owned()
        }
        ErrorKind::InvalidOperation => "a value has the wrong type, or is out of range".to_owned(),
        ErrorKind::UnknownFilter | ErrorKind::UnknownTest => return located(error),
        kind => kind.to_string(),
    };
    format!("{what}, in line {}", error.line().unwrap_or(1))
}

struct Bounded(Vec<u8>);

impl io::Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > LINE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
