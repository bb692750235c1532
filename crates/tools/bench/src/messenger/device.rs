//! The devices: each logs in with a token, requests its chat list, sends messages on demand, and marks those of others as read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, bail};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use hmac::{Hmac, Mac as _};
use magpie_client::{Client, Incoming, Options};
use magpie_codec::{Disconnect, DisconnectProperties, QoS, Text, TopicName};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::model::{CHATS_PER_USER, Chat, Model};

const CHATS: &str = "$chats/";
const PAYLOAD_BYTES: usize = 100;
const TOKEN_VALID_S: i64 = 86_400;
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Sessions outlive a failover, but need no clean-up after a run that was killed.
const SESSION_EXPIRY_S: u32 = 120;
const DISCONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The messages that wait for a device. Further ones are not sent.
const WAITING_MAX: usize = 16;

/// Where and how clients connect.
pub(super) struct Login {
    pub(super) hosts: Vec<(String, u16)>,
    pub(super) secret: String,
}

pub(super) struct Devices {
    shared: Arc<Shared>,
    running: Mutex<(Vec<mpsc::Sender<Chat>>, JoinSet<()>)>,
}

struct Shared {
    model: Arc<Model>,
    login: Arc<Login>,
    is_durable: bool,
    counts: Counts,
    last_failure: Mutex<Option<String>>,
    stop: CancellationToken,
}

/// The running totals of all devices.
#[derive(Default)]
pub(super) struct Counts {
    /// The devices that have had their list.
    pub(super) listed: AtomicU64,
    lists_refused: AtomicU64,
    connects_failed: AtomicU64,
    connections_lost: AtomicU64,
    sent: AtomicU64,
    sending: AtomicU64,
    acknowledged: AtomicU64,
    /// One delivery for each other online member of each acknowledged message.
    expected: AtomicU64,
    delivered: AtomicU64,
    marked: AtomicU64,
    marks_refused: AtomicU64,
}

/// The final counts.
#[derive(Debug, Default, Serialize)]
pub(super) struct Totals {
    pub(super) connects_failed: u64,
    pub(super) connections_lost: u64,
    pub(super) lists_refused: u64,
    pub(super) acknowledged: u64,
    /// Messages that were refused, or whose device had no connection.
    pub(super) unacknowledged: u64,
    pub(super) delivered: u64,
    pub(super) missing: u64,
    pub(super) marked: u64,
    pub(super) marks_refused: u64,
    pub(super) last_failure: Option<String>,
}

/// The fields of an answer or a notice on `$chats/` that a device looks at.
#[derive(Deserialize)]
struct Answer {
    chats: Option<Vec<IgnoredAny>>,
    event: Option<IgnoredAny>,
    error: Option<String>,
}

struct Device {
    shared: Arc<Shared>,
    name: String,
    host: usize,
    to_send: mpsc::Receiver<Chat>,
    has_connected: bool,
    has_listed: bool,
}

impl Login {
    fn options(&self, host: usize, user: &str) -> anyhow::Result<Options> {
        let (host, port) = self.hosts[host % self.hosts.len()].clone();
        let mut options = Options::new(host, port);
        options.client_id = Text::try_from(user)?;
        options.username = Some(options.client_id.clone());
        options.password = Some(self.token(user)?.into());
        let user_properties = &mut options.properties.user_properties;
        user_properties.push((Text::from_static("magpie-want"), Text::from_static("id")));
        Ok(options)
    }

    fn token(&self, user: &str) -> anyhow::Result<String> {
        let claims =
            json!({ "sub": user, "exp": jiff::Timestamp::now().as_second() + TOKEN_VALID_S });
        let parts = [json!({ "alg": "HS256", "typ": "JWT" }), claims];
        let signed = parts
            .map(|it| BASE64_URL_SAFE_NO_PAD.encode(it.to_string()))
            .join(".");
        let mac =
            Hmac::<sha2::Sha256>::new_from_slice(self.secret.as_bytes())?.chain_update(&signed);
        Ok(format!(
            "{signed}.{}",
            BASE64_URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes())
        ))
    }

    /// Connects the client that measures acknowledgements, to the first host. Also returns its topic.
    pub(super) async fn probe(&self, model: &Model) -> anyhow::Result<(Client, TopicName)> {
        let (user, topic) = model.probe();
        let client = Box::pin(Client::connect(self.options(0, &user)?)).await;
        if let Err(magpie_client::Error::Decode(_)) = client {
            bail!("the first of --hosts does not answer in MQTT: name a node's MQTT port");
        }
        let client = client.context("cannot log in with a token: check --hosts, and that --jwt-secret-file has the secret of auth.jwt_secret_file")?;
        Ok((client, TopicName::try_from(topic)?))
    }
}

