//! Sends one partition's messages to one sink, one batch at a time.
//!
//! A message is sent only after all earlier ones of its topic were accepted, or committed as dead letters. That holds for a deposed leader
//! too, so first deliveries are in order without fencing. A deposed leader sends duplicates until its next commit fails.

use std::sync::Arc;
use std::time::Duration;

use magpie_codec::Message;
use magpie_metrics::{Counter, Metric};
use magpie_partitions::replica_task::{Partition, propose};
use magpie_sink::{Event, Failure, FailureKind, Link, Outcome};
use magpie_state::control::ControlCommand;
use magpie_state::partition::{
    PartitionCommand, PartitionState, SinkCommand, SinkCursor, SinkOmissions, SinkStep,
};
use magpie_state::{PartitionId, Position, SinkChange};
use magpie_task::Backoff;
use tokio::time::Instant;

use super::batch_limit::BatchLimit;
use super::outlet::Outlet;
use super::page::{Page, PageReader};
use super::rejections::{REJECTIONS_MAX, Rejections};
use super::{SinkTasks, dead_letter, status};
use crate::replica::sink_notes::{Blocked, SinkNotes};
use crate::replica::{Archive, blocking};

const LOG: &str = "magpie_cluster::sinks::deliver";

/// The least interval between commits of the cursor. A new leader repeats the messages of about this time.
const COMMIT_EVERY: Duration = Duration::from_millis(200);
/// An older page is read again, which skips newly expired messages and lets another partition send.
const PAGE_LIFETIME: Duration = Duration::from_secs(1);
/// The least interval between reads of a sink that has caught up, which every log entry wakes, whether it matches or not.
const READ_PAUSE: Duration = Duration::from_millis(10);
/// The same after a batch, so that the next one can fill.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// A batch that waits to fill up is read again this many times, because it may be full earlier.
const FILL_READS: u32 = 8;
/// The pause after a failed request doubles up to this.
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The pages behind the present one in which a link may look for a witness.
const PAGES_AHEAD: usize = 4;

/// The delivery of one sink in one partition. Its methods return `None` if this node may no longer lead, or the cursor is unknown.
pub(super) struct Delivery<'a> {
    sinks: &'a SinkTasks,
    partition: PartitionId,
    archive: Arc<Archive>,
    outlet: &'a Arc<Outlet>,
    committed: SinkCursor,
    cursor: SinkCursor,
    /// See [`PageReader::window_end`].
    window_end: u64,
    /// The number of messages accepted between the two cursors.
    delivered: u64,
    /// The messages between them that were left out.
    omitted: SinkOmissions,
    /// Those that the cursor has passed in the present page.
    omitted_in_page: SinkOmissions,
    /// Whether any message lies between the two cursors.
    has_passed_messages: bool,
    committed_at: Instant,
    batch: BatchLimit,
    /// When the next batch was first found with a message, if it waits to fill up.
    filling_since: Option<Instant>,
    blocked: Option<Blocked>,
    backoff: Duration,
}

/// How a page has ended.
enum Next {
    Continue,
    /// No message is left. The next read follows after at least this time.
    Wait(Duration),
    /// The batch waits this long to fill up.
    Fill(Duration),
    /// The receiver has asked this node to wait.
    Delay(Duration),
    Retry(String),
    /// Like `Retry`, with an alarm.
    Refused(String),
    Pause(String),
}

/// A request to the receiver.
struct Sent<'a> {
    events: &'a [Event],
    /// The number of leading events that the receiver has accepted.
    accepted: usize,
    is_examined: bool,
    /// The last forgotten erasure at the time when the events were read.
    forgotten: Position,
}

/// The next step after a request has failed.
enum Verdict {
    EndPage(Next),
    /// The remaining events are sent again, in smaller batches.
    Resend,
    /// The first remaining event becomes a dead letter, for this reason.
    Reject(String),
}

