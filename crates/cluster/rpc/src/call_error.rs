//! The one error of calls between nodes.

use std::borrow::Cow;
use std::error::Error as _;
use std::time::Duration;

use tonic::{Code, ConnectError, Status};

/// The cause of a failed call. The variant says whether the call may have had an effect.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The request has not left this node, so any call may be repeated.
    #[error("{0}")]
    NotSent(Cow<'static, str>),
    /// The request may have arrived, but no reply has. Only an idempotent call may be repeated.
    #[error("{0}")]
    Unknown(Cow<'static, str>),
    /// The node has answered with an error. Its handler may have done a part of the work.
    #[error("{}", .0.message())]
    Failed(Status),
}

impl CallError {
    /// The error of a call whose deadline has passed.
    pub const TIMED_OUT: Self = Self::unknown("no answer in time");

    /// [`NotSent`](Self::NotSent), with a fixed cause.
    pub const fn not_sent(cause: &'static str) -> Self {
        Self::NotSent(Cow::Borrowed(cause))
    }

    /// [`Unknown`](Self::Unknown), with a fixed cause.
    pub const fn unknown(cause: &'static str) -> Self {
        Self::Unknown(Cow::Borrowed(cause))
    }

    /// Whether the node may have served the request.
    pub const fn may_have_arrived(&self) -> bool {
        !matches!(self, Self::NotSent(_))
    }

    /// The code with which the node has answered, if it has.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Failed(status) => Some(status.code()),
            Self::NotSent(_) | Self::Unknown(_) => None,
        }
    }

    /// The status with which a handler passes this error on.
    pub fn into_status(self) -> Status {
        match self {
            Self::Failed(status) => status,
            Self::NotSent(cause) | Self::Unknown(cause) => Status::unavailable(cause),
        }
    }

    /// Bounds the duration of a call. `None` leaves that to the caller.
    ///
    /// # Errors
    /// The call has failed or timed out.
    pub async fn within<T>(
        limit: Option<Duration>,
        call: impl Future<Output = Result<T, Self>>,
    ) -> Result<T, Self> {
        let Some(limit) = limit else {
            return call.await;
        };
        let outcome = tokio::time::timeout(limit, call).await;
        outcome.unwrap_or(Err(Self::TIMED_OUT))
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // Only a status that the transport has made on this node has a source.
        let causes = Vec::from_iter(std::iter::successors(status.source(), |it| (*it).source()));
        match causes.last().map(ToString::to_string) {
            Some(root) if causes.iter().any(|it| it.is::<ConnectError>()) => {
                Self::NotSent(root.into())
            }
            // Both ends cancel a call at its deadline.
            _ if status.code() == Code::Cancelled => Self::TIMED_OUT,
            Some(root) => Self::Unknown(root.into()),
            None => Self::Failed(status),
        }
    }
}