impl Devices {
    pub(super) fn new(model: Arc<Model>, login: Arc<Login>, is_durable: bool) -> Self {
        let shared = Shared {
            model,
            login,
            is_durable,
            counts: Counts::default(),
            last_failure: Mutex::default(),
            stop: CancellationToken::new(),
        };
        Self {
            shared: Arc::new(shared),
            running: Mutex::default(),
        }
    }

    pub(super) fn counts(&self) -> &Counts {
        &self.shared.counts
    }

    /// Starts all devices at once.
    pub(super) fn connect(&self) {
        let (senders, tasks) = &mut *self.running.lock();
        for number in 0..self.shared.model.online {
            let (sender, to_send) = mpsc::channel(WAITING_MAX);
            let device = Device {
                shared: Arc::clone(&self.shared),
                name: Model::name(self.shared.model.user_of(number)),
                host: number as usize,
                to_send,
                has_connected: false,
                has_listed: false,
            };
            senders.push(sender);
            tasks.spawn(device.run());
        }
    }

    /// Has a device send the message with this number. Devices and chats are chosen evenly, and alike in each run.
    pub(super) fn send(&self, number: u64) {
        let (model, mixed) = (
            &self.shared.model,
            number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16,
        );
        let device = (mixed % u64::from(model.online)) as u32;
        let chat = model.chat(
            model.user_of(device),
            (number % u64::from(CHATS_PER_USER)) as u32,
        );
        let Counts { sent, sending, .. } = &self.shared.counts;
        sent.fetch_add(1, Relaxed);
        sending.fetch_add(1, Relaxed);
        if self.running.lock().0[device as usize]
            .try_send(chat)
            .is_err()
        {
            sending.fetch_sub(1, Relaxed);
        }
    }

    /// Adds the last failure of a device to an error.
    pub(super) fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        match &*self.shared.last_failure.lock() {
            Some(last) => anyhow::anyhow!("{error}; the last failure: {last}"),
            None => error,
        }
    }

    pub(super) fn totals(&self) -> Totals {
        let counts = self.counts();
        Totals {
            connects_failed: counts.connects_failed.load(Relaxed),
            connections_lost: counts.connections_lost.load(Relaxed),
            lists_refused: counts.lists_refused.load(Relaxed),
            acknowledged: counts.acknowledged.load(Relaxed),
            unacknowledged: counts
                .sent
                .load(Relaxed)
                .saturating_sub(counts.acknowledged.load(Relaxed)),
            delivered: counts.delivered.load(Relaxed),
            missing: counts
                .expected
                .load(Relaxed)
                .saturating_sub(counts.delivered.load(Relaxed)),
            marked: counts.marked.load(Relaxed),
            marks_refused: counts.marks_refused.load(Relaxed),
            last_failure: self.shared.last_failure.lock().clone(),
        }
    }

    pub(super) async fn disconnect(self) {
        self.shared.stop.cancel();
        let (_senders, tasks) = self.running.into_inner();
        let _ = timeout(DISCONNECT_WITHIN, tasks.join_all()).await;
    }
}

impl Counts {
    /// The marks that are answered, and how many that will be.
    pub(super) fn settled(&self) -> (u64, u64) {
        let all = self.sending.load(Relaxed) + self.expected.load(Relaxed);
        (
            self.marked.load(Relaxed) + self.marks_refused.load(Relaxed),
            all,
        )
    }
}

impl Shared {
    fn fail(&self, count: &AtomicU64, error: impl ToString) {
        count.fetch_add(1, Relaxed);
        *self.last_failure.lock() = Some(error.to_string());
    }
}

