//! Holds back the requests that only announce a commit, as long as nothing on the follower waits for it (ADR 49).
//!
//! Such a notice and its reply are half of the messages of a lone entry. Every request and heartbeat carries the commit index, so a follower
//! that gets no notice learns it within one heartbeat interval.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use magpie_state::NodeId;
use openraft::LogIdOptionExt as _;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;

use super::entry::{Payload, Types};

/// A request with more entries counts as awaited. Its notice is cheap in comparison, and usually shares the next request.
const ENTRIES_CHECKED_MAX: usize = 4;

type Request = AppendEntriesRequest<Types>;
/// See [`Observer::is_awaited_on`](crate::Observer::is_awaited_on).
type IsAwaitedOn = dyn Fn(NodeId, &Bytes) -> bool + Send + Sync;

/// Tells which commits a group's followers wait for. Cheap to clone.
#[derive(Clone)]
pub(super) struct Awaited {
    pub(super) command: Arc<IsAwaitedOn>,
    /// The highest read index that this node has given out. Its reader may wait on any replica.
    pub(super) read_index: watch::Receiver<u64>,
}

/// Raises [`Awaited::read_index`], which sends the notices that a reader of `index` may wait for.
pub(super) fn release(highest: &watch::Sender<u64>, index: u64) {
    highest.send_if_modified(|it| std::mem::replace(it, index.max(*it)) < index);
}

/// The state of one append stream.
struct Notices<S> {
    requests: S,
    follower: NodeId,
    awaited: Awaited,
    /// The follower waits for the commit of the entries below this index.
    awaited_below: u64,
    /// It has received the commit of the entries below this index; `None` before the first request.
    told_below: Option<u64>,
    /// The latest notice, unless a request was sent since.
    held: Option<Request>,
}

/// Passes on the requests of an append stream, without the notices that `follower` does not wait for.
pub(super) fn only_awaited(
    requests: impl Stream<Item = Request> + Send + Unpin,
    follower: NodeId,
    awaited: Awaited,
) -> impl Stream<Item = Request> + Send {
    let notices = Notices {
        requests,
        follower,
        awaited,
        awaited_below: 0,
        told_below: None,
        held: None,
    };
    stream::unfold(notices, async |mut notices| {
        let request = notices.next().await?;
        notices.record(&request);
        Some((request, notices))
    })
}

impl<S: Stream<Item = Request> + Unpin> Notices<S> {
    async fn next(&mut self) -> Option<Request> {
        loop {
            let told_below = self.told_below.unwrap_or(0);
            let read = self.awaited.read_index.wait_for(|it| *it >= told_below);
            let is_held = self.held.is_some();
            let request = tokio::select! {
                biased;
                request = self.requests.next() => request?,
                true = async { read.await.is_ok() }, if is_held => return self.held.take(),
            };
            self.held = None;
            let is_due = self.told_below.is_none() || told_below < self.awaited_below;
            if is_due || !request.entries.is_empty() {
                return Some(request);
            }
            self.held = Some(request);
        }
    }

    fn record(&mut self, request: &Request) {
        let is_awaited = |payload: &Payload| match payload {
            Payload::Normal(command) => (self.awaited.command)(self.follower, &command.0),
            Payload::Blank(_) | Payload::Membership(_) | Payload::Unread => true,
        };
        let (first, entries) = (request.prev_log_id.next_index(), &request.entries);
        let end = first + entries.len() as u64;
        // Nothing is known about the entries of earlier streams.
        if self.told_below.is_none()
            || entries.len() > ENTRIES_CHECKED_MAX
            || entries.iter().any(|it| is_awaited(&it.payload))
        {
            self.awaited_below = end;
        }
        self.told_below = Some(request.leader_commit.next_index().min(end));
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::entry::{Command, Entry, Vote, log_id};

    /// A request with these entries, or a read index.
    enum Step {
        Append(Range<u64>, u64),
        Read(u64),
    }
    use Step::{Append, Read};

    /// The commit index that is sent after each step, behind a first request for entry 1. The follower waits only for entry 5.
    fn sent<const N: usize>(steps: [Step; N]) -> [Option<u64>; N] {
        let ((input, requests), read_index) = (mpsc::channel(1), watch::Sender::new(0));
        let awaited = Awaited {
            command: Arc::new(|_, command| command == "5"),
            read_index: read_index.subscribe(),
        };
        let mut output = pin!(only_awaited(
            ReceiverStream::new(requests),
            NodeId(2),
            awaited
        ));
        let mut play = |step| {
            match step {
                Append(indexes, commit) => {
                    let entry = |index: u64| Entry {
                        log_id: log_id(1, index),
                        payload: Payload::Normal(Command(index.to_string().into())),
                    };
                    let request = Request {
                        vote: Vote::new_committed(1, 1),
                        prev_log_id: Some(log_id(1, indexes.start - 1)),
                        entries: indexes.map(entry).collect(),
                        leader_commit: Some(log_id(1, commit)),
                    };
                    assert!(input.try_send(request).is_ok());
                }
                Read(index) => _ = read_index.send_replace(index),
            }
            Some(output.next().now_or_never()??.leader_commit?.index)
        };
        assert_eq!(play(Append(1..2, 0)), Some(0));
        steps.map(play)
    }

    #[test]
    fn a_commit_is_announced_until_the_follower_knows_that_of_each_awaited_entry() {
        let steps = [
            Append(2..2, 1),
            Append(2..3, 1),
            Append(3..3, 2),
            Append(3..7, 2),
            Append(7..7, 4),
            Append(7..7, 6),
            Append(7..8, 6),
            Append(8..8, 7),
        ];
        let expected = [
            Some(1),
            Some(1),
            None,
            Some(2),
            Some(4),
            Some(6),
            Some(6),
            None,
        ];
        assert_eq!(sent(steps), expected);
    }

    #[test]
    fn a_read_index_releases_the_notice_that_covers_it() {
        let held = [Append(2..3, 1), Append(3..3, 2), Read(1), Read(2), Read(2)];
        assert_eq!(sent(held), [Some(1), None, None, Some(2), None]);
        let later = [Append(2..3, 1), Read(2), Append(3..3, 2)];
        assert_eq!(sent(later), [Some(1), None, Some(2)]);
        // The request after it has announced that commit, and the notice would be out of order.
        let overtaken = [Append(2..3, 1), Append(3..3, 2), Append(3..4, 2), Read(3)];
        assert_eq!(sent(overtaken), [Some(1), None, Some(2), None]);
    }
}
