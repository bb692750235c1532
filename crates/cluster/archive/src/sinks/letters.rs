//! An operator's requests about the dead letters of a sink. The leader of their partition serves
//! them, in [`companion`](super::companion).

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::MessageId;
use magpie_partitions::{Error, Timeout};
use magpie_rpc::CallError;

use super::{SinkError, Sinks};
use crate::proto::sink_letters_request::Action;
use crate::proto::{self, SinkLetter, SinkLettersTaken};

/// A list of dead letters has this many bytes of each payload.
pub const PAYLOAD_SHOWN_MAX: usize = 1024;
/// A retry ends with a request to the receiver, whose timeout may be two minutes.
const ANSWER_WITHIN: Duration = Duration::from_secs(140);

/// Some letters, and the position of the next page.
type LetterPage = (Vec<SinkLetter>, Option<u64>);

/// An order for the oldest dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LetterOrder {
    /// Send them again, and stop at one that fails.
    Retry,
    /// Send them again, and delete those that are rejected again.
    RetryOrDrop {
        /// See [`SinkLettersTaken::failures_in_a_row`]; 0 for the first request.
        failures_in_a_row: u32,
    },
    /// Delete them.
    Drop,
}

impl Sinks {
    /// Reads up to `limit` dead letters above a position, oldest first, and the position of the
    /// next page.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn letters<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        limit: u32,
    ) -> BoxFuture<'a, Result<LetterPage, SinkError>> {
        Box::pin(async move {
            let request = proto::SinkLettersRequest {
                after,
                limit,
                ..Default::default()
            };
            let reply = self.ask_companion(name, request).await?;
            Ok((reply.letters, reply.next))
        })
    }

    /// Retries or drops the oldest dead letters for a few seconds, or `only` the oldest one.
    ///
    /// # Errors
    /// [`Error::Refused`] if a paused sink is to retry, or `only` is not the oldest letter.
    pub fn take_letters<'a>(
        &'a self,
        name: &'a str,
        order: LetterOrder,
        only: Option<MessageId>,
    ) -> BoxFuture<'a, Result<SinkLettersTaken, SinkError>> {
        let (action, failures_in_a_row) = match order {
            LetterOrder::Retry => (Action::Retry, 0),
            LetterOrder::RetryOrDrop { failures_in_a_row } => {
                (Action::RetryOrDrop, failures_in_a_row)
            }
            LetterOrder::Drop => (Action::Drop, 0),
        };
        let request = proto::SinkLettersRequest {
            action: action.into(),
            only: only.map(|it| it.to_string()),
            failures_in_a_row,
            ..Default::default()
        };
        Box::pin(async move {
            Ok(self
                .ask_companion(name, request)
                .await?
                .taken
                .unwrap_or_default())
        })
    }

    async fn ask_companion(
        &self,
        name: &str,
        mut request: proto::SinkLettersRequest,
    ) -> Result<proto::SinkLettersReply, SinkError> {
        self.control.catch_up().await?;
        let sink = self.sink_named(name).ok_or(SinkError::NotFound)?;
        if self.dead_letter_budget(&sink) == 0 {
            return Ok(proto::SinkLettersReply::default());
        }
        let partition = sink.dead_letter_partition(self.partitions.count());
        request.partition = partition.0.into();
        request.sink = sink.id;
        let calls = &self.partitions.calls;
        let reply = calls
            .leader(partition, request, Timeout::Exact(ANSWER_WITHIN))
            .await;
        let reply = reply.map_err(|error| match error {
            CallError::NotSent(_) => Error::NotProposed(
                "the partition of the dead letters has no leader: check magpie ctl status, and repeat the request",
            ),
            _ => Error::Unknown("the partition of the dead letters has not answered; repeat the request"),
        })?;
        match reply.refusal {
            Some(why) => Err(Error::Refused(why).into()),
            None => Ok(reply),
        }
    }
}