impl Device {
    async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let (stop, counts) = (&shared.stop, &shared.counts);
        while let Some(connected) = stop.run_until_cancelled(self.connect()).await {
            match connected {
                Ok(mut client) => match stop.run_until_cancelled(self.chat(&mut client)).await {
                    Some(Err(error)) => shared.fail(&counts.connections_lost, error),
                    Some(Ok(())) | None => return end_session(client).await,
                },
                Err(error) => shared.fail(&counts.connects_failed, error),
            }
            self.host += 1;
            stop.run_until_cancelled(sleep(RETRY_AFTER)).await;
        }
    }

    async fn connect(&mut self) -> anyhow::Result<Client> {
        let mut options = self.shared.login.options(self.host, &self.name)?;
        if self.shared.is_durable {
            options.clean_start = !self.has_connected;
            options.properties.session_expiry_interval_s = SESSION_EXPIRY_S;
        }
        let client = Box::pin(Client::connect(options)).await?;
        self.has_connected = true;
        Ok(client)
    }

    /// Returns when the connection fails, or the run ends.
    async fn chat(&mut self, client: &mut Client) -> anyhow::Result<()> {
        request(client, "", String::new()).await?;
        loop {
            tokio::select! {
                incoming = client.next() => self.receive(client, incoming?).await?,
                chat = self.to_send.recv() => match chat {
                    Some(chat) => self.send(client, chat),
                    None => return Ok(()),
                },
            }
        }
    }

    /// The payload begins with the sender's name, so that the sender knows its own message.
    fn send(&self, client: &Client, chat: Chat) {
        let (shared, handle) = (Arc::clone(&self.shared), client.handle().clone());
        let payload = format!("{:PAYLOAD_BYTES$}", self.name);
        tokio::spawn(async move {
            let counts = &shared.counts;
            match handle
                .publish(chat.topic.as_str(), payload, QoS::AtLeastOnce, false, None)
                .await
            {
                Ok(_) => {
                    let online = chat
                        .members
                        .iter()
                        .filter(|it| shared.model.is_online(**it));
                    counts
                        .expected
                        .fetch_add(online.count() as u64 - 1, Relaxed);
                    counts.acknowledged.fetch_add(1, Relaxed);
                }
                Err(error) => *shared.last_failure.lock() = Some(error.to_string()),
            }
            counts.sending.fetch_sub(1, Relaxed);
        });
    }

    async fn receive(&mut self, client: &Client, incoming: Incoming) -> anyhow::Result<()> {
        let (shared, counts) = (&self.shared, &self.shared.counts);
        let Some(chat) = incoming.topic.as_str().strip_prefix(CHATS) else {
            if incoming.payload.trim_ascii_end() == self.name.as_bytes() {
                return Ok(());
            }
            counts
                .delivered
                .fetch_add(u64::from(!incoming.dup), Relaxed);
            let mut properties = incoming
                .properties
                .iter()
                .flat_map(|it| it.user_properties.iter());
            let (_, id) = properties
                .find(|(name, _)| **name == *"magpie-id")
                .context("a message has no id")?;
            return request(
                client,
                incoming.topic.as_str(),
                json!({ "read": id.as_str() }).to_string(),
            )
            .await;
        };
        let answer: Answer = serde_json::from_slice(&incoming.payload)?;
        match (answer.error, answer.chats) {
            _ if answer.event.is_some() => {}
            (Some(error), _) if chat.is_empty() => {
                shared.fail(&counts.lists_refused, error);
                sleep(RETRY_AFTER).await;
                request(client, "", String::new()).await?;
            }
            (Some(error), _) => shared.fail(&counts.marks_refused, error),
            (None, Some(rows)) if rows.len() < CHATS_PER_USER as usize => {
                bail!(
                    "the list of {} has {} chats instead of {CHATS_PER_USER}",
                    self.name,
                    rows.len()
                )
            }
            (None, Some(_)) => {
                let is_first = !std::mem::replace(&mut self.has_listed, true);
                counts.listed.fetch_add(is_first.into(), Relaxed);
            }
            (None, None) => drop(counts.marked.fetch_add(1, Relaxed)),
        }
        Ok(())
    }
}

async fn request(client: &Client, chat: &str, body: String) -> anyhow::Result<()> {
    let topic = format!("{CHATS}{chat}");
    client
        .publish_queued(topic.as_str(), body, QoS::AtMostOnce, false, None)
        .await?;
    Ok(())
}

async fn end_session(client: Client) {
    let properties = DisconnectProperties {
        session_expiry_interval_s: Some(0),
        ..DisconnectProperties::default()
    };
    let disconnect = Disconnect {
        properties: Some(Box::new(properties)),
        ..Disconnect::default()
    };
    // Otherwise the session expires.
    let _ = client.disconnect_with(disconnect).await;
}
