//! A sink's companion on the leader of its partition: its backlog is the list of the sink's dead
//! letters (ADR 106).
//!
//! A retry, a drop and the expiry all move the companion's cursor, so they take the oldest letters.
//! A letter that fails again stays where it is. A second letter could escape an erasure.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{IdScheme, TopicName};
use magpie_failpoint::Size;
use magpie_history::{Error, Selection, Span, scan};
use magpie_partitions::query::{partition_id, unavailable};
use magpie_partitions::replica_task::propose;
use magpie_sink::{BATCH_BYTES, Event, FailureKind, Link, Outcome, Sender, Shape, Shaped};
use magpie_state::partition::{PartitionCommand, SinkCommand, SinkCursor, SinkStep, SinkWindow};
use magpie_state::{PartitionId, Position, Sink};
use tokio::time::Instant;
use tonic::Status;

use super::dead_letter::Letter;
use super::letters::PAYLOAD_SHOWN_MAX;
use super::outlet::Outlet;
use super::rejections::REJECTIONS_MAX;
use super::{Sinks, page, status};
use crate::proto::sink_letters_request::Action;
use crate::proto::{self, SinkLettersTaken};
use crate::replica::serve::follow;
use crate::replica::{Archive, archived_of, blocking};

const KEPT_MS: u64 = 14 * 24 * 3_600_000;
const EXPIRE_EVERY: Duration = Duration::from_secs(10);
/// The most entries in one read.
const ENTRIES_MAX: Size<usize> = Size::new(1000, "sink page", 2);
/// A request begins no further step after this time, and waits as long for an earlier request.
const REQUEST_TIME: Duration = Duration::from_secs(3);

/// The companion of one sink, on the replica that leads.
#[derive(Clone)]
struct Companion {
    archive: Arc<Archive>,
    sink: Sink,
    partition: PartitionId,
    scheme: IdScheme,
}

/// An entry of the companion's backlog.
struct Stored {
    position: Position,
    /// `None` if it has expired, is erased, or is another message on the dead-letter topic.
    letter: Option<Letter>,
}

/// The result of sending the oldest letters again.
struct Attempt {
    /// The number of leading entries that are finished.
    done: usize,
    /// The failure of the next one, and whether a retry cannot help.
    failure: Option<(String, bool)>,
}

/// Serves an operator's request.
pub(crate) async fn serve(
    sinks: &Sinks,
    request: proto::SinkLettersRequest,
) -> Result<proto::SinkLettersReply, Status> {
    let sink = sinks
        .control
        .state(|it| it.sinks().with_id(request.sink).cloned());
    let companion =
        sink.and_then(|it| Companion::new(sinks, it, partition_id(request.partition).ok()?));
    let companion =
        companion.ok_or_else(|| Status::unavailable("no such dead letters are here"))?;
    let index = companion
        .archive
        .group
        .read_index()
        .await
        .map_err(unavailable)?;
    follow(&companion.archive, index).await?;
    if request.action() == Action::List {
        return companion.list(sinks, &request).await.map_err(unavailable);
    }
    let turn = companion.turn();
    let taken = match tokio::time::timeout(REQUEST_TIME, turn.lock()).await {
        Ok(_turn) => companion.take(sinks, &request).await?,
        Err(_) => Err("another retry of this sink's dead letters is running".to_owned()),
    };
    Ok(proto::SinkLettersReply {
        refusal: taken.as_ref().err().cloned(),
        taken: taken.ok(),
        ..Default::default()
    })
}

/// Passes the letters that are too old, expired or erased, during one term of a partition's leader.
pub(super) async fn expire(sinks: &Sinks, partition: PartitionId) {
    loop {
        magpie_task::tick(EXPIRE_EVERY).await;
        for sink in sinks.all() {
            if let Some(companion) = Companion::new(sinks, sink, partition) {
                // The next round repeats whatever fails.
                let _ = companion.expire(sinks).await;
            }
        }
    }
}

