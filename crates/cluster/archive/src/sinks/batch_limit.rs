//! The size of a sink's next batch. It shrinks to find the message that the receiver does not take, and grows again with each success.

/// The limit doubles after this many accepted requests.
const GROW_AFTER: u32 = 4;
/// After this many failures in a row, the next message is sent alone.
const ALONE_AFTER: u32 = 2;

pub(super) struct BatchLimit {
    limit: usize,
    /// The number of requests accepted since the limit changed.
    accepted: u32,
    /// The failures since the last accepted message that a message may have caused.
    failures: u32,
}

impl BatchLimit {
    pub(super) const NONE: Self = Self {
        limit: usize::MAX,
        accepted: 0,
        failures: 0,
    };

    pub(super) const fn get(&self) -> usize {
        if self.failures >= ALONE_AFTER {
            1
        } else {
            self.limit
        }
    }

    /// The receiver has rejected one of `count` messages.
    pub(super) const fn halve(&mut self, count: usize) {
        (self.limit, self.accepted) = (count / 2, 0);
    }

    /// A batch of `count` messages has failed. Returns whether that identifies its message as the one that the sink waits for.
    pub(super) const fn fail(&mut self, count: usize) -> bool {
        self.failures = self.failures.saturating_add(1);
        // If the first message then passes alone, the search continues with half of the batch.
        if self.failures == ALONE_AFTER && count > 1 {
            self.halve(count);
        }
        self.failures >= ALONE_AFTER && count == 1
    }

    /// The next message was accepted or given up.
    pub(super) const fn advance(&mut self) {
        self.failures = 0;
        self.accepted += 1;
        if self.accepted == GROW_AFTER {
            (self.limit, self.accepted) = (self.limit.saturating_mul(2), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_message_that_fails_every_batch_is_identified() {
        for poison in [0, 1, 300, 999] {
            let (mut limit, mut done, mut failures) = (BatchLimit::NONE, 0, 0);
            loop {
                let count = limit.get().min(1000 - done);
                if done + count <= poison {
                    done += count;
                    limit.advance();
                } else if limit.fail(count) {
                    break;
                } else {
                    failures += 1;
                }
            }
            assert!(done == poison && failures <= 20, "{done}, {failures}");
        }
    }
}
