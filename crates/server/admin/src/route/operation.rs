//! The description of a route. Its schemas come from the signature of the handler: the extractors give the request, the return type the response.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::error::ApiError;
use crate::extract::{Body, OptionalBody, Path, Query, RawBody};

pub(crate) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

#[derive(Default)]
pub(crate) struct Operation {
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) details: Option<&'static str>,
    /// Names and descriptions of path parameters and headers.
    pub(crate) parameters: Vec<(&'static str, &'static str)>,
    pub(crate) path: Option<SchemaOf>,
    pub(crate) query: Option<SchemaOf>,
    pub(crate) body: Option<SchemaOf>,
    pub(crate) is_body_optional: bool,
    /// The JSON that the handler returns.
    output: Option<SchemaOf>,
    pub(crate) responses: BTreeMap<u16, Described>,
}

/// One status of an operation.
pub(crate) struct Described {
    pub(crate) text: &'static str,
    /// The media type and the schema of the body.
    pub(crate) content: Option<(&'static str, SchemaOf)>,
}

impl Operation {
    pub(super) fn set_doc(&mut self, id: &'static str, text: &'static str) {
        self.id = id;
        (self.summary, self.details) = match text.split_once(". ") {
            Some((summary, details)) => (summary, Some(details)),
            None => (text, None),
        };
    }

    pub(super) fn set_body<T: JsonSchema>(&mut self) {
        self.body = Some(SchemaGenerator::subschema_for::<T>);
    }

    pub(super) fn add_response(&mut self, status: u16, text: &'static str) {
        let schema = match status {
            ..400 => self.output,
            _ => Some(SchemaGenerator::subschema_for::<crate::error::ErrorBody> as SchemaOf),
        };
        let content = schema.map(|schema| ("application/json", schema));
        self.responses.insert(status, Described { text, content });
    }

    pub(super) fn add_response_of<T: JsonSchema>(
        &mut self,
        status: u16,
        text: &'static str,
        media_type: &'static str,
    ) {
        let content = Some((media_type, SchemaGenerator::subschema_for::<T> as SchemaOf));
        self.responses.insert(status, Described { text, content });
    }
}

/// A handler. `T` is the tuple by which axum tells the numbers of arguments apart.
pub(crate) trait Signature<T> {
    fn operation() -> Operation;
}

macro_rules! signature {
    ($marker:ident: $($argument:ident),*) => {
        impl<H, F, $marker, $($argument: Part),*> Signature<($marker, $($argument),*)> for H
        where
            H: FnOnce($($argument),*) -> F,
            F: Future<Output: Part>,
        {
            fn operation() -> Operation {
                let mut operation = Operation::default();
                $($argument::describe(&mut operation);)*
                F::Output::describe(&mut operation);
                operation
            }
        }
    };
}

signature!(M:);
signature!(M: A);
signature!(M: A, B);
signature!(M: A, B, C);
signature!(M: A, B, C, D);

/// An argument of a handler, or what it returns.
pub(crate) trait Part {
    fn describe(_: &mut Operation) {}
}

impl<T> Part for State<T> {}
impl<T> Part for axum::Extension<T> {}
impl Part for HeaderMap {}
impl Part for RawBody {}
impl Part for crate::extract::NoBody {}
impl Part for StatusCode {}
impl Part for Response {}

impl<T: JsonSchema> Part for Path<T> {
    fn describe(operation: &mut Operation) {
        operation.path = Some(T::json_schema);
    }
}

impl<T: JsonSchema> Part for Query<T> {
    fn describe(operation: &mut Operation) {
        operation.query = Some(T::json_schema);
    }
}

impl<T: JsonSchema> Part for Body<T> {
    fn describe(operation: &mut Operation) {
        operation.set_body::<T>();
    }
}

impl<T: JsonSchema> Part for OptionalBody<T> {
    fn describe(operation: &mut Operation) {
        operation.set_body::<T>();
        operation.is_body_optional = true;
    }
}

impl<T: JsonSchema> Part for Json<T> {
    fn describe(operation: &mut Operation) {
        operation.output = Some(SchemaGenerator::subschema_for::<T>);
    }
}

impl<T: Part> Part for Result<T, ApiError> {
    fn describe(operation: &mut Operation) {
        T::describe(operation);
    }
}

// Only the last element of a response can be its body.
impl<A, B: Part> Part for (A, B) {
    fn describe(operation: &mut Operation) {
        B::describe(operation);
    }
}

impl<A, B, C: Part> Part for (A, B, C) {
    fn describe(operation: &mut Operation) {
        C::describe(operation);
    }
}
