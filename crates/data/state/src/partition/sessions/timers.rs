//! The partition's logical clock, and the sessions' timers.
//!
//! Each tick advances the clock by at most the real time since the previous one. So the clock may lag but never runs ahead, and a timer may
//! fire late but never early.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::session::{DelayedWill, NEVER, Session, Will};
use crate::wire::read_u64;
use crate::{DecodeError, Epoch};

/// The most by which one tick advances the clock, in milliseconds.
pub const TICK_MS_MAX: u32 = 1000;

#[derive(Debug, Default)]
pub(in super::super) struct Timers {
    now_ms: u64,
    /// Session numbers by due time. The session's incarnation breaks ties, so that all replicas have the same order.
    due: BTreeMap<(u64, Epoch), u32>,
}

impl Timers {
    pub(in super::super) const fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    /// The clock's time at which at least `seconds` have passed from now; [`NEVER`] for `u32::MAX`. It adds one tick, because the next tick
    /// may count time from before now.
    pub(super) fn after_s(&self, seconds: u32) -> u64 {
        match seconds {
            u32::MAX => NEVER,
            _ => self.now_ms + u64::from(TICK_MS_MAX) + u64::from(seconds) * 1000,
        }
    }

    /// Starts the delay of a Will Message.
    pub(super) fn delay(&self, will: Will) -> DelayedWill {
        DelayedWill {
            due: self.after_s(will.delay_s),
            record: will.record,
        }
    }

    pub(super) fn advance(&mut self, elapsed_ms: u32) {
        self.now_ms += u64::from(elapsed_ms.min(TICK_MS_MAX));
    }

    /// Starts the session's timer, if it needs one.
    pub(super) fn set(&mut self, session: &Session, number: u32) {
        let due = session.next_due();
        if due < NEVER {
            self.due.insert((due, session.incarnation), number);
        }
    }

    /// Cancels the session's timer. Call it before changing the session's due time.
    pub(super) fn unset(&mut self, session: &Session) {
        self.due.remove(&(session.next_due(), session.incarnation));
    }

    /// Removes the earliest timer if it is due, and returns its session's number.
    pub(super) fn pop(&mut self) -> Option<u32> {
        let entry = self.due.first_entry()?;
        let (due, _) = *entry.key();
        (due <= self.now_ms).then(|| entry.remove())
    }

    /// The row of the clock. The timers are derived from the sessions.
    pub(in super::super) fn value(&self) -> Option<Vec<u8>> {
        Some(self.now_ms.to_le_bytes().to_vec())
    }

    pub(in super::super) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.now_ms = read_u64(&mut value, "clock")?;
        Ok(())
    }
}
