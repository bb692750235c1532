//! A setting as one layer gives it.

use figment::value::Value;

use super::problem::Origin;

/// One value from one layer.
#[derive(Debug)]
pub(crate) struct Entry {
    /// `section.name`.
    pub(crate) key: String,
    /// Interpretations of the value; the first that has the key's type is used. Text from the environment may be meant as a number or as a string.
    pub(crate) candidates: Vec<Value>,
    pub(crate) origin: Origin,
}
