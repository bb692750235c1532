//! A publisher and a subscriber on each node, and the account of what is owed.

use std::collections::HashSet;
use std::time::Duration;

use magpie_client::{Client, Options};
use magpie_codec::{ProtocolVersion, QoS};
use magpie_tests::Cluster;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Without a message for so long, the rest counts as lost.
const HEARD_WITHIN: Duration = Duration::from_secs(20);

/// Runs until it is ended.
pub(super) struct Load {
    stop: CancellationToken,
    /// What subscribers are to hear, once that is known.
    owed: watch::Sender<Option<HashSet<String>>>,
    publishers: Vec<JoinHandle<Vec<String>>>,
    subscribers: Vec<JoinHandle<Heard>>,
}

/// What came of it.
pub(super) struct Account {
    /// Per node: the payloads that were acknowledged to its publisher.
    pub(super) acknowledged: Vec<Vec<String>>,
    /// Per node: what its subscriber heard.
    pub(super) heard: Vec<Heard>,
}

pub(super) struct Heard {
    payloads: HashSet<String>,
    /// Whether the connection held until the end.
    pub(super) is_whole: bool,
}

impl Load {
    /// Begins when every subscriber has its SUBACK.
    pub(super) async fn start(cluster: &Cluster, name: &str) -> Self {
        let stop = CancellationToken::new();
        let owed = watch::Sender::new(None);
        let mut subscribers = Vec::new();
        for node in &cluster.nodes {
            let client = node.client(ProtocolVersion::V5).await;
            client
                .subscribe(format!("load/{name}/#"), QoS::AtLeastOnce)
                .await
                .unwrap();
            subscribers.push(tokio::spawn(listen(client, owed.subscribe())));
        }
        let publishers = cluster.nodes.iter().enumerate().map(|(number, node)| {
            let topic = format!("load/{name}/{number}");
            tokio::spawn(publish(
                node.options(ProtocolVersion::V5),
                topic,
                stop.clone(),
            ))
        });
        Self {
            publishers: publishers.collect(),
            subscribers,
            stop,
            owed,
        }
    }

    /// Stops publishing, and waits for what is under way.
    pub(super) async fn end(self) -> Account {
        self.stop.cancel();
        let mut acknowledged = Vec::new();
        for publisher in self.publishers {
            acknowledged.push(publisher.await.unwrap());
        }
        let owed = acknowledged.iter().flatten().cloned().collect();
        self.owed.send_replace(Some(owed));
        let mut heard = Vec::new();
        for subscriber in self.subscribers {
            heard.push(subscriber.await.unwrap());
        }
        Account {
            acknowledged,
            heard,
        }
    }
}

impl Account {
    /// Whoever was there all the time heard everything that was acknowledged, to whichever publisher.
    pub(super) fn check(&self) {
        for (number, heard) in self
            .heard
            .iter()
            .enumerate()
            .filter(|(_, heard)| heard.is_whole)
        {
            let missing: Vec<&String> = self
                .acknowledged
                .iter()
                .flatten()
                .filter(|payload| !heard.payloads.contains(*payload))
                .collect();
            assert!(
                missing.is_empty(),
                "the subscriber on node {number} misses {}: {:?}",
                missing.len(),
                &missing[..missing.len().min(5)]
            );
        }
    }
}

/// One message after the other; a lost connection is made anew, and what was not acknowledged is not counted.
async fn publish(options: Options, topic: String, stop: CancellationToken) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let mut number = 0;
    while !stop.is_cancelled() {
        let Ok(client) = Client::connect(options.clone()).await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        while !stop.is_cancelled() {
            number += 1;
            let payload = format!("{topic} {number}");
            match client
                .publish(
                    format!("{topic}/{}", number % 20),
                    payload.clone(),
                    QoS::AtLeastOnce,
                    false,
                    None,
                )
                .await
            {
                Ok(_) => acknowledged.push(payload),
                Err(magpie_client::Error::Rejected { .. }) => {
                    sleep(Duration::from_millis(50)).await
                }
                Err(_) => break,
            }
        }
    }
    acknowledged
}

/// Hears what comes until it has all that is owed, or nothing more comes of that.
async fn listen(mut client: Client, mut owed: watch::Receiver<Option<HashSet<String>>>) -> Heard {
    let mut payloads = HashSet::new();
    let mut missing: Option<HashSet<String>> = None;
    let is_whole = loop {
        if missing.as_ref().is_some_and(HashSet::is_empty) {
            break true;
        }
        tokio::select! {
            next = client.next() => {
                let Ok(message) = next else {
                    break false;
                };
                let payload = String::from_utf8_lossy(&message.payload).into_owned();
                if let Some(missing) = &mut missing {
                    missing.remove(&payload);
                }
                payloads.insert(payload);
            }
            Ok(owed) = owed.wait_for(Option::is_some), if missing.is_none() => {
                let owed = owed.iter().flatten();
                let owed = owed.filter(|payload| !payloads.contains(*payload));
                missing = Some(owed.cloned().collect());
            }
            () = sleep(HEARD_WITHIN), if missing.is_some() => break true,
        }
    };
    Heard { payloads, is_whole }
}
