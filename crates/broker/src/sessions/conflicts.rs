//! Notices client ids that several devices use at once, and so keep taking over from each other.
//!
//! The node that loses a connection counts, so the successor may be on any node. A failover or a
//! lost network causes one takeover per client, and a conflict causes them without end.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher as _;
use std::time::{Duration, Instant};

use foldhash::fast::FixedState;
use magpie_state::ClientId;
use parking_lot::Mutex;

/// This many takeovers in a row are a conflict.
const TAKEOVERS_MIN: u32 = 5;
/// A longer pause between two takeovers ends the series, and the conflict.
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// The most series in each generation.
const SERIES_MAX: usize = 1 << 15;
/// The most conflicts whose client ids are kept for the alarm.
const NAMED_MAX: usize = 100;

/// The recent takeovers of this node's connections.
#[derive(Default)]
pub(crate) struct Conflicts(Mutex<Recent>);

/// The series are kept by a hash of the client id. When `current` is full, it replaces `previous`,
/// so a mass of single takeovers displaces only the series that have not continued meanwhile.
#[derive(Default)]
struct Recent {
    current: HashMap<u64, Series, FixedState>,
    previous: HashMap<u64, Series, FixedState>,
    /// The clients that are in a conflict, with the time of their last takeover.
    named: BTreeMap<ClientId, Instant>,
}

#[derive(Clone, Copy)]
struct Series {
    takeovers: u32,
    last: Instant,
}

impl Conflicts {
    /// Notes that an accepted connection of `client` was taken over.
    pub(crate) fn note_takeover(&self, client: &ClientId, now: Instant) {
        let recent = &mut *self.0.lock();
        let hash = FixedState::default().hash_one(client);
        let known = recent.current.get(&hash);
        let known = known.or_else(|| recent.previous.get(&hash));
        let before = known.filter(|it| is_recent(it.last, now));
        let takeovers = before.map_or(1, |it| it.takeovers.saturating_add(1));
        if recent.current.len() >= SERIES_MAX {
            recent.previous = std::mem::take(&mut recent.current);
        }
        let last = now;
        recent.current.insert(hash, Series { takeovers, last });
        if takeovers < TAKEOVERS_MIN {
            return;
        }
        metrics::counter!("magpie_client_id_conflicts_total").increment(1);
        recent.named.retain(|_, last| is_recent(*last, now));
        if recent.named.len() < NAMED_MAX || recent.named.contains_key(client) {
            recent.named.insert(client.clone(), now);
        }
    }

    /// The clients that are in a conflict now, ordered by id.
    pub(crate) fn clients(&self, now: Instant) -> Vec<ClientId> {
        let named = &mut self.0.lock().named;
        named.retain(|_, last| is_recent(*last, now));
        named.keys().cloned().collect()
    }
}

fn is_recent(takeover: Instant, now: Instant) -> bool {
    now.saturating_duration_since(takeover) <= PAUSE_MAX
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;

    use super::*;

    fn client(number: usize) -> ClientId {
        ClientId(Text::try_from(format!("meter-{number}")).expect("a client id"))
    }

    #[test]
    fn only_takeovers_in_close_succession_are_a_conflict() {
        let conflicts = Conflicts::default();
        let mut now = Instant::now();
        for round in 1..=20 {
            now += PAUSE_MAX * 2 / 3;
            conflicts.note_takeover(&client(1), now);
            if round % 2 == 0 {
                conflicts.note_takeover(&client(2), now);
            }
            let expected = (round >= TAKEOVERS_MIN).then(|| client(1));
            assert_eq!(conflicts.clients(now), Vec::from_iter(expected));
        }
        assert_eq!(conflicts.clients(now + PAUSE_MAX * 2), []);
    }

    #[test]
    fn a_wave_of_reconnects_is_no_conflict_and_hides_none() {
        let conflicts = Conflicts::default();
        let now = Instant::now();
        for number in 1..=3 * SERIES_MAX {
            conflicts.note_takeover(&client(number), now);
            if number % (SERIES_MAX / 2) == 0 {
                conflicts.note_takeover(&client(0), now);
            }
        }
        assert_eq!(conflicts.clients(now), [client(0)]);
        let recent = conflicts.0.lock();
        assert!(recent.current.len() + recent.previous.len() <= 2 * SERIES_MAX);
    }
}
