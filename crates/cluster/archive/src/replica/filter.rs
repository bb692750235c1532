//! Decides what history keeps of an erased message: nothing, its [remains](ErasedBy::remains), or a
//! [trace](super::traces).

use magpie_history::{Entry, Verdict};
use magpie_state::partition::{DigestFilter, PartitionState};
use magpie_state::{ErasedBy, Erasures, Position, Version};

use super::archived_of;

/// The erasures of one moment. Cheap to clone.
#[derive(Clone)]
pub struct ErasureFilter {
    pending: Erasures,
    recorded: Option<DigestFilter>,
    /// The later erasures of users leave traces.
    announced: Position,
    keeps_remains: bool,
}

impl ErasureFilter {
    /// The filter of a running replica.
    pub(super) fn pending(state: &PartitionState) -> Self {
        Self {
            pending: state.erasures().clone(),
            recorded: None,
            announced: state.pending_erasures().announced(),
            keeps_remains: state.version() >= Version::ERASURE_REMAINS,
        }
    }

    /// Adds recorded erasures, for the entries of a backup.
    pub(super) fn with_record(self, recorded: DigestFilter) -> Self {
        Self {
            recorded: Some(recorded),
            ..self
        }
    }

    /// The filter of a restore, whose cluster has the newest data format.
    pub fn of_restore(state: &PartitionState, recorded: DigestFilter) -> Self {
        Self {
            keeps_remains: true,
            ..Self::pending(state).with_record(recorded)
        }
    }

    /// The effect of the erasures on an entry.
    #[must_use]
    pub fn judge(&self, entry: &Entry<'_>) -> Verdict {
        let archived = archived_of(entry);
        let position = Position(entry.position);
        let pending = self.pending.reason(&archived, position);
        let recorded = self
            .recorded
            .as_ref()
            .and_then(|it| it.reason(&archived, position));
        magpie_failpoint::case!(
            "a restore omits an erased message",
            pending.is_none() && recorded.is_some()
        );
        let reason = pending.max(recorded);
        let is_trace = match reason {
            // A copy can bring a trace to a replica that has not applied its erasure yet.
            None if entry.body.is_empty() => true,
            None => return Verdict::Intact,
            Some(ErasedBy::Sender(_)) => pending > Some(ErasedBy::Sender(self.announced)),
            Some(ErasedBy::Source | ErasedBy::Id | ErasedBy::Context) => false,
        };
        let remains = reason
            .filter(|_| self.keeps_remains)
            .and_then(|it| it.archived_remains(&archived));
        magpie_failpoint::case!(
            "a restore keeps the remains of a message",
            recorded.is_some() && remains.is_some()
        );
        if remains.is_none() && !is_trace {
            return Verdict::Erased;
        }
        let (flags, body) = remains.unwrap_or_default();
        Verdict::Reduced {
            flags,
            body,
            is_trace,
        }
    }
}
