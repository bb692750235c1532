//! `magpie bench offline`: queues messages for offline sessions, and measures how fast they are delivered when all reconnect.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::BytesMut;
use clap::Args;
use magpie_client_tools::parse_qos;
use magpie_codec::{PacketType, QoS, TopicName};
use magpie_terminal::Interrupt;
use serde::Serialize;
use tokio::task::JoinSet;

use super::frame::{Incoming, PublishFrames, next_frame, put_ack};
use super::load::or_note;
use super::parse_duration;
use super::process::{Usage, usage_of_all};
use super::progress::show_progress;
use super::report::{early_end, mib};
use super::sequence::Sequence;
use super::stamp::Stamp;
use super::target::{DISCONNECT, Established, Lifetime, Target, TargetArgs};

/// Leave, be written to, come back.
#[derive(Args, Debug)]
pub(crate) struct OfflineArgs {
    /// Number of offline persistent sessions
    #[arg(long, default_value_t = 200, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    sessions: u32,
    /// Messages queued for each session
    #[arg(long, default_value_t = 500, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    messages: u32,
    /// Use one topic for all sessions, so that every message is queued for all of them. By default, each has its own topic
    #[arg(long)]
    group: bool,
    /// QoS of messages and subscriptions, 1 or 2
    #[arg(short = 'q', long, default_value = "1", value_parser = parse_qos)]
    qos: QoS,
    /// Payload size in bytes, at least 16
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(16..))]
    size: u32,
    /// Maximum number of unacknowledged messages per publisher
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    window: u16,
    /// Maximum number of concurrent connection attempts
    #[arg(long, default_value_t = 100, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    connecting: u16,
    /// Timeout for receiving the queued messages
    #[arg(long, default_value = "120s", value_parser = parse_duration)]
    patience: Duration,
    #[command(flatten)]
    pub(super) target: TargetArgs,
}

/// The result of a run.
#[derive(Debug, Serialize)]
pub(super) struct OfflineReport {
    scenario: &'static str,
    sessions: u32,
    messages: u32,
    group: bool,
    qos: u8,
    payload_bytes: u32,
    /// A signal ended the run early; the figures cover the time until then.
    interrupted: bool,
    /// The error that ended the run; the figures cover the time until then, and nothing counts as missing.
    pub(super) failure: Option<String>,
    published: u64,
    published_per_s: f64,
    drained: u64,
    /// From the first CONNECT of the return until the last message.
    drained_s: f64,
    drained_per_s: f64,
    missing: u64,
    duplicates: u64,
    out_of_order: u64,
    /// Sessions that the server did not know any more.
    lost_sessions: usize,
    servers: Option<Servers>,
}

/// The resources that the servers' processes used during the measurement.
#[derive(Clone, Copy, Debug, Serialize)]
struct Servers {
    /// From the first subscription to the last of the sessions' goodbyes.
    resident_bytes_per_session: f64,
    cpu_us_per_published: f64,
    cpu_us_per_drained: f64,
    /// By all of them together, while it was published.
    disk_bytes_per_published: f64,
    resident_bytes: u64,
}

/// The observations of one session after it reconnected.
struct Back {
    session_present: bool,
    sequence: Sequence,
}

impl OfflineArgs {
    /// Runs the bench, until it is done, interrupted or loses a connection, and ends the sessions that it made.
    ///
    /// # Errors
    /// When the sessions cannot be made.
    pub(super) async fn bench(&self, interrupt: &Interrupt) -> anyhow::Result<OfflineReport> {
        if self.qos == QoS::AtMostOnce {
            bail!("QoS 0 messages are not queued for offline sessions: use -q 1 or -q 2");
        }
        let target = Arc::new(Target::new(&self.target).await?);
        let outcome = self.measure(&target, interrupt).await;
        let sessions = (0..self.sessions).map(|session| {
            let host = target.any_host(session as usize);
            (host, session.to_string())
        });
        target.forget_all(sessions, self.connecting.into()).await;
        outcome
    }