impl<'a> Delivery<'a> {
    pub(super) async fn start(
        sinks: &'a SinkTasks,
        partition: PartitionId,
        group: &Partition,
        outlet: &'a Arc<Outlet>,
    ) -> Option<Self> {
        // The previous leader's last commit may not be applied yet.
        group.catch_up().await.ok()?;
        let cursor =
            group.with_state(|state| Some(state.sinks().get(outlet.sink.id)?.cursor.clone()))?;
        let delivery = Self {
            sinks,
            partition,
            archive: Archive::of(&sinks.handle.partitions.groups, partition)?,
            outlet,
            committed: cursor.clone(),
            cursor,
            window_end: 0,
            delivered: 0,
            omitted: SinkOmissions::default(),
            omitted_in_page: SinkOmissions::default(),
            has_passed_messages: false,
            committed_at: Instant::now(),
            batch: BatchLimit::NONE,
            filling_since: None,
            blocked: None,
            backoff: Duration::ZERO,
        };
        // Prometheus sees the first increase only if the counter was 0 before.
        delivery.count(&magpie_metrics::SINK_DEAD_LETTERS_TOTAL, 0);
        Some(delivery)
    }

    /// Delivers until the outlet is closed. A request that is under way is completed, so that a pause causes no duplicates.
    pub(super) async fn run(mut self) -> Option<()> {
        let sender = match &self.outlet.sender {
            Ok(sender) => sender,
            Err(reason) => return self.pause(reason.clone()).await,
        };
        let mut link = sender.link(self.partition.0);
        let mut applied = self.archive.group.watch_applied();
        while !self.outlet.is_closed() {
            let began = Instant::now();
            let upto = *applied.borrow_and_update();
            match self
                .deliver_page(&mut link, sender.batch_max(), upto)
                .await?
            {
                Next::Continue => self.commit_if_due().await?,
                Next::Wait(pause) => {
                    self.recover();
                    self.commit_if_due().await?;
                    tokio::time::sleep_until(began + pause).await;
                    let due = self.commit_due();
                    tokio::select! {
                        biased;
                        () = link.keep_alive() => {}
                        changed = applied.changed() => changed.ok()?,
                        () = tokio::time::sleep_until(due.unwrap_or(began)), if due.is_some() => {}
                        () = self.outlet.closed.cancelled() => {}
                    }
                }
                Next::Fill(pause) => {
                    self.commit_messages().await?;
                    tokio::select! {
                    () = link.keep_alive() => {}
                    () = self.outlet.sleep(pause) => {}
                    }
                }
                Next::Delay(rest) => self.wait(rest).await?,
                Next::Retry(reason) => self.back_off(reason).await?,
                Next::Refused(reason) => {
                    self.note(|notes| notes.is_refused = true);
                    self.back_off(reason).await?;
                }
                Next::Pause(reason) => self.pause(reason).await?,
            }
        }
        self.commit_messages().await
    }

    async fn deliver_page(&mut self, link: &mut Link, batch_max: usize, upto: u64) -> Option<Next> {
        let outlet = self.outlet;
        let memory_max = self.sinks.handle.partitions.config.memory_max;
        let permits = self.sinks.outlets.borrow().permits_per_sender(memory_max);
        let _permit = outlet.senders.acquire_many(permits).await.ok()?;
        let forgotten = self.forgotten_erasure();
        let page = match self
            .read(self.cursor.clone(), self.window_end, upto, batch_max)
            .await
        {
            Ok(page) => page,
            Err(error) => return Some(Next::Retry(format!("cannot read the backlog: {error}"))),
        };
        if let Some(pause) = self.time_to_fill(&page, batch_max, upto) {
            return Some(Next::Fill(pause));
        }
        (self.window_end, self.omitted_in_page) = (page.window_end(), SinkOmissions::default());
        let read_at = Instant::now();
        let mut done = 0;
        while done < page.len() {
            if outlet.is_closed() || (done > 0 && read_at.elapsed() > PAGE_LIFETIME) {
                return Some(Next::Continue);
            }
            let sendable = (page.sendable() - done).max(1);
            let count = self.batch.get().min(batch_max).min(sendable);
            let Some(events) = page.events(&self.archive, done..done + count) else {
                return Some(Next::Continue);
            };
            // The blocking message may have expired or been erased.
            if self
                .blocked
                .as_ref()
                .is_some_and(|it| it.id != events[0].id)
            {
                self.unblock();
            }
            if let Some(reason) = page.failure_of(done) {
                // It may have been erased since it was read.
                if self.forgotten_erasure() > forgotten {
                    return Some(Next::Continue);
                }
                // The receiver has no part in this, so it counts towards no pause.
                self.reject(&events[0], reason.to_owned(), &page, done)
                    .await?;
                done += 1;
                continue;
            }
            if let Some(blocked) = self.blocked.clone().filter(|it| it.skip.is_cancelled()) {
                let reason = format!("an operator skipped it: {}", blocked.error);
                self.reject(&events[0], reason, &page, done).await?;
                blocked.skipped.cancel();
                done += 1;
                continue;
            }
            if let Some(rest) = outlet.delayed_for() {
                return Some(Next::Delay(rest));
            }
            let is_examined = link.suspects(&events[0]);
            let events = if is_examined { &events[..1] } else { events };
            let sending = async {
                if is_examined {
                    link.examine(&self.backlog(&page, done, &events[0], upto).await)
                        .await
                } else {
                    link.send(events).await
                }
            };
            let Some(Outcome { accepted, failure }) = self.unless_skipped(sending).await else {
                continue;
            };
            if accepted > 0 {
                done += accepted;
                self.accept(accepted as u64, &page, done - 1);
            }
            let Some(failure) = failure else {
                self.commit_if_due().await?;
                continue;
            };
            let request = Sent {
                events,
                accepted,
                is_examined,
                forgotten,
            };
            match self.judge(failure, &request) {
                Verdict::EndPage(next) => return Some(next),
                Verdict::Resend => {}
                Verdict::Reject(reason) => {
                    self.reject(&events[accepted], reason, &page, done).await?;
                    done += 1;
                }
            }
        }
        link.forget();
        self.filling_since = None;
        // The backlog keeps a window's messages until a cursor behind it is committed.
        self.has_passed_messages |= page.has_skipped || self.committed.window.is_some();
        self.pass(page.end, page.omitted);
        Some(match self.cursor.done >= upto {
            false => Next::Continue,
            true if done > 0 && batch_max > 1 => Next::Wait(BATCH_PAUSE),
            true => Next::Wait(READ_PAUSE),
        })
    }

