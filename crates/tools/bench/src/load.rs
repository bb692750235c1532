//! A run of publishers against subscribers: connect, warm up, measure, drain, report.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use magpie_codec::{QoS, TopicName};
use magpie_platform::open_files;
use magpie_terminal::Interrupt;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::flow::{Board, Flow};
use super::frame::PublishFrames;
use super::load_args::LoadArgs;
use super::pace::Pace;
use super::process::{usage, usage_of_all};
use super::progress::show_progress;
use super::publisher::Publisher;
use super::read_buf::ReadBuf;
use super::report::{Counts, LoadReport, Sample};
use super::stamp::Stamp;
use super::subscriber::{Seen, Subscriber};
use super::target::{Lifetime, Target, TargetArgs};

impl LoadArgs {
    const fn lifetime(&self) -> Lifetime {
        if self.durable {
            Lifetime::Durable
        } else {
            Lifetime::Connection
        }
    }
}

/// The topic of each publisher and the filter of each subscriber.
pub(super) struct Load {
    pub(super) scenario: &'static str,
    /// Topic and host of each publisher.
    pub(super) publishers: Vec<(String, usize)>,
    pub(super) subscribers: Vec<Listener>,
    /// Whether the subscribers are the members of one shared subscription.
    pub(super) is_shared: bool,
}

/// A subscriber to be.
pub(super) struct Listener {
    pub(super) filter: String,
    pub(super) host: usize,
    /// The publishers that match the filter.
    pub(super) hears: Range<usize>,
}

/// How long messages may be on their way after the last was published.
const DRAIN: Duration = Duration::from_secs(10);
/// Sessions that are ended at the same time.
const ENDING_AT_A_TIME: usize = 100;

impl Load {
    /// Runs the load, until it is done, interrupted or loses a connection, and ends the sessions that it made.
    ///
    /// # Errors
    /// When a connection cannot be made, or the servers' processes cannot be read at the start.
    pub(super) async fn run(
        self,
        target: &Target,
        args: &LoadArgs,
        target_args: &TargetArgs,
        interrupt: &Interrupt,
    ) -> anyhow::Result<LoadReport> {
        if args.user_properties > 0 && !target.version().has_properties() {
            bail!("--user-properties needs MQTT 5: add -V 5");
        }
        let connections = (self.publishers.len() + self.subscribers.len()) as u64;
        if let Some(limit) = open_files::limit().filter(|it| *it <= connections) {
            bail!(
                "this load needs {connections} connections, but only {limit} files may be open: raise the limit with ulimit -n"
            );
        }
        let outcome = self.measure(target, args, target_args, interrupt).await;
        if args.durable {
            let listeners = self.subscribers.iter().enumerate();
            let sessions = listeners.map(|(id, listener)| (listener.host, format!("sub-{id}")));
            target.forget_all(sessions, ENDING_AT_A_TIME).await;
        }
        outcome
    }

    async fn measure(
        &self,
        target: &Target,
        args: &LoadArgs,
        target_args: &TargetArgs,
        interrupt: &Interrupt,
    ) -> anyhow::Result<LoadReport> {
        let mut run = tokio::select! {
            run = Run::start(self, target, args, target_args) => run?,
            () = interrupt.wait() => bail!("interrupted while clients connected: nothing was measured"),
        };
        let started = run.sample(&target_args.pids)?;
        if let Some(failure) = run.failure.take() {
            return Err(failure);
        }
        run.watch(args.warmup, "warming up", interrupt).await;
        let mut before = run.sample(&target_args.pids)?;
        if interrupt.is_asked() || run.failure.is_some() {
            // The warm-up is all there is.
            before = started;
        } else {
            run.board.set_measuring(true);
            run.watch(args.duration, "measuring", interrupt).await;
            run.board.set_measuring(false);
        }
        let after = run.sample(&target_args.pids)?;
        let was_interrupted = interrupt.is_asked();
        run.stop();
        run.drain().await;
        let deliveries = run.board.deliveries.all()?;
        let acknowledgements = run.board.acknowledgements.all()?;
        let counts = run.finish().await;
        if !was_interrupted && counts.sent > 0 && run.board.delivered.load(Ordering::Relaxed) == 0 {
            run.failure.get_or_insert_with(|| anyhow!(
                "no message was delivered: check that the client may publish to the topics, and that --size is within the server's limit"
            ));
        }
        let (publishers, subscribers) = (self.publishers.len(), self.subscribers.len());
        let report = LoadReport::new(
            self.scenario,
            publishers,
            subscribers,
            args,
            &before,
            &after,
            counts,
            &deliveries,
            &acknowledgements,
        );
        Ok(report.with_end(was_interrupted, run.failure))
    }