    async fn measure(
        &self,
        target: &Arc<Target>,
        interrupt: &Interrupt,
    ) -> anyhow::Result<OfflineReport> {
        let usage = || usage_of_all(&self.target.pids);
        let before = usage()?;
        tokio::select! {
            left = self.leave(target) => left?,
            () = interrupt.wait() => bail!("interrupted while sessions subscribed: nothing was measured"),
        }
        let away = usage()?;
        let started = Instant::now();
        let published = Arc::new(AtomicU64::new(0));
        let mut failure = tokio::select! {
            all = self.publish(target, &published) => all.err(),
            () = interrupt.wait() => None,
        };
        let published_s = started.elapsed().as_secs_f64();
        let waiting = or_note(usage(), &mut failure).flatten();
        let started = Instant::now();
        let backs = if interrupt.is_asked() || failure.is_some() {
            Vec::new()
        } else {
            self.come_back(target, interrupt, &mut failure).await
        };
        let drained_s = started.elapsed().as_secs_f64();
        let after = or_note(usage(), &mut failure).flatten();
        let interrupted = interrupt.is_asked();
        let expected = u64::from(self.messages) * u64::from(self.sessions);
        let sum = |of: fn(&Sequence) -> u64| backs.iter().map(|back| of(&back.sequence)).sum();
        let received: u64 = sum(|sequence| sequence.received);
        let published = published.load(Ordering::Relaxed);
        let cpu_us = |from: Usage, to: Usage, per: u64| {
            to.cpu.saturating_sub(from.cpu).as_secs_f64() * 1e6 / per.max(1) as f64
        };
        let servers = before.zip(away).zip(waiting.zip(after));
        Ok(OfflineReport {
            scenario: "offline",
            sessions: self.sessions,
            messages: self.messages,
            group: self.group,
            qos: self.qos.into(),
            payload_bytes: self.size,
            interrupted,
            failure: failure.as_ref().map(|error| format!("{error:#}")),
            published,
            published_per_s: published as f64 / published_s,
            drained: received,
            drained_s,
            drained_per_s: received as f64 / drained_s,
            // What had not come at an early end may be on its way.
            missing: if interrupted || failure.is_some() {
                0
            } else {
                expected.saturating_sub(received)
            },
            duplicates: sum(|sequence| sequence.duplicates),
            out_of_order: sum(|sequence| sequence.out_of_order),
            lost_sessions: backs.iter().filter(|back| !back.session_present).count(),
            servers: servers.map(|((before, away), (waiting, after))| Servers {
                resident_bytes_per_session: away
                    .resident_bytes
                    .saturating_sub(before.resident_bytes)
                    as f64
                    / f64::from(self.sessions),
                cpu_us_per_published: cpu_us(away, waiting, published),
                cpu_us_per_drained: cpu_us(waiting, after, received),
                disk_bytes_per_published: waiting.disk_bytes.saturating_sub(away.disk_bytes) as f64
                    / published.max(1) as f64,
                resident_bytes: after.resident_bytes,
            }),
        })
    }

    /// The topic of a session.
    fn topic(&self, target: &Target, session: u32) -> String {
        if self.group {
            target.topic("all")
        } else {
            target.topic(&session.to_string())
        }
    }

