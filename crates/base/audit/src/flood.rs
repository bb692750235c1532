//! Rate limiting for refusals: the first is logged, similar ones are counted for ten seconds, and then the count is logged.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use hashbrown::HashMap;

use crate::event::cut;
use crate::{Refusal, What};

/// How long similar refusals are counted together.
const WINDOW: Duration = Duration::from_secs(10);
/// The most keys that are tracked. Further refusals are grouped by operation, reason and listener only.
const KINDS_MAX: usize = 1024;

/// The recent refusals.
#[derive(Default)]
pub(crate) struct Flood {
    recent: HashMap<Key, Recent, RandomState>,
}

/// Groups similar refusals. The topic is not part of it, since a client can vary that at will.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    what: What,
    why: &'static str,
    listener: Option<Box<str>>,
    /// `None` beyond [`KINDS_MAX`].
    who: Option<Who>,
}

#[derive(PartialEq, Eq, Hash)]
struct Who {
    client: Box<str>,
    user: Option<Box<str>>,
    address: Option<IpAddr>,
    certificate: Option<Box<str>>,
}

struct Recent {
    since: Instant,
    /// Not counting the first.
    repeated: u64,
    topic: Option<Box<str>>,
    remote: Option<SocketAddr>,
}

/// A group of similar refusals.
pub(crate) struct Repeated {
    key: Key,
    recent: Recent,
}

impl Flood {
    /// Returns whether the refusal is to be logged; otherwise it is counted.
    pub(crate) fn admit(&mut self, refusal: &Refusal<'_>, now: Instant) -> bool {
        let mut key = Key::of(refusal);
        if self.recent.len() >= KINDS_MAX && !self.recent.contains_key(&key) {
            key.who = None;
        }
        let remote = key.who.as_ref().and(refusal.remote);
        let mut is_new = false;
        let recent = self.recent.entry(key).or_insert_with(|| {
            is_new = true;
            Recent {
                since: now,
                repeated: 0,
                topic: None,
                remote,
            }
        });
        if !is_new {
            recent.repeated += 1;
            recent.topic = refusal.topic.map(|topic| cut(topic).into());
        }
        is_new
    }

    /// Removes the groups whose window has ended. Returns those with repetitions, and their counts.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<(Repeated, u64)> {
        let over = self
            .recent
            .extract_if(|_, recent| now.saturating_duration_since(recent.since) >= WINDOW);
        over.filter(|(_, recent)| recent.repeated > 0)
            .map(|(key, recent)| {
                let times = recent.repeated;
                (Repeated { key, recent }, times)
            })
            .collect()
    }
}

impl Key {
    fn of(refusal: &Refusal<'_>) -> Self {
        Self {
            what: refusal.what,
            why: refusal.why,
            listener: refusal.listener.map(Box::from),
            who: Some(Who {
                client: cut(refusal.client).into(),
                user: refusal.user.map(|user| cut(user).into()),
                address: refusal.remote.map(|remote| remote.ip()),
                certificate: refusal.certificate.map(|it| cut(it).into()),
            }),
        }
    }
}

impl Repeated {
    /// The group's last refusal.
    pub(crate) fn as_refusal(&self) -> Refusal<'_> {
        let who = self.key.who.as_ref();
        Refusal {
            what: self.key.what,
            why: self.key.why,
            client: who.map_or("", |who| &who.client),
            user: who.and_then(|who| who.user.as_deref()),
            remote: self.recent.remote,
            listener: self.key.listener.as_deref(),
            topic: self.recent.topic.as_deref(),
            certificate: who.and_then(|who| who.certificate.as_deref()),
        }
    }
}
