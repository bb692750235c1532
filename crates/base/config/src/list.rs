//! Settings that are lists.

use serde::de::{DeserializeOwned, IntoDeserializer};
use serde::{Deserialize, Deserializer};

/// Deserializes a list from an array, or from a comma-separated string as flags and environment variables have it. Empty elements are dropped.
///
/// # Errors
/// If the value is neither, or an element is not a valid `T`.
pub fn list<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a list of strings")]
    enum List {
        Elements(Vec<String>),
        Commas(String),
    }
    let elements = match List::deserialize(from)? {
        List::Elements(elements) => elements,
        List::Commas(text) => text.split(',').map(|it| it.trim().to_owned()).collect(),
    };
    let elements = elements.into_iter().filter(|element| !element.is_empty());
    elements
        .map(|element| T::deserialize(element.into_deserializer()))
        .collect()
}