    /// The number of deliveries of each message.
    fn hearers(&self, publisher: usize) -> u64 {
        if self.is_shared {
            return 1;
        }
        self.subscribers
            .iter()
            .filter(|listener| listener.hears.contains(&publisher))
            .count() as u64
    }
}

/// A load that runs.
struct Run {
    board: Arc<Board>,
    flows: Arc<[Arc<Flow>]>,
    hearers: Vec<u64>,
    qos: QoS,
    publishers: JoinSet<anyhow::Result<Infallible>>,
    subscribers: JoinSet<anyhow::Result<Seen>>,
    done: CancellationToken,
    /// The first thing that went wrong. It ends the run; what was measured until then still counts.
    failure: Option<anyhow::Error>,
}

impl Run {
    async fn start(
        load: &Load,
        target: &Target,
        args: &LoadArgs,
        target_args: &TargetArgs,
    ) -> anyhow::Result<Self> {
        let board = Arc::new(Board::new(target_args.threads)?);
        let flows: Arc<[Arc<Flow>]> = load.publishers.iter().map(|_| Arc::default()).collect();
        let done = CancellationToken::new();
        let mut subscribers = JoinSet::new();
        for (id, listener) in load.subscribers.iter().enumerate() {
            let lifetime = args.lifetime();
            let mut established = target
                .connect(listener.host, &format!("sub-{id}"), lifetime)
                .await?;
            let share = if load.is_shared { "$share/bench/" } else { "" };
            let filter = format!("{share}{}", listener.filter);
            target
                .subscribe(&mut established, &[filter], args.qos)
                .await?;
            let subscriber = Subscriber {
                id,
                read: ReadBuf::new(&established.read),
                stream: established.stream,
                version: target.version(),
                hears: listener.hears.clone(),
                is_shared: load.is_shared,
                flows: Arc::clone(&flows),
                board: Arc::clone(&board),
            };
            subscribers.spawn(subscriber.run(done.clone()));
        }
        let mut connected = Vec::new();
        for (id, (_, host)) in load.publishers.iter().enumerate() {
            let name = format!("pub-{id}");
            connected.push(target.connect(*host, &name, Lifetime::Connection).await?);
        }
        let start_ns = board.now_ns();
        let hearers: Vec<_> = (0..load.publishers.len())
            .map(|id| load.hearers(id))
            .collect();
        let mut publishers = JoinSet::new();
        for (id, established) in connected.into_iter().enumerate() {
            let window = args.window.min(if args.qos == QoS::AtMostOnce {
                u16::MAX
            } else {
                established.receive_maximum
            });
            let topic = TopicName::try_from(load.publishers[id].0.as_str())?;
            let payload_bytes = (args.size as usize).max(Stamp::BYTES);
            let version = target.version();
            let publisher = Publisher {
                id: u32::try_from(id)?,
                stream: established.stream,
                read: ReadBuf::new(&established.read),
                version,
                qos: args.qos,
                frames: PublishFrames::new(
                    version,
                    topic,
                    args.qos,
                    payload_bytes,
                    args.user_properties,
                    window.into(),
                )?,
                window: window.into(),
                pace: args
                    .rate
                    .map(|rate| Pace::new(rate, load.publishers.len(), id, start_ns)),
                subscribers: hearers[id],
                flow: Arc::clone(&flows[id]),
                board: Arc::clone(&board),
            };
            publishers.spawn(publisher.run());
        }
        Ok(Self {
            board,
            flows,
            hearers,
            qos: args.qos,
            publishers,
            subscribers,
            done,
            failure: None,
        })
    }

    /// Lets the load run until it is interrupted or fails, and says on a terminal how it goes.
    async fn watch(&mut self, time: Duration, what: &str, interrupt: &Interrupt) {
        let end = magpie_task::deadline(Instant::now(), time);
        let mut delivered = self.board.delivered.load(Ordering::Relaxed);
        while let left = end.saturating_duration_since(Instant::now())
            && !left.is_zero()
            && self.failure.is_none()
        {
            let started = Instant::now();
            tokio::select! {
                rested = self.rest(left.min(Duration::from_secs(1))) => self.failure = rested.err(),
                () = interrupt.wait() => break,
            }
            let now = self.board.delivered.load(Ordering::Relaxed);
            let rate = (now - delivered) as f64 / started.elapsed().as_secs_f64();
            delivered = now;
            show_progress(&format!(
                "{what}, {:.0} s left, {rate:.0} messages/s",
                (left.as_secs_f64() - 1.0).max(0.0)
            ));
        }
        show_progress("");
    }

