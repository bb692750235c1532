//! The chats that this node's clients watch. The node keeps the members of each, and tells its watchers how they change.
//!
//! Markers and typing arrive as notices from all nodes. A notice of a membership, or the loss of a chat's notices, makes the node read the members
//! again, so their order does not matter. Presence is polled. A watcher that misses notices finds its channel closed.

mod member_rate;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use magpie_cluster::{ChatActivity, Cluster, WantedTexts};
use magpie_codec::{Text, TopicFilter, TopicName};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use self::roster::{Batch, Members, Notices};
use self::roster::{MEMBERS_MAX, Roster};
use crate::delivery::history::{Failure, unavailable};
use crate::task;

/// The interval at which the other nodes are asked for presence, and for lost notices.
const POLL_EVERY: Duration = Duration::from_secs(2);
/// The least interval between the reads of one chat's members.
const READ_EVERY: Duration = Duration::from_millis(100);
/// The least interval between searches for the chats that have lost notices.
const RECOVER_EVERY: Duration = Duration::from_secs(1);
/// The most concurrent reads of members.
const READS_MAX: usize = 32;

/// This node's watched chats.
pub(crate) struct Watches {
    cluster: Cluster,
    chats: Mutex<BTreeMap<TopicName, Arc<Chat>>>,
    reads: Semaphore,
    is_used: Notify,
    has_lost: Notify,
}

struct Chat {
    topic: TopicName,
    roster: Mutex<Roster>,
    /// When the last successful read of the members began. It is locked during a read.
    read_at: tokio::sync::Mutex<Option<Instant>>,
}

impl Watches {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            chats: Mutex::default(),
            reads: Semaphore::new(READS_MAX),
            is_used: Notify::new(),
            has_lost: Notify::new(),
        }
    }

    /// Returns the current members, and the notices of all later changes.
    pub(super) async fn watch(&self, topic: &TopicName) -> Result<(Members, Notices), Failure> {
        // The chat is registered before the read, so that no change is missed.
        let chat = Arc::clone(self.chats.lock().entry(topic.compact()).or_insert_with_key(
            |topic| {
                Arc::new(Chat {
                    topic: topic.clone(),
                    roster: Mutex::new(Roster::new(&self.cluster, topic)),
                    read_at: Default::default(),
                })
            },
        ));
        self.is_used.notify_one();
        let paused_until = chat.roster.lock().paused_until;
        tokio::time::sleep_until(paused_until).await;
        self.read(&chat).await?;
        Ok(chat.roster.lock().watch())
    }

    /// Passes on what members have done.
    pub(crate) fn handle(self: &Arc<Self>, all: Vec<ChatActivity>) {
        let mut by_chat = BTreeMap::<_, (_, Vec<_>)>::new();
        let chats = self.chats.lock();
        for activity in all {
            if let Some((topic, chat)) = chats.get_key_value(&activity.chat) {
                let entry = by_chat.entry(topic.clone());
                entry
                    .or_insert_with(|| (Arc::clone(chat), Vec::new()))
                    .1
                    .push(activity);
            }
        }
        drop(chats);
        for (chat, activity) in by_chat.into_values() {
            if chat.roster.lock().handle(activity) {
                self.read_soon(chat);
            }
        }
    }

    /// Makes up for lost notices.
    pub(crate) fn handle_loss(&self) {
        self.has_lost.notify_one();
    }

    /// Reads the chats again that have lost notices. Losses during a search share the next one.
    async fn recover(self: &Arc<Self>) {
        loop {
            self.has_lost.notified().await;
            let began = Instant::now();
            let watched = || self.chats.lock().keys().cloned().collect();
            let missed = self.cluster.memberships.notices.take_missed(watched).await;
            magpie_failpoint::case!("notices of a watched chat are lost", !missed.is_empty());
            for topic in missed {
                let chat = self.chats.lock().get(&topic).cloned();
                if let Some(chat) = chat {
                    self.read_soon(chat);
                }
            }
            tokio::time::sleep_until(began + RECOVER_EVERY).await;
        }
    }

    /// Polls the other nodes while any chat is watched, and forgets the chats that no longer are.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let gauge = magpie_metrics::CHATS_WATCHED.handle();
        let polling = async {
            loop {
                let chats = self.all();
                gauge.set(chats.len() as f64);
                if chats.is_empty() {
                    self.is_used.notified().await;
                    continue;
                }
                let deferred = chats.iter().flat_map(|it| it.roster.lock().take_deferred());
                self.handle(deferred.collect());
                let users =
                    BTreeSet::from_iter(chats.iter().flat_map(|it| it.roster.lock().users()));
                let online = self.presence(users.into_iter().collect()).await;
                chats
                    .into_iter()
                    .for_each(|it| it.roster.lock().set_presence(&online));
                tokio::time::sleep(POLL_EVERY).await;
                self.chats
                    .lock()
                    .retain(|_, it| Arc::strong_count(it) > 1 || it.roster.lock().is_watched());
            }
        };
        stop.run_until_cancelled(join(polling, self.recover()))
            .await;
    }

    fn all(&self) -> Vec<Arc<Chat>> {
        self.chats.lock().values().cloned().collect()
    }

    /// Without `cluster.chat_presence`, it only checks for lost notices.
    async fn presence(&self, mut users: Vec<Text>) -> BTreeMap<Text, Option<bool>> {
        let notices = &self.cluster.memberships.notices;
        users.retain(|_| notices.shows_presence());
        let online = notices.presence(&users).await;
        users.into_iter().zip(online).collect()
    }

    fn read_soon(self: &Arc<Self>, chat: Arc<Chat>) {
        if std::mem::replace(&mut chat.roster.lock().is_outdated, true) {
            return;
        }
        let this = Arc::clone(self);
        task::spawn(async move {
            // A change from now on needs another read, unless this one waits for it anyway.
            drop(chat.read_at.lock().await);
            chat.roster.lock().is_outdated = false;
            if this.read(&chat).await.is_err() {
                chat.roster.lock().end_watches();
            }
        });
    }

    /// Returns once the roster has a read that began after this call.
    async fn read(&self, chat: &Chat) -> Result<(), Failure> {
        let asked = Instant::now();
        let mut read_at = chat.read_at.lock().await;
        if let Some(last) = *read_at {
            if last > asked {
                return Ok(());
            }
            tokio::time::sleep_until(last + READ_EVERY).await;
        }
        let slot = self.reads.acquire().await;
        let (began, filter) = (Instant::now(), TopicFilter::from(chat.topic.clone()));
        let members = self
            .cluster
            .memberships
            .of_filter(&filter, "", MEMBERS_MAX + 1, WantedTexts::None)
            .await;
        let members = members.map_err(unavailable)?;
        drop(slot);
        let new = chat.roster.lock().new_users(&members);
        let shows_presence = self.cluster.memberships.notices.shows_presence();
        chat.roster.lock().shows_presence = shows_presence;
        let online = match new.is_empty() || !shows_presence {
            true => BTreeMap::new(),
            false => self.presence(new).await,
        };
        chat.roster.lock().replace(members, &online);
        *read_at = Some(began);
        Ok(())
    }
}
