//! Edits and deletes: messages that name an earlier message of their topic in a user property.

use crate::{ERASED_PROPERTY, IdScheme, Message, MessageId, MessageProperties, Text};

/// The broker's record that it has verified an edit or a delete. A publisher can set the user property, but never this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amendment {
    /// Whether it edits or deletes the original.
    pub kind: AmendmentKind,
    /// The original's position in the log of the topic's partition.
    pub original: u64,
}

/// The effect of an [`Amendment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AmendmentKind {
    /// The message is a new version of the original.
    Edit,
    /// The original and its edits are erased.
    Delete,
}

impl AmendmentKind {
    /// The name of the user property that holds the original's id.
    pub const fn property(self) -> &'static str {
        match self {
            Self::Edit => "magpie-edits",
            Self::Delete => "magpie-deletes",
        }
    }

    /// The kind that a user property of this name claims.
    pub fn of_property(name: &str) -> Option<Self> {
        [Self::Edit, Self::Delete]
            .into_iter()
            .find(|it| it.property() == name)
    }
}

impl MessageProperties {
    /// The ids that the user properties claim to edit or delete, whether or not that is verified.
    pub fn claimed_amendments(&self) -> impl Iterator<Item = (AmendmentKind, &Text)> {
        self.user_properties
            .iter()
            .filter_map(|(name, id)| Some((AmendmentKind::of_property(name)?, id)))
    }
}

impl Message {
    /// Present if it is a verified edit or delete.
    #[inline]
    pub fn amendment(&self) -> Option<Amendment> {
        self.properties.as_ref()?.amendment
    }

    /// The position that it had as a scheduled message, if it was one.
    pub fn scheduled(&self) -> Option<u64> {
        self.properties.as_ref()?.scheduled
    }

    /// Whether its publisher has asked for receipts, and may do so.
    #[inline]
    pub fn wants_receipts(&self) -> bool {
        self.properties.as_ref().is_some_and(|it| it.wants_receipts)
    }

    /// The position of the original, if it is a verified edit.
    #[inline]
    pub fn edits(&self) -> Option<u64> {
        let edit = self.amendment().filter(|it| it.kind == AmendmentKind::Edit);
        edit.map(|it| it.original)
    }

    /// The original's id, if this is a verified amendment of that kind.
    pub fn amended_id(&self, kind: AmendmentKind) -> Option<&Text> {
        self.amendment().filter(|it| it.kind == kind)?;
        Some(self.properties.as_ref()?.claimed_amendments().next()?.1)
    }

    /// Whether it is the broker's notice of an erasure.
    pub fn is_erasure_notice(&self) -> bool {
        let mut pairs = self.properties.iter().flat_map(|it| &it.user_properties);
        self.is_blank() && pairs.any(|(name, _)| name.as_str() == ERASED_PROPERTY)
    }

    /// Whether it has neither a sender nor a payload, like the remains of an erased edit or delete.
    pub fn is_blank(&self) -> bool {
        self.sender.is_none() && self.payload.is_empty()
    }

    /// Whether it has the user property of an edit or a delete without being verified.
    #[inline]
    pub fn has_unverified_amendment(&self) -> bool {
        self.properties
            .as_ref()
            .is_some_and(|it| it.amendment.is_none() && it.claimed_amendments().next().is_some())
    }

    /// Whether it claims to edit or delete a message of the cluster with this scheme.
    pub fn claims_id_of(&self, scheme: IdScheme) -> bool {
        let mut claims = self
            .properties
            .iter()
            .flat_map(|it| it.claimed_amendments());
        claims.any(|(_, id)| {
            id.parse::<MessageId>()
                .is_ok_and(|it| it.parts().2 == scheme)
        })
    }

    /// A copy without the user properties of edits and deletes.
    pub fn without_amendment(&self) -> Self {
        let mut message = self.clone();
        if let Some(properties) = &mut message.properties {
            properties
                .user_properties
                .retain(|(name, _)| AmendmentKind::of_property(name).is_none());
        }
        message
    }
}