    /// Waits; ends early when a task fails.
    async fn rest(&mut self, time: Duration) -> anyhow::Result<()> {
        tokio::select! {
            () = tokio::time::sleep(time) => Ok(()),
            Some(publisher) = self.publishers.join_next() => match publisher.context("a publisher task failed")? {
                Err(error) => Err(error.context("a publisher lost its connection")),
            },
            Some(subscriber) = self.subscribers.join_next() => match subscriber.context("a subscriber task failed")? {
                Err(error) => Err(error.context("a subscriber lost its connection")),
                Ok(_) => bail!("a subscriber ended early"),
            },
        }
    }

    fn sample(&mut self, pids: &[u32]) -> anyhow::Result<Sample> {
        let servers = usage_of_all(pids);
        Ok(Sample {
            at: Instant::now(),
            sent: self
                .flows
                .iter()
                .map(|flow| flow.sent.load(Ordering::Relaxed))
                .sum(),
            delivered: self.board.delivered.load(Ordering::Relaxed),
            delivered_bytes: self.board.delivered_bytes.load(Ordering::Relaxed),
            servers: or_note(servers, &mut self.failure).flatten(),
            generator_cpu: usage(std::process::id())?.cpu,
        })
    }

    fn stop(&self) {
        self.board.stop();
        for flow in &*self.flows {
            flow.wake.notify_one();
        }
    }

    /// Waits until everything arrived and is acknowledged, or nothing more comes.
    async fn drain(&mut self) {
        let end = Instant::now() + DRAIN;
        let mut last = (u64::MAX, Instant::now());
        while Instant::now() < end && !self.is_drained() && self.failure.is_none() {
            self.failure = self.rest(Duration::from_millis(50)).await.err();
            let delivered = self.board.delivered.load(Ordering::Relaxed);
            if delivered != last.0 {
                last = (delivered, Instant::now());
            } else if self.qos == QoS::AtMostOnce && last.1.elapsed() > DRAIN / 5 {
                break;
            }
        }
    }

    fn is_drained(&self) -> bool {
        self.flows.iter().zip(&self.hearers).all(|(flow, hearers)| {
            let sent = flow.sent.load(Ordering::Relaxed);
            let acked = self.qos == QoS::AtMostOnce || flow.acked.load(Ordering::Relaxed) == sent;
            acked && flow.passed.load(Ordering::Relaxed) >= sent * hearers
        })
    }

    async fn finish(&mut self) -> Counts {
        self.publishers.shutdown().await;
        self.done.cancel();
        let mut counts = Counts::default();
        for flow in &*self.flows {
            let sent = flow.sent.load(Ordering::Relaxed);
            counts.sent += sent;
            counts.refused += flow.refused.load(Ordering::Relaxed);
            if self.qos != QoS::AtMostOnce {
                counts.unacknowledged += sent - flow.acked.load(Ordering::Relaxed);
            }
        }
        let mut received = vec![0; self.flows.len()];
        while let Some(seen) = self.subscribers.join_next().await {
            let seen = seen
                .context("a subscriber task failed")
                .and_then(|seen| seen);
            let Some(Seen { hears, sequences }) = or_note(seen, &mut self.failure) else {
                continue;
            };
            for (publisher, sequence) in hears.zip(sequences) {
                received[publisher] += sequence.received;
                counts.duplicates += sequence.duplicates;
                counts.out_of_order += sequence.out_of_order;
            }
        }
        for ((flow, hearers), received) in self.flows.iter().zip(&self.hearers).zip(received) {
            let accepted = flow.sent.load(Ordering::Relaxed) - flow.refused.load(Ordering::Relaxed);
            counts.missing += (accepted * hearers).saturating_sub(received);
            // Only members of a shared subscription can exceed it.
            counts.duplicates +=
                received.saturating_sub(flow.sent.load(Ordering::Relaxed) * hearers);
        }
        if self.failure.is_some() {
            // What has not come may be on its way.
            counts.missing = 0;
        }
        counts
    }
}

/// The value, or `None` with the error in `failure`, unless an earlier one is there.
pub(super) fn or_note<T>(
    outcome: anyhow::Result<T>,
    failure: &mut Option<anyhow::Error>,
) -> Option<T> {
    match outcome {
        Ok(value) => Some(value),
        Err(error) => {
            failure.get_or_insert(error);
            None
        }
    }
}
