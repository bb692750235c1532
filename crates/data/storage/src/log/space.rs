//! Room on the disk, as the log sees it.

use parking_lot::Mutex;

/// How much room there is. The caller acts on it; the log takes what it is given as long as it can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Space {
    /// There is room.
    #[default]
    Ok,
    /// New messages should be refused: what room is left is for votes, membership, purges and
    /// acknowledgements.
    Soft,
    /// The reserve is nearly used up: this node should not count as ready.
    Hard,
}

/// The space as it is now.
#[derive(Debug, Default)]
pub(super) struct Watched(Mutex<Space>);

impl Watched {
    pub(super) fn now(&self) -> Space {
        *self.0.lock()
    }

    pub(super) fn set(&self, space: Space) {
        let before = std::mem::replace(&mut *self.0.lock(), space);
        if space > before {
            tracing::warn!(?before, now = ?space, "disk space is running low");
        } else if space < before {
            tracing::info!(?before, now = ?space, "disk space has recovered");
        }
    }
}