impl Companion {
    /// Returns `None` unless the local replica of this partition has the sink's companion.
    fn new(sinks: &Sinks, sink: Sink, partition: PartitionId) -> Option<Self> {
        let this = Self {
            archive: Archive::of(&sinks.partitions.groups, partition)?,
            sink,
            partition,
            scheme: sinks.control.id_scheme(),
        };
        this.cursor().map(|_| this)
    }

    fn cursor(&self) -> Option<SinkCursor> {
        let id = self.sink.companion_id();
        self.archive
            .group
            .with_state(|it| Some(it.sinks().get(id)?.cursor.clone()))
    }

    fn turn(&self) -> Arc<tokio::sync::Mutex<()>> {
        status::note(&self.archive, self.sink.companion_id(), |it| {
            Arc::clone(&it.turn)
        })
    }

    async fn list(
        &self,
        sinks: &Sinks,
        request: &proto::SinkLettersRequest,
    ) -> Result<proto::SinkLettersReply, Error> {
        let now_ms = sinks.partitions.clock.later_ms();
        let page = self
            .read(Position(request.after), request.limit as usize, now_ms)
            .await?;
        let last = page.last().map(|it| it.position);
        let has_more = match last {
            Some(last) => !self.read(last, 1, now_ms).await?.is_empty(),
            None => false,
        };
        Ok(proto::SinkLettersReply {
            letters: page
                .iter()
                .filter_map(|it| it.letter.as_ref())
                .map(describe)
                .collect(),
            next: last.filter(|_| has_more).map(|it| it.0),
            ..Default::default()
        })
    }

    /// Retries or drops letters. The inner error is a refusal for the operator.
    async fn take(
        &self,
        sinks: &Sinks,
        request: &proto::SinkLettersRequest,
    ) -> Result<Result<SinkLettersTaken, String>, Status> {
        let mut retry = None;
        if request.action() != Action::Drop {
            match Retry::open(sinks, &self.sink).await {
                Ok(opened) => retry = Some(opened),
                Err(refusal) => return Ok(Err(refusal)),
            }
        }
        let began = Instant::now();
        let mut taken = SinkLettersTaken {
            failures_in_a_row: request.failures_in_a_row,
            ..Default::default()
        };
        while taken.failure.is_none() {
            if began.elapsed() > REQUEST_TIME && request.only.is_none() {
                taken.has_more = true;
                break;
            }
            // Each step reads again, so that it sends nothing that was erased meanwhile.
            let size = retry.as_ref().map_or(usize::MAX, |it| it.batch_max);
            let now_ms = sinks.partitions.clock.later_ms();
            let page = self
                .read(Position::START, size, now_ms)
                .await
                .map_err(unavailable)?;
            let mut letters = Vec::from_iter(page.iter().map_while(|it| it.letter.as_ref()));
            let Some(oldest) = letters.first().map(|it| it.original.id.to_string()) else {
                match page.iter().take_while(|it| it.letter.is_none()).last() {
                    Some(gone) => self.pass(gone.position).await?,
                    None => break,
                }
                continue;
            };
            if let Some(only) = &request.only {
                if *only != oldest {
                    return Ok(Err(format!(
                        "a sink's dead letters are taken in order, and the oldest is {oldest}"
                    )));
                }
                letters.truncate(1);
            }
            let passed = if let Some(retry) = &mut retry {
                let attempt = retry.send(&letters).await;
                attempt.count(&letters, request.action(), &mut taken)
            } else {
                taken.dropped += letters.len() as u64;
                letters.len()
            };
            if passed > 0 {
                self.pass(page[passed - 1].position).await?;
                if request.only.is_some() {
                    break;
                }
            }
        }
        Ok(Ok(taken))
    }

