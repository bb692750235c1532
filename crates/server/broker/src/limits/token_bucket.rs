//! A token bucket whose burst size is one second's worth of tokens. It reads no clock: the caller passes the time.

use std::time::{Duration, Instant};

/// The fill level is stored as the time at which the bucket is full again, so it needs no periodic refill.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TokenBucket {
    /// Tokens per second; 0 means unlimited.
    per_s: u64,
    /// The time at which all tokens taken so far are refilled.
    full_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(crate) const fn new(per_s: u64, now: Instant) -> Self {
        Self {
            per_s,
            full_at: now,
        }
    }

    pub(crate) const fn per_s(&self) -> u64 {
        self.per_s
    }

    pub(crate) const fn full_at(&self) -> Instant {
        self.full_at
    }

    /// Forgives what would not be refilled by `at`.
    pub(crate) fn refill_by(&mut self, at: Instant) {
        self.full_at = self.full_at.min(at);
    }

    /// Whether `amount` fits into a full bucket.
    pub(crate) const fn can_hold(&self, amount: u64) -> bool {
        self.per_s == 0 || amount <= self.per_s
    }

    /// Takes tokens, overdrawing if necessary. Returns how long the bucket stays overdrawn.
    pub(crate) fn take(&mut self, amount: u64, now: Instant) -> Duration {
        let (full_at, owed) = self.after(amount, now);
        self.full_at = full_at;
        owed
    }

    /// Takes tokens only if enough are available.
    pub(crate) fn try_take(&mut self, amount: u64, now: Instant) -> bool {
        let (full_at, owed) = self.after(amount, now);
        if owed.is_zero() {
            self.full_at = full_at;
        }
        owed.is_zero()
    }

    /// The effect of taking `amount`: when the bucket would be full again, and how long it would be overdrawn.
    fn after(&self, amount: u64, now: Instant) -> (Instant, Duration) {
        if self.per_s == 0 {
            return (now, Duration::ZERO);
        }
        let cost = Duration::from_nanos(amount.saturating_mul(1_000_000_000) / self.per_s);
        let full_at = self.full_at.max(now);
        let full_at = full_at.checked_add(cost).unwrap_or(full_at);
        let owed = full_at.saturating_duration_since(now);
        (full_at, owed.saturating_sub(Duration::from_secs(1)))
    }
}
