//! What the pass by old id knows about a message that other lines may name.

use bytes::{Buf as _, BufMut as _};
use magpie_state::Position;

use crate::findings::Origin;
use crate::record::Draft;

#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub(crate) position: Position,
    pub(crate) origin: Origin,
    pub(crate) time_ms: u64,
    /// Whether a chat shows it as a message of its own.
    pub(crate) is_shown: bool,
    pub(crate) has_link: bool,
    pub(crate) is_amendment: bool,
    pub(crate) is_dumped: bool,
    pub(crate) expires_ms: Option<u64>,
}

impl Target {
    pub(crate) fn of(position: Position, draft: &Draft<'_>) -> Self {
        Self {
            position,
            origin: draft.origin,
            time_ms: draft.time_ms,
            is_shown: draft.is_shown(),
            has_link: draft.link.is_some(),
            is_amendment: draft.is_amendment(),
            is_dumped: draft.is_dumped,
            expires_ms: draft.archived().expires_ms(),
        }
    }

    /// Whether it may have to move behind the message that it names.
    pub(crate) const fn may_move(&self) -> bool {
        self.has_link && !self.is_shown
    }

    /// Appends it as the end of a record.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.position.0);
        out.put_u64(self.origin.0);
        out.put_u64(self.time_ms);
        out.extend(
            [
                self.is_shown,
                self.has_link,
                self.is_amendment,
                self.is_dumped,
            ]
            .map(u8::from),
        );
        if let Some(expires_ms) = self.expires_ms {
            out.put_u64(expires_ms);
        }
    }

    pub(crate) fn read(mut rest: &[u8]) -> Self {
        Self {
            position: Position(rest.get_u64()),
            origin: Origin(rest.get_u64()),
            time_ms: rest.get_u64(),
            is_shown: rest.get_u8() != 0,
            has_link: rest.get_u8() != 0,
            is_amendment: rest.get_u8() != 0,
            is_dumped: rest.get_u8() != 0,
            expires_ms: rest.try_get_u64().ok(),
        }
    }
}