    /// Every session subscribes and goes.
    async fn leave(&self, target: &Arc<Target>) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        for session in 0..self.sessions {
            self.make_room(&mut tasks, session, "subscribed").await?;
            let (target, qos) = (Arc::clone(target), self.qos);
            let filter = self.topic(&target, session);
            tasks.spawn(async move {
                let host = target.any_host(session as usize);
                let mut established = target
                    .connect(host, &session.to_string(), Lifetime::Durable)
                    .await?;
                target.subscribe(&mut established, &[filter], qos).await?;
                established.stream.write_all(&DISCONNECT).await?;
                // Until the server has closed, the session is not away.
                let mut rest = [0; 16];
                while let Ok(1..) = established.stream.read(&mut rest).await {}
                anyhow::Ok(())
            });
        }
        finish(tasks).await
    }

    /// One publisher per session, or one for the group.
    async fn publish(
        &self,
        target: &Arc<Target>,
        published: &Arc<AtomicU64>,
    ) -> anyhow::Result<()> {
        let publishers = if self.group { 1 } else { self.sessions };
        let mut tasks = JoinSet::new();
        for publisher in 0..publishers {
            self.make_room(&mut tasks, publisher, "publishers done")
                .await?;
            let target = Arc::clone(target);
            let topic = TopicName::try_from(self.topic(&target, publisher).as_str())?;
            let frames = PublishFrames::new(
                target.version(),
                topic,
                self.qos,
                self.size as usize,
                0,
                self.window.into(),
            )?;
            let (messages, window) = (self.messages, self.window);
            let published = Arc::clone(published);
            tasks.spawn(async move {
                publish_all(&target, publisher, frames, messages, window, &published).await
            });
        }
        finish(tasks).await
    }

    /// All sessions come back and read what waited for them. One that cannot connect, or loses its connection, is a `failure`, and holds up no other.
    async fn come_back(
        &self,
        target: &Arc<Target>,
        interrupt: &Interrupt,
        failure: &mut Option<anyhow::Error>,
    ) -> Vec<Back> {
        let end = magpie_task::deadline(tokio::time::Instant::now(), self.patience);
        let messages = u64::from(self.messages);
        let mut tasks = JoinSet::new();
        let mut backs = Vec::new();
        let connecting = Arc::new(tokio::sync::Semaphore::new(self.connecting.into()));
        for session in 0..self.sessions {
            let (target, connecting) = (Arc::clone(target), Arc::clone(&connecting));
            let interrupt = interrupt.clone();
            tasks.spawn(async move {
                let permit = connecting.acquire().await?;
                // On another server than before, if there are several.
                let host = target.any_host(session as usize + 1);
                let name = session.to_string();
                let established = tokio::select! {
                    established = target.connect(host, &name, Lifetime::Durable) => established?,
                    () = interrupt.wait() => return Ok(None),
                };
                drop(permit);
                let mut sequence = Sequence::default();
                let session_present = established.session_present;
                let reading = read_all(&target, established, messages, &mut sequence);
                let read = tokio::select! {
                    // What has not come at the end is counted as missing.
                    read = tokio::time::timeout_at(end, reading) => read.unwrap_or(Ok(())),
                    () = interrupt.wait() => Ok(()),
                };
                let back = Back {
                    session_present,
                    sequence,
                };
                anyhow::Ok(Some((back, read)))
            });
        }
        while let Some(back) = tasks.join_next().await {
            let back = back.context("a session task failed").and_then(|back| back);
            if let Some((back, read)) = or_note(back, failure).flatten() {
                backs.push(back);
                or_note(read, failure);
            }
        }
        show_progress("");
        backs
    }

    /// Waits until one more connection may be in the making.
    async fn make_room(
        &self,
        tasks: &mut JoinSet<anyhow::Result<()>>,
        number: u32,
        what: &str,
    ) -> anyhow::Result<()> {
        while tasks.len() >= usize::from(self.connecting) {
            tasks
                .join_next()
                .await
                .context("a connection attempt is pending")???;
        }
        if number.is_multiple_of(256) {
            show_progress(&format!("{number} {what}"));
        }
        Ok(())
    }
}

async fn finish(mut tasks: JoinSet<anyhow::Result<()>>) -> anyhow::Result<()> {
    while let Some(one) = tasks.join_next().await {
        one??;
    }
    show_progress("");
    Ok(())
}

