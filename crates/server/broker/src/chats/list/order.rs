//! Remembers the order of the chats of a list that is being read page by page (ADR 34).
//!
//! Ordering takes a read of every chat, so a list would be quadratic if each page did that. A node
//! orders the remaining chats when it first serves a later page, and then reads only the chats of
//! each page. An order has no messages and grants nothing, and losing one only costs time.
//!
//! A chat moves back when its newest message expires. A page from an older order could then skip a
//! chat that a page from a newer one has deferred. So a cursor has a digest of all that follows it,
//! and only an order with that digest serves it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crc32fast::Hasher;
use magpie_codec::{Text, TopicName};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::task;

/// Beyond this memory of all orders, those that were used least recently are dropped.
const BYTES_MAX: usize = 16 << 20;
/// The most orders of one user, whose devices may list at the same time.
const USER_ORDERS_MAX: usize = 4;
/// An order is dropped when it has been unused for this long, or up to twice as long.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// The memory of an order besides its places, and that of a name besides its bytes.
const OVERHEAD_BYTES: usize = 256;
const ALLOCATION_BYTES: usize = 40;

/// A chat in an order.
pub(super) struct Place {
    pub(super) active_ms: u64,
    pub(super) topic: TopicName,
    /// A digest of the chat's join and permissions.
    pub(super) terms: u32,
    pub(super) has_gap: bool,
    /// A digest of this place and all later ones.
    digest: u32,
}

/// Some consecutive chats of an order.
pub(in crate::chats) struct KnownPage {
    order: Arc<[Place]>,
    range: Range<usize>,
}

/// The orders that this node remembers.
#[derive(Default)]
pub(in crate::chats) struct Orders(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Each use gives an entry a new number, so the first is the least recently used.
    entries: BTreeMap<u64, Entry>,
    /// The numbers of each user's entries, in ascending order.
    by_user: HashMap<Text, Vec<u64>>,
    next: u64,
    bytes: usize,
    is_swept: bool,
}

struct Entry {
    user: Text,
    order: Arc<[Place]>,
    bytes: usize,
    used_at: Instant,
}

impl Place {
    pub(super) const fn new(active_ms: u64, topic: TopicName, terms: u32, has_gap: bool) -> Self {
        Self {
            active_ms,
            topic,
            terms,
            has_gap,
            digest: 0,
        }
    }

    fn rank(&self) -> (Reverse<u64>, &str) {
        (Reverse(self.active_ms), self.topic.as_str())
    }
}

impl KnownPage {
    /// Orders the places, and returns the first `limit` of them.
    pub(super) fn first_of(mut places: Vec<Place>, limit: usize) -> Self {
        places.sort_unstable_by(|a, b| a.rank().cmp(&b.rank()));
        let mut hasher = Hasher::new();
        for place in places.iter_mut().rev() {
            hasher.update(place.topic.as_str().as_bytes());
            hasher.update(&place.active_ms.to_le_bytes());
            hasher.update(&place.terms.to_le_bytes());
            hasher.update(&[place.has_gap.into()]);
            place.digest = hasher.clone().finalize();
        }
        Self {
            range: 0..limit.min(places.len()),
            order: places.into(),
        }
    }

    /// The chats of the page, in the order of the list.
    pub(in crate::chats) fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.places().map(|it| &it.0.topic)
    }

    /// The places of the page, each with the digest of those that follow it, if any do.
    pub(super) fn places(&self) -> impl Iterator<Item = (&Place, Option<u32>)> {
        let rest = |at: usize| self.order.get(at + 1).map(|it| it.digest);
        self.range
            .clone()
            .map(move |at| (&self.order[at], rest(at)))
    }
}

impl Orders {
    /// Finds the `limit` chats after a cursor, if an order has the cursor's digest there.
    pub(super) fn page(
        &self,
        user: &Text,
        (after, digest): ((Reverse<u64>, &str), u32),
        limit: usize,
    ) -> Option<KnownPage> {
        let mut table = self.0.lock();
        let (number, start) = table.by_user.get(user)?.iter().find_map(|number| {
            let order = &table.entries[number].order;
            let start = order.partition_point(|it| it.rank() <= after);
            (order.get(start)?.digest == digest).then_some((*number, start))
        })?;
        let entry = table.remove(number);
        let order = Arc::clone(&entry.order);
        table.add(entry);
        Some(KnownPage {
            range: start..order.len().min(start + limit),
            order,
        })
    }

