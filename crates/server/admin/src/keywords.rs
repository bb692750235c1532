//! Accepts keywords, such as `allow` or `gzip`, in any letter case. The types of a request know
//! only the lower case, and names and topics must keep theirs.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;

/// Converts the values that `T` reads as keywords to lower case. Returns whether any has changed.
pub fn lower_keywords<T: DeserializeOwned>(document: &mut Value) -> bool {
    let mut has_changed = false;
    // Each round fixes one field in all entries of a list, so `T` bounds the number of rounds.
    while let Err(error) = serde_path_to_error::deserialize::<_, T>(&*document)
        && error.inner().to_string().starts_with("unknown variant")
        && lower(document, &Vec::from_iter(error.path()))
    {
        has_changed = true;
    }
    has_changed
}

fn lower(value: &mut Value, path: &[&Segment]) -> bool {
    match (value, path) {
        (Value::String(text), _) => {
            let has_capitals = text.bytes().any(|it| it.is_ascii_uppercase());
            text.make_ascii_lowercase();
            has_capitals
        }
        (Value::Array(items), [Segment::Seq { .. }, rest @ ..]) => {
            let changed = items.iter_mut().map(|item| usize::from(lower(item, rest)));
            changed.sum::<usize>() > 0
        }
        (Value::Object(fields), [Segment::Map { key }, rest @ ..]) => {
            fields.get_mut(key).is_some_and(|it| lower(it, rest))
        }
        _ => false,
    }
}