/// Connects a publisher, publishes so many messages and waits for all acknowledgements. `published` counts those of all publishers.
async fn publish_all(
    target: &Target,
    publisher: u32,
    mut frames: PublishFrames,
    messages: u32,
    window: u16,
    published: &AtomicU64,
) -> anyhow::Result<()> {
    let host = target.publisher_host(publisher as usize);
    let name = format!("pub-{publisher}");
    let established = target.connect(host, &name, Lifetime::Connection).await?;
    let Established {
        mut stream,
        mut read,
        receive_maximum,
        ..
    } = established;
    let window = u32::from(window.min(receive_maximum));
    let (mut sent, mut acked) = (0u32, 0u32);
    let mut out = Vec::new();
    while acked < messages {
        while sent < messages && sent - acked < window {
            let room = (window - (sent - acked)).min(messages - sent) as usize;
            let count = room.min(frames.slots());
            for slot in 0..count {
                // Identifiers start at 1, and each is reused only long after it was acknowledged.
                let packet_id = u16::try_from(sent % 60_000)? + 1;
                let stamp = Stamp {
                    publisher,
                    seq: u64::from(sent),
                    sent_ns: 0,
                };
                frames.patch(slot, packet_id, stamp);
                sent += 1;
            }
            out.extend_from_slice(frames.first(count));
        }
        stream.write_all(&out).await?;
        out.clear();
        if stream.read_buf(&mut read).await? == 0 {
            bail!("the server closed the connection of a publisher");
        }
        let acked_before = acked;
        while let Some((incoming, bytes)) = next_frame(&read, target.version())? {
            match incoming {
                Incoming::PubAck { refused: true, .. } | Incoming::PubRec { refused: true, .. } => {
                    bail!("the server refused a message")
                }
                Incoming::PubRec { packet_id, .. } => {
                    put_ack(PacketType::PubRel, packet_id, &mut out);
                }
                Incoming::PubAck { .. } | Incoming::PubComp { .. } => acked += 1,
                _ => {}
            }
            bytes::Buf::advance(&mut read, bytes);
        }
        published.fetch_add((acked - acked_before).into(), Ordering::Relaxed);
    }
    stream.write_all(&DISCONNECT).await?;
    Ok(())
}

/// Reads and acknowledges until so many messages came.
async fn read_all(
    target: &Target,
    established: Established,
    messages: u64,
    sequence: &mut Sequence,
) -> anyhow::Result<()> {
    let Established {
        mut stream, read, ..
    } = established;
    let mut read: BytesMut = read;
    let mut out = Vec::new();
    let mut unfinished = 0usize;
    loop {
        while let Some((incoming, bytes)) = next_frame(&read, target.version())? {
            match incoming {
                Incoming::Publish {
                    qos,
                    packet_id,
                    payload,
                } => {
                    let stamp = Stamp::read(payload).context("a message without a stamp")?;
                    sequence.see(stamp.seq);
                    if qos == 1 {
                        put_ack(PacketType::PubAck, packet_id, &mut out);
                    } else {
                        unfinished += 1;
                        put_ack(PacketType::PubRec, packet_id, &mut out);
                    }
                }
                Incoming::PubRel { packet_id } => {
                    unfinished = unfinished.saturating_sub(1);
                    put_ack(PacketType::PubComp, packet_id, &mut out);
                }
                Incoming::Disconnect { reason } => bail!("closed with reason {reason:#04x}"),
                _ => {}
            }
            bytes::Buf::advance(&mut read, bytes);
        }
        stream.write_all(&out).await?;
        out.clear();
        if sequence.received >= messages && unfinished == 0 {
            stream.write_all(&DISCONNECT).await?;
            return Ok(());
        }
        if stream.read_buf(&mut read).await? == 0 {
            bail!("the server closed the connection of a session");
        }
    }
}

impl OfflineReport {
    /// Whether every message came once and in order, and every session was known.
    pub(super) const fn kept_promises(&self) -> bool {
        self.missing == 0
            && self.duplicates == 0
            && self.out_of_order == 0
            && self.lost_sessions == 0
    }
}

impl fmt::Display for OfflineReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "offline: {} sessions, {} messages for {}, QoS {}, {} B{}",
            self.sessions,
            self.messages,
            if self.group { "all of them" } else { "each" },
            self.qos,
            self.payload_bytes,
            early_end(self.interrupted, self.failure.is_some())
        )?;
        writeln!(
            f,
            "  published  {}, {:.0} /s",
            self.published, self.published_per_s
        )?;
        write!(
            f,
            "  drained    {} in {:.2} s, {:.0} /s; {} missing, {} duplicates, {} out of order, {} sessions lost",
            self.drained,
            self.drained_s,
            self.drained_per_s,
            self.missing,
            self.duplicates,
            self.out_of_order,
            self.lost_sessions
        )?;
        if let Some(servers) = self.servers {
            write!(
                f,
                "\n  servers    {:.0} B per offline session, {:.1} us CPU and {:.0} B to disk per message published, {:.1} us per message drained, {:.1} MiB resident",
                servers.resident_bytes_per_session,
                servers.cpu_us_per_published,
                servers.disk_bytes_per_published,
                servers.cpu_us_per_drained,
                mib(servers.resident_bytes)
            )?;
        }
        Ok(())
    }
}