    /// The time until the next read, if the page is the whole backlog and should wait for more messages.
    fn time_to_fill(&mut self, page: &Page, batch_max: usize, upto: u64) -> Option<Duration> {
        let wait = self.outlet.batch_wait;
        let can_grow = page.end.done >= upto && self.window_end <= self.cursor.done;
        if wait.is_zero() || !can_grow || !(1..batch_max).contains(&page.sendable()) {
            return None;
        }
        let since = self.filling_since.get_or_insert_with(Instant::now);
        let rest = wait.saturating_sub(since.elapsed());
        (!rest.is_zero()).then(|| rest.min(wait / FILL_READS))
    }

    /// Decides what follows a request that has failed.
    fn judge(&mut self, failure: Failure, request: &Sent<'_>) -> Verdict {
        let outlet = self.outlet;
        let Failure {
            kind, mut reason, ..
        } = failure;
        if let Some(duration) = failure.retry_after {
            outlet.delay(duration);
        }
        let unaccepted = request.events.len() - request.accepted;
        let is_retried = matches!(
            kind,
            FailureKind::Temporary | FailureKind::Closed | FailureKind::Refused
        );
        if is_retried && failure.may_concern_message && unaccepted > 0 {
            let is_suspect = self.batch.fail(unaccepted);
            if is_suspect && let [event] = request.events {
                reason = self.block(event, reason);
            }
        }
        match kind {
            FailureKind::Closed if request.is_examined => Verdict::EndPage(Next::Continue),
            FailureKind::Temporary | FailureKind::Closed => Verdict::EndPage(Next::Retry(reason)),
            FailureKind::Refused => Verdict::EndPage(Next::Refused(reason)),
            FailureKind::Gone => Verdict::EndPage(Next::Pause(reason)),
            FailureKind::RejectedBatch if unaccepted > 1 => {
                self.batch.halve(unaccepted);
                Verdict::Resend
            }
            // Nothing says any more whether the message was erased during its request, so it is read
            // again before it becomes a dead letter.
            _ if self.forgotten_erasure() > request.forgotten => Verdict::EndPage(Next::Continue),
            FailureKind::RejectedBatch | FailureKind::RejectedEvent => {
                let message = &request.events[request.accepted].message;
                if outlet.rejections.lock().add(message, outlet.pause_senders) {
                    return Verdict::EndPage(Next::Pause(format!(
                        "the receiver has rejected {REJECTIONS_MAX} messages in a row: {reason}"
                    )));
                }
                Verdict::Reject(reason)
            }
        }
    }

