//! `magpie sub --remove-retained`: clears each retained message by publishing an empty one with RETAIN to its topic.

use std::collections::VecDeque;

use magpie_client::{Error, Handle};
use magpie_codec::{QoS, TopicName};
use tokio::task::JoinSet;

/// The topics to clear. They queue here instead of blocking the receive loop: the client reads no acknowledgements while received messages wait to be
/// taken, so blocking would deadlock.
pub(super) struct Remover {
    client: Handle,
    waiting: VecDeque<TopicName>,
    running: JoinSet<(TopicName, Result<(), Error>)>,
    /// The maximum number of publishes in flight.
    running_max: usize,
}

impl Remover {
    pub(super) fn new(client: Handle, running_max: u16) -> Self {
        Self {
            client,
            waiting: VecDeque::new(),
            running: JoinSet::new(),
            running_max: running_max.max(1).into(),
        }
    }

    pub(super) fn add(&mut self, topic: TopicName) {
        self.waiting.push_back(topic);
        self.start();
    }

    pub(super) fn is_done(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits for the next acknowledgement, and returns the topic and the error if clearing failed. Cancel safe.
    pub(super) async fn next_refused(&mut self) -> Option<(TopicName, Error)> {
        let Some(done) = self.running.join_next().await else {
            return std::future::pending().await;
        };
        self.start();
        match done {
            Ok((topic, Err(error))) => Some((topic, error)),
            _ => None,
        }
    }

    fn start(&mut self) {
        while self.running.len() < self.running_max
            && let Some(topic) = self.waiting.pop_front()
        {
            let client = self.client.clone();
            self.running.spawn(async move {
                let cleared = client.publish(topic.clone(), "", QoS::AtLeastOnce, true, None);
                let cleared = cleared.await.map(drop);
                (topic, cleared)
            });
        }
    }
}