    async fn expire(&self, sinks: &Sinks) -> Option<()> {
        let turn = self.turn();
        let _turn = turn.try_lock().ok()?;
        // Usually the oldest letter stays.
        let mut size = 1;
        loop {
            let now_ms = sinks.partitions.clock.earlier().ms();
            let page = self.read(Position::START, size, now_ms).await.ok()?;
            let is_due = |it: &&Stored| {
                it.letter
                    .as_ref()
                    .is_none_or(|it| it.failed_ms + KEPT_MS <= now_ms)
            };
            let due = Vec::from_iter(page.iter().take_while(is_due));
            self.pass(due.last()?.position).await.ok()?;
            let aged = due.iter().filter(|it| it.letter.is_some()).count();
            magpie_metrics::DEAD_LETTERS_EXPIRED_TOTAL.increment(aged as u64);
            size = usize::MAX;
        }
    }

    /// Reads up to `count` entries that follow both the cursor and `after`.
    async fn read(&self, after: Position, count: usize, now_ms: u64) -> Result<Vec<Stored>, Error> {
        self.archive.follow(self.archive.group.applied()).await?;
        let this = self.clone();
        blocking(move || this.scan(after, count.min(ENTRIES_MAX.get()), now_ms)).await
    }

    fn scan(&self, after: Position, count: usize, now_ms: u64) -> Result<Vec<Stored>, Error> {
        let found = self.archive.group.with_state(|state| {
            let progress = state.sinks().get(self.sink.companion_id())?;
            Some((
                progress.cursor.clone(),
                self.archive.store.series(progress.series_id()),
            ))
        });
        let (cursor, series) = found.ok_or(Error::Closed)?;
        let view = series.view();
        // The series has one topic, so its order is that of the positions.
        let passed = cursor
            .window
            .map_or_else(|| Position::end_of(cursor.done), |it| it.position);
        let above = passed.max(after).0;
        let span = Span {
            above,
            upto: view.span().upto.max(above),
        };
        let mut page = Vec::new();
        let mut bytes = 0;
        let end = scan(&[view], Selection::of(span), |found| {
            let entry = found.entry();
            let entry =
                entry.filter(|it| archived_of(it).expires_ms().is_none_or(|it| now_ms < it));
            let copy =
                entry.map(|it| page::event_of(&self.archive, self.partition, self.scheme, &it));
            let copy = match copy.transpose() {
                Ok(copy) => copy,
                Err(error) => return ControlFlow::Break(Err(error)),
            };
            bytes += copy.as_ref().map_or(0, |it| it.message.bytes());
            page.push(Stored {
                position: Position(found.position),
                letter: copy.and_then(|it| Letter::open(&self.sink, &it)),
            });
            if page.len() >= count || bytes >= BATCH_BYTES {
                return ControlFlow::Break(Ok(()));
            }
            ControlFlow::Continue(())
        })?;
        end.transpose().map(|_| page)
    }

    /// Moves the cursor behind an entry.
    async fn pass(&self, position: Position) -> Result<(), Status> {
        let lost = || Status::unavailable("the cursor of the dead letters was not committed");
        let window = SinkWindow {
            upto: position.index(),
            topic: TopicName::try_from(self.sink.dead_letter_topic.as_str()).map_err(|_| lost())?,
            position,
        };
        let mut to = SinkCursor {
            done: position.index() - 1,
            window: Some(window),
        };
        // The files keep a log entry's messages until the cursor has passed all of it.
        let next = self.read(position, 1, 0).await.map_err(unavailable)?;
        if next
            .first()
            .is_none_or(|it| it.position.index() > position.index())
        {
            to = SinkCursor::after(position.index());
        }
        let step = SinkStep {
            sink: self.sink.companion_id(),
            from: self.cursor().ok_or_else(lost)?,
            to: to.clone(),
            delivered: 0,
            rejected: 0,
            dead_letter: None,
        };
        let command = PartitionCommand::Sinks(Box::new(SinkCommand::Step(step)));
        propose(&self.archive.group, &command)
            .await
            .ok_or_else(lost)?;
        (self.cursor() == Some(to)).then_some(()).ok_or_else(lost)
    }
}