    /// The `next` message, which is the page's event `done`, and some that follow it without a gap.
    async fn backlog(&self, page: &Page, done: usize, next: &Event, upto: u64) -> Vec<Event> {
        let mut later = Vec::new();
        let mut cursor = page.end.clone();
        while cursor.done < upto
            && later.len() < PAGES_AHEAD
            && let Ok(page) = self.read(cursor, 0, upto, 1).await
        {
            cursor = page.end.clone();
            later.push(page);
        }
        let rest = std::iter::once((page, done + 1)).chain(later.iter().map(|it| (it, 0)));
        // A message that has failed is not sent, so no later one may be.
        let mut is_whole = true;
        let rest = rest.map_while(|(page, from)| {
            std::mem::replace(&mut is_whole, page.sendable() == page.len()).then_some(())?;
            page.events(&self.archive, from..page.sendable())
        });
        std::iter::once(next)
            .chain(rest.flatten())
            .cloned()
            .collect()
    }

    async fn read(
        &self,
        cursor: SinkCursor,
        window_end: u64,
        upto: u64,
        batch_max: usize,
    ) -> Result<Page, magpie_history::Error> {
        self.archive.follow(upto).await?;
        self.sinks.handle.partitions.groups.await_time().await;
        let reader = PageReader {
            archive: Arc::clone(&self.archive),
            outlet: Arc::clone(self.outlet),
            partition: self.partition,
            scheme: self.sinks.handle.control.id_scheme(),
            cursor,
            window_end,
            batch_max,
        };
        blocking(move || reader.read()).await
    }

    fn forgotten_erasure(&self) -> Position {
        let progress = |it: &PartitionState| it.pending_erasures().progress();
        self.archive.group.with_state(progress).forgotten
    }

    /// Moves the cursor within the present page, which has left out `omitted` up to there.
    fn pass(&mut self, cursor: SinkCursor, omitted: SinkOmissions) {
        let known = std::mem::replace(&mut self.omitted_in_page, omitted);
        self.omitted += SinkOmissions {
            filtered: omitted.filtered - known.filtered,
            expired: omitted.expired - known.expired,
        };
        self.cursor = cursor;
    }

    fn pass_event(&mut self, page: &Page, event: usize) {
        self.pass(page.cursor_after(event), page.omitted_before(event));
        self.has_passed_messages = true;
    }

    /// Passes the page's events up to `last`.
    fn accept(&mut self, count: u64, page: &Page, last: usize) {
        self.pass_event(page, last);
        self.delivered += count;
        self.batch.advance();
        *self.outlet.rejections.lock() = Rejections::default();
        self.recover();
    }

    /// Commits the dead letter before any later message is sent. Otherwise the next leader could deliver this one out of order.
    async fn reject(
        &mut self,
        event: &Event,
        reason: String,
        page: &Page,
        at: usize,
    ) -> Option<()> {
        let group = &self.archive.group;
        while !group.with_state(PartitionState::can_emit_events) {
            Backoff::Background.pause().await;
            (!self.outlet.is_closed()).then_some(())?;
        }
        let outlet = self.outlet;
        let handle = &self.sinks.handle;
        let has_companion = outlet
            .companion
            .get_or_init(|| handle.until_letters_are_kept(&outlet.sink));
        outlet.closed.run_until_cancelled(has_companion).await?;
        let all = handle.all();
        let letter = dead_letter::of(
            &self.outlet.sink,
            &all,
            event,
            &reason,
            group.command_bytes_max() / 2,
            self.outlet.clock.later_ms(),
        );
        self.pass_event(page, at);
        self.commit(1, letter.map(Arc::new)).await?;
        self.count(&magpie_metrics::SINK_DEAD_LETTERS_TOTAL, 1);
        self.batch.advance();
        self.recover();
        self.note_error(format!("message {} was rejected: {reason}", event.id));
        Some(())
    }

    /// Shows the message to the operator. Returns the reason with its id and topic.
    fn block(&mut self, event: &Event, reason: String) -> String {
        let blocked = self.blocked.get_or_insert_with(|| {
            Blocked::by(
                event.id,
                event.message.topic.as_str(),
                self.outlet.clock.now_ms(),
            )
        });
        let named = format!(
            "message {} on topic {:?} failed: {reason}",
            blocked.id, blocked.topic
        );
        blocked.error = reason;
        self.note(|notes| notes.blocked.clone_from(&self.blocked));
        named
    }

    fn unblock(&mut self) {
        if self.blocked.take().is_some() {
            self.note(|notes| notes.blocked = None);
        }
    }

