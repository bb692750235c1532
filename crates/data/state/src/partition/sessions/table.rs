//! The sessions by client id and by number. A number is valid while its session exists, and differs between replicas.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use magpie_router::Index;

use super::Superseded;
use super::session::Session;
use super::sorted::Sorted;
use crate::{ClientId, Epoch, NodeIncarnation};

/// The capacity that the list of touched slots keeps between commands.
const TOUCHED_CAPACITY: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Table {
    slots: Vec<Option<Box<Session>>>,
    /// The checksum of each slot's row key. A digest selects its few rows by it, without reading every session.
    checksums: Vec<u32>,
    free: Vec<u32>,
    by_client: Index,
    /// The numbers in the order of the client ids, for pages.
    ordered: Sorted<u32>,
    hasher: foldhash::fast::FixedState,
    /// The slots that may have changed since they were last weighed, each with its weight then.
    touched: Vec<(u32, Charge)>,
    /// Whether each slot is among those.
    is_touched: Vec<bool>,
    /// The number of times that any slot was touched.
    changes: u64,
}

/// The memory of the session in a slot, and the user that it counts for.
#[derive(Debug, Default)]
pub(super) struct Charge {
    pub(super) owner: Option<Arc<str>>,
    pub(super) bytes: u64,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(super) const fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn find(&self, client: &str) -> Option<u32> {
        let is_it = |number| &*self.at(number).client == client;
        self.by_client.find(self.hasher.hash_one(client), is_it)
    }

    pub(super) fn get(&self, client: &str) -> Option<&Session> {
        Some(self.at(self.find(client)?))
    }

    /// The number of the client's session, if the connection with `epoch` is attached to it.
    pub(super) fn find_attached(&self, client: &ClientId, epoch: Epoch) -> Result<u32, Superseded> {
        let number = self.find(&client.0).ok_or(Superseded)?;
        match self.at(number).attached() {
            Some((attached, _)) if attached == epoch => Ok(number),
            _ => Err(Superseded),
        }
    }

    /// As [`find_attached`](Self::find_attached), if `stream` also holds that connection.
    pub(super) fn find_held(
        &self,
        stream: NodeIncarnation,
        client: &ClientId,
        epoch: Epoch,
    ) -> Option<u32> {
        let number = self.find(&client.0)?;
        (self.at(number).attached() == Some((epoch, stream))).then_some(number)
    }

    pub(super) fn at(&self, number: u32) -> &Session {
        at(&self.slots, number)
    }

    pub(super) fn at_mut(&mut self, number: u32) -> &mut Session {
        self.touch(number);
        self.slots[number as usize]
            .as_deref_mut()
            .expect("a number is dropped with its row")
    }

    /// Adds the session of a client that has none, and returns its number.
    pub(super) fn insert(&mut self, session: Session) -> u32 {
        let hash = self.hasher.hash_one(&*session.client);
        let number = match self.free.pop() {
            Some(number) => number,
            None => {
                self.slots.push(None);
                self.checksums.push(0);
                self.is_touched.push(false);
                u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 sessions")
            }
        };
        debug_assert!(
            self.slots[number as usize].is_none(),
            "a free number has no session"
        );
        debug_assert!(
            self.checksums.len() == self.slots.len(),
            "each slot has a checksum"
        );
        self.touch(number);
        self.checksums[number as usize] = crc32fast::hash(&super::key(&session.client));
        self.ordered
            .insert(number, |it| at(&self.slots, it).client < session.client);
        self.slots[number as usize] = Some(Box::new(session));
        self.by_client.insert(hash, number);
        number
    }

    pub(super) fn remove(&mut self, number: u32) -> Box<Session> {
        self.touch(number);
        let hash = self.hasher.hash_one(&*self.at(number).client);
        self.by_client.remove(hash, number);
        self.ordered
            .remove(|it| at(&self.slots, it).client < at(&self.slots, number).client);
        self.free.push(number);
        self.slots[number as usize]
            .take()
            .expect("a number is dropped with its row")
    }

    fn touch(&mut self, number: u32) {
        self.changes += 1;
        if !std::mem::replace(&mut self.is_touched[number as usize], true) {
            let charge = self.charge(number);
            self.touched.push((number, charge));
        }
    }

    /// Takes a slot that may have changed, and returns its previous and its current charge.
    pub(super) fn pop_touched(&mut self) -> Option<(Charge, Charge)> {
        let (number, old) = self.touched.pop()?;
        debug_assert!(
            self.is_touched[number as usize],
            "a slot is weighed once for all its changes"
        );
        self.is_touched[number as usize] = false;
        if self.touched.is_empty() {
            self.touched.shrink_to(TOUCHED_CAPACITY);
        }
        Some((old, self.charge(number)))
    }

    fn charge(&mut self, number: u32) -> Charge {
        let session = self.slots[number as usize].as_deref_mut();
        session.map_or_else(Charge::default, |it| Charge {
            bytes: it.memory(),
            owner: it.owner.clone(),
        })
    }

    /// The sessions after a client id, in the order of their client ids.
    pub(super) fn after(&self, after: Option<&str>) -> impl Iterator<Item = &Session> {
        let numbers = self
            .ordered
            .iter_from(move |it| Some(&*self.at(it).client) <= after);
        numbers.map(|it| self.at(it))
    }

    /// The sessions for whose row key's checksum `is_wanted` is true.
    pub(super) fn select(&self, is_wanted: impl Fn(u32) -> bool) -> impl Iterator<Item = &Session> {
        let slots = self.checksums.iter().zip(&self.slots);
        slots
            .filter(move |(checksum, _)| is_wanted(**checksum))
            .filter_map(|(_, slot)| slot.as_deref())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        (0..self.slots.len() as u32).for_each(|number| self.touch(number));
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }

    /// Like [`iter`](Self::iter), starting at the number `from`.
    pub(super) fn iter_from(&self, from: u32) -> impl Iterator<Item = (u32, &Session)> {
        self.slots_from(from)
            .filter_map(|(number, slot)| Some((number, slot?)))
    }

    /// The slots from the number `from` on, including the empty ones.
    pub(super) fn slots_from(&self, from: u32) -> impl Iterator<Item = (u32, Option<&Session>)> {
        let slots = self.slots.get(from as usize..).unwrap_or_default();
        (from..).zip(slots.iter().map(Option::as_deref))
    }

    /// Iterates in an order that differs between replicas.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Session)> {
        (0..)
            .zip(&self.slots)
            .filter_map(|(number, slot)| Some((number, slot.as_deref()?)))
    }
}

fn at(slots: &[Option<Box<Session>>], number: u32) -> &Session {
    slots[number as usize]
        .as_deref()
        .expect("a number is dropped with its row")
}
