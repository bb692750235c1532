//! A bounded table of the users who have added most, for amounts that no row attributes to a user.
//!
//! It is a Misra-Gries summary: when the table is full, the median amount is subtracted from all,
//! which frees at least half of it. An amount is therefore never too high, and too low by at most
//! 1/256 of the total. Nothing depends on the order of the hash table, so all replicas agree.

use std::collections::HashMap;

use bytes::{BufMut, Bytes};

use crate::wire::{Decoded, Wire, read};

/// All replicas must use the same value.
const USERS_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct HeavyUsers {
    amounts: HashMap<Box<[u8]>, u64, foldhash::fast::RandomState>,
    /// The largest amount so far. It outlives the erasure of its user, whose idempotency keys, for
    /// example, still fill their limit.
    heaviest: u64,
}

impl HeavyUsers {
    pub(crate) fn add(&mut self, user: &[u8], more: u64) {
        let amount = match self.amounts.get_mut(user) {
            Some(amount) => amount,
            None => self.amounts.entry(user.into()).or_default(),
        };
        *amount += more;
        self.heaviest = self.heaviest.max(*amount);
        if self.amounts.len() >= USERS_MAX {
            self.subtract_median();
        }
    }

    fn subtract_median(&mut self) {
        let mut amounts = Vec::from_iter(self.amounts.values().copied());
        let (_, median, _) = amounts.select_nth_unstable(USERS_MAX / 2);
        self.amounts.retain(|_, amount| {
            *amount = amount.saturating_sub(*median);
            *amount > 0
        });
    }

    pub(crate) fn of(&self, user: &[u8]) -> u64 {
        self.amounts.get(user).copied().unwrap_or_default()
    }

    pub(crate) const fn heaviest(&self) -> u64 {
        self.heaviest
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.heaviest == 0
    }

    /// Iterates in an order that differs between replicas.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.amounts.iter().map(|(user, amount)| (&**user, *amount))
    }

    /// Removes the names that pass a test. Returns whether there were any.
    pub(crate) fn erase(&mut self, is_erased: impl Fn(&[u8]) -> bool) -> bool {
        self.amounts.extract_if(|user, _| is_erased(user)).count() > 0
    }
}

impl Wire for HeavyUsers {
    fn put(&self, out: &mut impl BufMut) {
        let mut amounts = Vec::from_iter(self.amounts.clone());
        amounts.sort_unstable();
        self.heaviest.put(out);
        amounts.put(out);
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let (heaviest, amounts): (u64, Vec<_>) = read(buf, what)?;
        Ok(Self {
            amounts: amounts.into_iter().collect(),
            heaviest,
        })
    }
}