    /// Returns `None` as soon as an operator skips the blocking message.
    async fn unless_skipped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match &self.blocked {
            Some(blocked) => blocked.skip.run_until_cancelled(work).await,
            None => Some(work.await),
        }
    }

    async fn back_off(&mut self, reason: String) -> Option<()> {
        // Only the third failure in a row is logged, so that an unreliable receiver does not fill the log.
        if self.backoff == Backoff::Background.after(1, BACKOFF_MAX) {
            tracing::warn!(target: LOG, sink = self.outlet.sink.name, partition = %self.partition, reason, "a sink cannot deliver, and retries");
        }
        self.backoff = (self.backoff * 2).clamp(Backoff::Background.first(), BACKOFF_MAX);
        self.count(&magpie_metrics::SINK_FAILURES_TOTAL, 1);
        self.note_error(reason);
        // The partitions fail together, and should not all retry at one moment.
        let jitter = f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX);
        self.wait(self.backoff.mul_f64(1.0 - jitter / 2.0)).await
    }

    async fn wait(&mut self, duration: Duration) -> Option<()> {
        self.commit_messages().await?;
        self.unless_skipped(self.outlet.sleep(duration)).await;
        // A partitioned leader does not learn of its successor, and must not retry for ever.
        self.archive.group.read_index().await.ok().map(drop)
    }

    async fn pause(&mut self, reason: String) -> Option<()> {
        let sink = &self.outlet.sink;
        tracing::error!(target: LOG, sink = sink.name, partition = %self.partition, reason, "a sink is paused; remove the cause and run magpie ctl sink resume");
        let command = ControlCommand::Sinks(SinkChange::Fail {
            revision: sink.revision,
            reason: reason.clone(),
        });
        self.count(&magpie_metrics::SINK_FAILURES_TOTAL, 1);
        self.note_error(reason);
        self.commit_messages().await?;
        // If this fails, the next attempt meets the same refusal.
        let _ = self.sinks.handle.control.propose(command).await;
        self.outlet.sleep(BACKOFF_MAX).await;
        Some(())
    }

    fn commit_due(&self) -> Option<Instant> {
        self.has_passed_messages
            .then(|| self.committed_at + COMMIT_EVERY)
    }

    async fn commit_if_due(&mut self) -> Option<()> {
        if self.commit_due().is_some_and(|due| due <= Instant::now()) {
            self.commit(0, None).await?;
        }
        Some(())
    }

    async fn commit_messages(&mut self) -> Option<()> {
        if self.has_passed_messages {
            self.commit(0, None).await?;
        }
        Some(())
    }

    async fn commit(&mut self, rejected: u64, dead_letter: Option<Arc<Message>>) -> Option<()> {
        let group = &self.archive.group;
        let id = self.outlet.sink.id;
        let step = SinkStep {
            sink: id,
            from: self.committed.clone(),
            to: self.cursor.clone(),
            delivered: self.delivered,
            rejected,
            dead_letter,
        };
        let omitted = std::mem::take(&mut self.omitted);
        let command = if omitted == SinkOmissions::default() {
            SinkCommand::Step(step)
        } else {
            SinkCommand::StepOver(step, omitted)
        };
        propose(group, &PartitionCommand::Sinks(Box::new(command))).await?;
        group.with_state(|state| (state.sinks().get(id)?.cursor == self.cursor).then_some(()))?;
        self.count(&magpie_metrics::SINK_DELIVERED_TOTAL, self.delivered);
        (self.committed, self.committed_at) = (self.cursor.clone(), Instant::now());
        (self.delivered, self.has_passed_messages) = (0, false);
        Some(())
    }

    /// Ends a series of failures.
    fn recover(&mut self) {
        self.unblock();
        if !std::mem::take(&mut self.backoff).is_zero() {
            self.note(|notes| (notes.is_failing, notes.is_refused) = (false, false));
        }
    }

    fn note_error(&self, reason: String) {
        self.note(|notes| {
            notes.last_error = Some((self.outlet.clock.now_ms(), reason));
            notes.is_failing = !self.backoff.is_zero();
        });
    }

    fn note(&self, change: impl FnOnce(&mut SinkNotes)) {
        status::note(&self.archive, self.outlet.sink.id, change);
    }

    fn count(&self, counter: &Metric<Counter, 1>, count: u64) {
        counter.with(self.outlet.sink.name.clone()).increment(count);
    }
}

impl Drop for Delivery<'_> {
    fn drop(&mut self) {
        self.recover();
    }
}