    /// Remembers the order of a page.
    pub(super) fn insert(self: &Arc<Self>, user: &Text, page: &KnownPage) {
        let names = page.order.iter().map(|it| it.topic.as_str().len());
        let places = names.map(|it| it + size_of::<Place>() + ALLOCATION_BYTES);
        let mut table = self.0.lock();
        table.add(Entry {
            user: user.compact(),
            order: Arc::clone(&page.order),
            bytes: OVERHEAD_BYTES + user.len() + places.sum::<usize>(),
            used_at: Instant::now(),
        });
        if table.by_user[user].len() > USER_ORDERS_MAX {
            let oldest = table.by_user[user][0];
            table.remove(oldest);
        }
        table.remove_while(|table, _| table.bytes > BYTES_MAX && table.entries.len() > 1);
        if !std::mem::replace(&mut table.is_swept, true) {
            task::spawn(sweep(Arc::downgrade(self)));
        }
    }
}

/// Drops unused orders until none is left.
async fn sweep(orders: Weak<Orders>) {
    loop {
        tokio::time::sleep(KEPT_FOR).await;
        let Some(orders) = orders.upgrade() else {
            return;
        };
        let mut table = orders.0.lock();
        table.remove_while(|_, entry| entry.used_at.elapsed() >= KEPT_FOR);
        if table.entries.is_empty() {
            *table = Table::default();
            return;
        }
    }
}

impl Table {
    fn add(&mut self, mut entry: Entry) {
        entry.used_at = Instant::now();
        self.next += 1;
        self.bytes += entry.bytes;
        let numbers = self.by_user.entry(entry.user.clone()).or_default();
        numbers.push(self.next);
        self.entries.insert(self.next, entry);
    }

    fn remove(&mut self, number: u64) -> Entry {
        let entry = self.entries.remove(&number).expect("a number in use");
        self.bytes -= entry.bytes;
        let numbers = self.by_user.get_mut(&entry.user).expect("it was added");
        numbers.retain(|it| *it != number);
        if numbers.is_empty() {
            self.by_user.remove(&entry.user);
        }
        entry
    }

    /// Removes the least recently used entry while that `is_due`.
    fn remove_while(&mut self, is_due: impl Fn(&Self, &Entry) -> bool) {
        while let Some((&number, entry)) = self.entries.first_key_value()
            && is_due(self, entry)
        {
            self.remove(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Text = Text::from_static("ann");

    /// Chat number N was active at `times[N]`.
    fn order(times: impl IntoIterator<Item = u64>) -> KnownPage {
        let topic = |number| TopicName::try_from(format!("chat/{number}")).expect("a topic");
        let places = times.into_iter().enumerate();
        let places = places.map(|(number, time)| Place::new(time, topic(number), 0, false));
        KnownPage::first_of(places.collect(), 1)
    }

    fn after(orders: &Orders, user: &Text, page: &KnownPage) -> Option<KnownPage> {
        let (last, digest) = page.places().last()?;
        orders.page(user, (last.rank(), digest?), 2)
    }

    #[tokio::test]
    async fn a_cursor_is_served_only_by_its_user_s_order_with_the_same_remaining_chats() {
        let orders = Arc::new(Orders::default());
        orders.insert(&ANN, &order([9, 8, 7, 6]));
        let second = after(&orders, &ANN, &order([9, 8, 7, 6])).expect("a page");
        let topics = Vec::from_iter(second.topics().map(TopicName::as_str));
        assert_eq!(topics, ["chat/1", "chat/2"]);
        assert!(after(&orders, &Text::from_static("ben"), &second).is_none());
        assert!(after(&orders, &ANN, &order([9, 1, 7, 6])).is_none());
        assert!(after(&orders, &ANN, &order([9, 8, 7])).is_none());
        // A difference before the cursor does not matter.
        assert!(after(&orders, &ANN, &order([9, 8, 7, 6, 20])).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn orders_are_bounded_and_the_one_in_use_stays() {
        let orders = Arc::new(Orders::default());
        let (used, large) = (order([9, 8]), order(0..10_000));
        orders.insert(&ANN, &used);
        for _ in 0..100 {
            orders.insert(&Text::from_static("greedy"), &large);
        }
        assert_eq!(orders.0.lock().entries.len(), 1 + USER_ORDERS_MAX);
        for number in 0..100 {
            let user = Text::try_from(format!("user-{number}")).expect("a name");
            orders.insert(&user, &large);
            assert!(orders.0.lock().bytes <= BYTES_MAX);
            assert!(after(&orders, &ANN, &used).is_some());
        }
        tokio::time::sleep(KEPT_FOR * 3).await;
        let table = orders.0.lock();
        assert!(table.entries.is_empty() && table.by_user.is_empty() && !table.is_swept);
    }
}