fn describe(letter: &Letter) -> proto::SinkLetter {
    let message = &letter.original.message;
    let shown = message.payload.len().min(PAYLOAD_SHOWN_MAX);
    proto::SinkLetter {
        id: letter.original.id.to_string(),
        topic: message.topic.as_str().to_owned(),
        reason: letter.reason.clone(),
        published_ms: letter.original.published_ms,
        failed_ms: letter.failed_ms,
        payload: message.payload[..shown].to_vec().into(),
        payload_bytes: letter.omitted_bytes.unwrap_or(message.payload.len() as u64),
    }
}

/// Sends dead letters again, with the sink's present destination, condition and template.
struct Retry {
    sender: Sender,
    link: Link,
    /// It shrinks to find the letter for which a batch is rejected.
    batch_max: usize,
}

impl Retry {
    async fn open(sinks: &Sinks, sink: &Sink) -> Result<Self, String> {
        let name = &sink.name;
        if sink.pause.is_some() {
            return Err(format!(
                "the sink is paused: run magpie ctl sink resume {name} first"
            ));
        }
        let sender = Outlet::open(sink.clone(), sinks.origin(name))
            .await
            .sender?;
        Ok(Self {
            // No partition has this number, so a bridge gets a client id of its own.
            link: sender.link(sinks.partitions.count()),
            batch_max: sender.batch_max(),
            sender,
        })
    }

    /// Makes one attempt with the leading letters, of which there is at least one.
    async fn send(&mut self, letters: &[&Letter]) -> Attempt {
        let mut events = Vec::new();
        let mut done = 0;
        for letter in letters {
            match shaped(self.sender.shape(), letter) {
                Ok(Some(event)) => events.push(event),
                _ if !events.is_empty() => break,
                Ok(None) => done += 1,
                Err(why) => {
                    let failure = Some((why, true));
                    return Attempt { done, failure };
                }
            }
        }
        let Outcome { accepted, failure } = self.link.send(&events).await;
        let failure = match failure {
            None => {
                self.batch_max = self.sender.batch_max().min(self.batch_max * 2);
                None
            }
            Some(it) if it.kind == FailureKind::RejectedBatch && events.len() - accepted > 1 => {
                self.batch_max = (events.len() - accepted) / 2;
                None
            }
            Some(it) => {
                let is_final = matches!(
                    it.kind,
                    FailureKind::RejectedBatch | FailureKind::RejectedEvent
                );
                Some((it.reason, is_final))
            }
        };
        Attempt {
            done: done + accepted,
            failure,
        }
    }
}

/// The event to send; `None` if the condition leaves it out.
fn shaped(shape: &Shape, letter: &Letter) -> Result<Option<Event>, String> {
    if letter.omitted_bytes.is_some() {
        return Err("its payload was too large to keep".to_owned());
    }
    match shape.apply(&letter.original) {
        Shaped::Sent(line) => Ok(Some(Event {
            line,
            ..letter.original.clone()
        })),
        Shaped::Filtered => Ok(None),
        Shaped::Failed(why) => Err(why),
    }
}

impl Attempt {
    /// Adds itself to the result of a request. Returns the number of letters to pass.
    fn count(self, letters: &[&Letter], action: Action, taken: &mut SinkLettersTaken) -> usize {
        taken.retried += self.done as u64;
        if self.done > 0 {
            taken.failures_in_a_row = 0;
        }
        let Some(((reason, is_final), letter)) = self.failure.zip(letters.get(self.done)) else {
            return self.done;
        };
        let id = letter.original.id;
        let remedy = if !is_final {
            "Repeat the retry when the receiver works"
        } else if action == Action::Retry {
            "Correct the cause, drop this letter, or retry with --drop-failed"
        } else if taken.failures_in_a_row as usize >= REJECTIONS_MAX {
            "So have the 100 before it, which were dropped: check the receiver and the template"
        } else {
            taken.failures_in_a_row += 1;
            taken.dropped += 1;
            return self.done + 1;
        };
        taken.failure = Some(format!("message {id} has failed again: {reason}. {remedy}"));
        self.done
    }
}
