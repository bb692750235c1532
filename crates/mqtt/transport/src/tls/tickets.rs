//! The keys of TLS session tickets. They exist only in memory, and nodes can exchange them, so that a client resumes on any node.
//!
//! Each node encrypts with a key of its own, and decrypts with any key that it knows. So the nodes need not agree on anything.

use std::fmt;
use std::time::{Duration, Instant};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use parking_lot::RwLock;
use tokio_rustls::rustls::server::ProducesTickets;

/// How long a key encrypts new tickets.
const ROTATE_AFTER: Duration = Duration::from_secs(6 * 3600);
/// How long a ticket is accepted at least. Clients get theirs when they connect, and need it only at the next failure.
const TICKET_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const KEY_LIFETIME: Duration = ROTATE_AFTER.saturating_add(TICKET_LIFETIME);
/// A node needs five keys, and one more for each start. Beyond the limit, those that expire first are dropped.
const KEYS_MAX: usize = 1024;

type Name = [u8; 16];
type Secret = [u8; 32];

/// The ticket keys that a node knows.
pub struct TicketKeys {
    keys: RwLock<Keys>,
}

#[derive(Default)]
struct Keys {
    /// The key that encrypts, and the end of that use.
    current: Option<(Key, Instant)>,
    /// The keys that decrypt, with the latest expiry first.
    known: Vec<Key>,
}

#[derive(Clone, Copy)]
struct Key {
    name: Name,
    secret: Secret,
    expires: Instant,
}

impl Default for TicketKeys {
    /// Creates the first key at once, so that other nodes can have it before its first ticket.
    fn default() -> Self {
        let keys = Self {
            keys: RwLock::default(),
        };
        keys.current(Instant::now());
        keys
    }
}

impl TicketKeys {
    /// All keys, for another node to [merge](Self::merge). Each is its name, its secret, and its remaining seconds as a big-endian `u32`.
    pub fn export(&self, now: Instant) -> Vec<u8> {
        self.current(now);
        let mut keys = self.keys.write();
        keys.known.retain(|key| key.expires > now);
        let mut bytes = Vec::new();
        for key in &keys.known {
            let seconds = (key.expires - now).as_secs() as u32;
            bytes.extend([&key.name[..], &key.secret, &seconds.to_be_bytes()].concat());
        }
        bytes
    }

    /// Adds the keys that another node has [exported](Self::export). A key that is already known keeps its expiry.
    pub fn merge(&self, mut bytes: &[u8], now: Instant) {
        let mut next = || {
            let (name, rest) = bytes.split_first_chunk()?;
            let (secret, rest) = rest.split_first_chunk()?;
            let (seconds, rest) = rest.split_first_chunk()?;
            bytes = rest;
            let remaining = Duration::from_secs(u32::from_be_bytes(*seconds).into());
            Some(Key {
                name: *name,
                secret: *secret,
                expires: now + remaining.min(KEY_LIFETIME),
            })
        };
        let mut keys = self.keys.write();
        for key in std::iter::from_fn(&mut next).take(KEYS_MAX) {
            keys.add(key, now);
        }
    }

    /// The key for new tickets, after a rotation if one is due. `None` if the system has no random numbers.
    fn current(&self, now: Instant) -> Option<Key> {
        let valid = |keys: &Keys| keys.current.filter(|(_, until)| now < *until);
        if let Some((key, _)) = valid(&self.keys.read()) {
            return Some(key);
        }
        let mut keys = self.keys.write();
        if valid(&keys).is_none() {
            let key = Key {
                name: random()?,
                secret: random()?,
                expires: now + KEY_LIFETIME,
            };
            keys.current = Some((key, now + ROTATE_AFTER));
            keys.add(key, now);
        }
        keys.current.map(|(key, _)| key)
    }

    /// A ticket is the key's name, a nonce, and the encrypted session.
    fn seal(&self, session: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (key, nonce) = (self.current(now)?, random::<NONCE_LEN>()?);
        let mut sealed = session.to_vec();
        key.cipher()?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(key.name),
                &mut sealed,
            )
            .ok()?;
        Some([&key.name[..], &nonce, &sealed].concat())
    }

    fn open(&self, ticket: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (name, rest): (&Name, _) = ticket.split_first_chunk()?;
        let (nonce, sealed) = rest.split_first_chunk()?;
        let is_it = |key: &&Key| key.name == *name && key.expires > now;
        let key = *self.keys.read().known.iter().find(is_it)?;
        let (nonce, mut sealed) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
        let session = key
            .cipher()?
            .open_in_place(nonce, Aad::from(name), &mut sealed);
        session.ok().map(|session| session.to_vec())
    }
}

impl Keys {
    fn add(&mut self, key: Key, now: Instant) {
        if self.known.iter().all(|known| known.name != key.name) {
            let at = self
                .known
                .partition_point(|known| known.expires > key.expires);
            self.known.insert(at, key);
        }
        let live = self.known.partition_point(|known| known.expires > now);
        self.known.truncate(live.min(KEYS_MAX));
    }
}

impl Key {
    fn cipher(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&CHACHA20_POLY1305, &self.secret)
            .ok()
            .map(LessSafeKey::new)
    }
}

fn random<const BYTES: usize>() -> Option<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

impl ProducesTickets for TicketKeys {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        TICKET_LIFETIME.as_secs() as u32
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.seal(plain, Instant::now())
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.open(cipher, Instant::now())
    }
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKeys")
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn another_node_opens_a_ticket_once_it_has_the_key() {
        let (issuer, other) = (TicketKeys::default(), TicketKeys::default());
        let now = Instant::now();
        let ticket = issuer.seal(b"session", now).unwrap();
        assert_eq!(other.open(&ticket, now), None);
        other.merge(&issuer.export(now), now);
        assert_eq!(other.open(&ticket, now).unwrap(), b"session");
        for at in 0..ticket.len() {
            let mut changed = ticket.clone();
            changed[at] ^= 1;
            assert_eq!(other.open(&changed, now), None);
            assert_eq!(other.open(&ticket[..at], now), None);
        }
    }

    #[test]
    fn keys_rotate_and_exchanges_do_not_prolong_them() {
        let (issuer, other) = (TicketKeys::default(), TicketKeys::default());
        let start = Instant::now();
        let first = issuer.seal(b"session", start).unwrap();
        let later = issuer.seal(b"session", start + ROTATE_AFTER).unwrap();
        assert_ne!(first[..size_of::<Name>()], later[..size_of::<Name>()]);
        let before = start + KEY_LIFETIME - SECOND * 60;
        other.merge(&issuer.export(before), before);
        issuer.merge(&other.export(before), before + SECOND * 30);
        for keys in [&issuer, &other] {
            assert!(keys.open(&first, before).is_some());
            assert!(keys.open(&first, start + KEY_LIFETIME).is_none());
            assert!(keys.open(&later, start + KEY_LIFETIME).is_some());
        }
    }

    #[test]
    fn what_another_node_sends_is_bounded() {
        let (keys, now) = (TicketKeys::default(), Instant::now());
        for _ in 0..2 {
            let key = |_| [&random::<48>().unwrap()[..], &[0xff; 4]].concat();
            let mut bytes: Vec<u8> = (0..KEYS_MAX).flat_map(key).collect();
            bytes.extend(b"incomplete");
            keys.merge(&bytes, now);
        }
        let known = &keys.keys.read().known;
        assert_eq!(known.len(), KEYS_MAX);
        assert!(known.iter().all(|key| key.expires <= now + KEY_LIFETIME));
    }
}
