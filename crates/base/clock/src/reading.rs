//! The readings by which messages expire and become due. Each has its own type, so that a function
//! can demand the one whose error does no harm.

/// The later of the two readings. A message that has expired by it is not shown, counted or
/// delivered, because it may really have expired. It must not be destroyed yet.
#[derive(Debug, Clone, Copy)]
pub struct Later(pub(crate) u64);

/// The earlier of the two readings. Whatever has ended by it may be destroyed. It is 0 until the
/// node has an agreed time.
#[derive(Debug, Clone, Copy)]
pub struct Earlier(pub(crate) u64);

/// Decides whether a scheduled message is due. None is early, whichever reading proves right.
#[derive(Debug, Clone, Copy)]
pub struct DueTime {
    pub(crate) earlier: Earlier,
    /// During a hold: the later reading, and the milliseconds since the last jump.
    pub(crate) hold: Option<(Later, u64)>,
}

impl Later {
    /// A fixed time in Unix milliseconds, for tests.
    pub const fn fixed(ms: u64) -> Self {
        Self(ms)
    }

    /// In Unix milliseconds.
    pub const fn ms(self) -> u64 {
        self.0
    }

    /// Whether a message with this end of its Message Expiry Interval has expired [MQTT-3.3.2-5].
    pub fn has_passed(self, expires_ms: Option<u64>) -> bool {
        expires_ms.is_some_and(|at| at <= self.0)
    }
}

impl Earlier {
    /// In Unix milliseconds.
    pub const fn ms(self) -> u64 {
        self.0
    }

    /// Takes the place of the later reading in the search of a delete or an erasure, which must
    /// also find the messages that a correction of the clocks would bring back.
    pub const fn for_erasure(self) -> Later {
        Later(self.0)
    }
}

impl DueTime {
    /// Every message is due whose due time is at most this, in Unix milliseconds.
    pub const fn all_upto_ms(self) -> u64 {
        self.earlier.0
    }

    /// No message is due whose due time is after this.
    pub fn some_upto_ms(self) -> u64 {
        self.hold.map_or(self.earlier.0, |(later, _)| later.0)
    }

    /// Whether a message is due, given the time at which it was scheduled.
    ///
    /// The later reading counts once the hold has lasted for the message's whole delay. That delay
    /// has then passed, whether the message was scheduled before the jump or after it.
    pub fn is_due(self, scheduled_ms: u64, due_ms: u64) -> bool {
        let delay_ms = due_ms.saturating_sub(scheduled_ms);
        let is_due_in = |(later, held_ms): (Later, u64)| due_ms <= later.0 && delay_ms <= held_ms;
        due_ms <= self.earlier.0 || self.hold.is_some_and(is_due_in)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_delays_only_the_messages_that_were_scheduled_before_it() {
        // The time has jumped from 100 to 1000, and 10 ms have passed since.
        let time = DueTime {
            earlier: Earlier(110),
            hold: Some((Later(1010), 10)),
        };
        for (scheduled_ms, due_ms, expected) in [
            (50, 110, true),
            (50, 111, false),
            (99, 1005, false),
            (1000, 1010, true),
            (1005, 1006, true),
            (1005, 1011, false),
            // It was dated during an earlier jump, possibly just before this one.
            (900, 1005, false),
        ] {
            let is_due = time.is_due(scheduled_ms, due_ms);
            assert_eq!(is_due, expected, "{scheduled_ms} {due_ms}");
        }
        assert_eq!((time.all_upto_ms(), time.some_upto_ms()), (110, 1010));
    }
}
