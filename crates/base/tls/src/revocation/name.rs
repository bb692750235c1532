//! Compares distinguished names by their text (RFC 5280, section 7.1), and not by their encoding.

use std::collections::BTreeSet;

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::prelude::X509Name;

/// The attributes of a name, without their order, their string types, their letter case and repeated spaces.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Name(BTreeSet<(Vec<u8>, String)>);

impl Name {
    pub(super) fn of(name: &X509Name<'_>) -> Self {
        let attributes = name.iter_attributes().map(|it| {
            let text = text_of(it.attr_value()).to_lowercase();
            let text = Vec::from_iter(text.split_whitespace()).join(" ");
            (it.attr_type().as_bytes().to_vec(), text)
        });
        Self(attributes.collect())
    }

    /// Whether a list with this issuer may be of the CA `name`. CAs that are written in Go leave
    /// the attributes that they do not know out of their lists.
    pub(super) fn fits(&self, name: &X509Name<'_>) -> bool {
        self.0.is_subset(&Self::of(name).0)
    }
}

fn text_of(value: &Any<'_>) -> String {
    let width = match value.tag() {
        Tag::BmpString => 2,
        Tag::UniversalString => 4,
        _ => match str::from_utf8(value.data) {
            Ok(text) => return text.to_owned(),
            // A `TeletexString` holds Latin-1 in practice.
            Err(_) => 1,
        },
    };
    let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, it| sum << 8 | u32::from(*it));
    let numbers = value.data.chunks(width).map(number);
    numbers.filter_map(char::from_u32).collect()
}
