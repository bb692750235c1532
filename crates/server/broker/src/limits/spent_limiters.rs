//! Keeps the publish rate limiters of closed connections until they have refilled, so that reconnecting does not grant a new burst.
//!
//! A client can choose a new Client Identifier for each connection, so limiters are kept by user name; only anonymous clients are told apart by
//! their identifier. Each new connection takes over at most one limiter, so a user's concurrent connections keep separate allowances.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use magpie_access::Subject;
use magpie_codec::{Message, Will};
use parking_lot::Mutex;

use super::publish_rate::PublishRate;
use super::recent_map::RecentMap;
use super::token_bucket::TokenBucket;

/// Beyond this many, a closed connection's limiter is forgotten. They take about 100 bytes each.
const KEPT_MAX: usize = 65_536;
/// The most owners in each generation of the allowances for CONNECT packets.
const OWNERS_MAX: usize = 16 * 1024;

/// The longest that a client waits for what another client of its user has spent.
const INHERITED_MAX: Duration = Duration::from_secs(3);

const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The limiters that closed connections left on this node.
#[derive(Debug, Default)]
pub(crate) struct SpentLimiters {
    hasher: RandomState,
    table: Mutex<Table>,
    /// The byte allowance for the CONNECT packets of each owner. A connection's own limiter cannot
    /// bound those, because it begins after the attach has committed.
    connects: Mutex<RecentMap<u64, TokenBucket, OWNERS_MAX>>,
}

#[derive(Debug, Default)]
struct Table {
    /// Each limiter with its Client Identifier. Names are hashed, because they can be long.
    by_owner: HashMap<u64, Vec<(u64, PublishRate)>>,
    len: usize,
    swept_at: Option<Instant>,
}

impl SpentLimiters {
    /// Counts a CONNECT, unless its user's earlier ones have overdrawn the byte rate. Returns whether
    /// the client may attach.
    pub(crate) fn admit_connect(
        &self,
        subject: &Subject,
        rate: &PublishRate,
        will: Option<&Will>,
        now: Instant,
    ) -> bool {
        let will = will.map(|it| Message {
            properties: it.properties.clone(),
            ..Message::new(it.topic.clone(), it.payload.clone())
        });
        let cost = rate.request_cost(subject.client_id.len() + will.map_or(0, |it| it.bytes()));
        let (_, bytes_per_s) = rate.per_s();
        let mut connects = self.connects.lock();
        let full = || TokenBucket::new(bytes_per_s, now);
        let bucket = connects.of(self.owner(subject, rate), full);
        let is_admitted = bucket.try_take(0, now);
        if is_admitted {
            bucket.take(cost, now);
        }
        is_admitted
    }

    /// Keeps the limiter of a connection that closes.
    pub(crate) fn keep(&self, subject: &Subject, rate: PublishRate, now: Instant) {
        let owner = self.owner(subject, &rate);
        let mut table = self.table.lock();
        table.sweep(now);
        if rate.full_at() > now && table.len < KEPT_MAX {
            let client = self.hasher.hash_one(&*subject.client_id);
            table
                .by_owner
                .entry(owner)
                .or_default()
                .push((client, rate));
            table.len += 1;
        }
    }

    /// Lets the limiter of a new connection continue where a closed one stopped.
    pub(crate) fn resume(&self, subject: &Subject, rate: &mut PublishRate, now: Instant) {
        let owner = self.owner(subject, rate);
        let mut table = self.table.lock();
        table.sweep(now);
        if let Some((client, mut spent)) = table.by_owner.get_mut(&owner).and_then(Vec::pop) {
            table.len -= 1;
            if client != self.hasher.hash_one(&*subject.client_id) {
                spent.refill_by(now + INHERITED_MAX);
            }
            rate.resume(spent);
        }
    }

    /// Includes the rates, so that a client whose limits have changed starts afresh.
    fn owner(&self, subject: &Subject, rate: &PublishRate) -> u64 {
        let name = subject.username.as_deref().ok_or(&*subject.client_id);
        self.hasher.hash_one((name, rate.per_s()))
    }
}

impl Table {
    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|at| now < at + SWEEP_EVERY) {
            return;
        }
        self.swept_at = Some(now);
        debug_assert_eq!(
            self.len,
            self.by_owner.values().map(Vec::len).sum::<usize>(),
            "the bound counts every limiter"
        );
        self.by_owner.retain(|_, rates| {
            rates.retain(|(_, rate)| rate.full_at() > now);
            !rates.is_empty()
        });
        self.by_owner.shrink_to_fit();
        self.len = self.by_owner.values().map(Vec::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use bytesize::ByteSize;
    use magpie_codec::Text;

    use super::super::publish_rate::{RatePolicy, RateVerdict};
    use super::*;

    fn subject(user: Option<&'static str>, client: &'static str) -> Subject {
        Subject {
            username: user.map(Text::from_static),
            ..Subject::anonymous(Text::from_static(client))
        }
    }

    /// Connects every 10 ms for three seconds, and publishes until the limit of 5 a second intervenes. Returns the accepted messages.
    fn accepted(policy: RatePolicy, subjects: &[Subject]) -> u32 {
        let budgets = SpentLimiters::default();
        let start = Instant::now();
        let mut accepted = 0;
        for (step, subject) in (0..300).zip(subjects.iter().cycle()) {
            let now = start + Duration::from_millis(10 * step);
            let mut rate = PublishRate::new(5, ByteSize(0), policy, now).expect("a limit");
            budgets.resume(subject, &mut rate, now);
            while rate.paused_until(now).is_none() {
                accepted += u32::from(rate.count(1, 1, now) != RateVerdict::Disconnect);
            }
            budgets.keep(subject, *rate, now);
        }
        let mut table = budgets.table.lock();
        table.sweep(start + Duration::from_secs(5));
        assert!(table.by_owner.is_empty());
        accepted
    }

    #[test]
    fn reconnecting_grants_no_new_burst() {
        let ann = [subject(Some("ann"), "a"), subject(Some("ann"), "b")];
        assert_eq!(accepted(RatePolicy::Throttle, &ann), 20);
        assert_eq!(accepted(RatePolicy::Throttle, &[subject(None, "a")]), 20);
        // It still makes progress.
        assert_eq!(accepted(RatePolicy::Disconnect, &ann), 15);
    }

    #[test]
    fn another_device_of_the_user_inherits_only_a_short_pause() {
        let budgets = SpentLimiters::default();
        let now = Instant::now();
        let new =
            || PublishRate::new(0, ByteSize(1000), RatePolicy::Throttle, now).expect("a limit");
        for (client, pause) in [("a", Duration::from_secs(999)), ("b", INHERITED_MAX)] {
            let mut spent = new();
            let mut rate = new();
            spent.count(1, 1_000_000, now);
            budgets.keep(&subject(Some("ann"), "a"), *spent, now);
            budgets.resume(&subject(Some("ann"), client), &mut rate, now);
            assert_eq!(rate.paused_until(now), Some(now + pause));
        }
    }

    #[test]
    fn clients_do_not_spend_the_budgets_of_others() {
        let others = [
            subject(Some("ann"), "a"),
            subject(Some("ben"), "a"),
            subject(None, "ann"),
        ];
        assert!(accepted(RatePolicy::Throttle, &others) >= 3 * 20);
    }
}
