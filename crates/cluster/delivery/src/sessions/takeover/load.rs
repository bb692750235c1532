//! Loads a stored session as of an attach, from the local replica or else from the leader.

use std::time::Duration;

use magpie_codec::Text;
use magpie_partitions::Error;
use magpie_partitions::query::LOCAL_WITHIN;
use magpie_rpc::CallError;
use magpie_state::partition::{PartitionState, StoredSession};
use magpie_state::{ClientId, Epoch};
use tonic::Status;

use super::{Takeover, taken_over};
use crate::proto;

/// How long the leader gets to apply the attach and respond.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

impl Takeover {
    /// Loads the session of `client` as of its attach under `epoch`. The partition refuses later records of older connections, so a later
    /// read returns the same state. Fails if a newer connection has taken over.
    pub(super) async fn load(
        &self,
        client: &ClientId,
        epoch: Epoch,
    ) -> Result<Box<StoredSession>, Error> {
        let session = self.read(client, epoch).await?;
        session
            .filter(|session| session.attached.is_some_and(|(now, _)| now == epoch))
            .map(Box::new)
            .ok_or_else(taken_over)
    }

    /// Reads the session of `client` from any replica that has applied the log up to `index`.
    pub async fn look_up(
        &self,
        client: &ClientId,
        index: u64,
    ) -> Result<Option<Box<StoredSession>>, Error> {
        let session = self.read(client, Epoch::at(index, 0)).await?;
        Ok(session.map(Box::new))
    }

    /// Reads the session from a replica that has applied the attach of `epoch`.
    async fn read(&self, client: &ClientId, epoch: Epoch) -> Result<Option<StoredSession>, Error> {
        let attempt = || async {
            match self.load_here(client, epoch, LOCAL_WITHIN).await {
                Some(session) => Ok(session),
                None => self.load_from_leader(client, epoch).await,
            }
        };
        let too_late = Error::Unknown("loading the client's session timed out");
        let calls = &self.inner.partitions.calls;
        calls
            .retry(self.partition_of(client), too_late, attempt)
            .await
    }

    /// Reads from the local replica. Returns `None` if there is none, if it is still being copied, or if it lags.
    async fn load_here(
        &self,
        client: &ClientId,
        epoch: Epoch,
        within: Duration,
    ) -> Option<Option<StoredSession>> {
        let groups = &self.inner.partitions.groups;
        let leaders = &self.inner.partitions.leaders;
        let partition = self.partition_of(client);
        // Waiting for the attach rules out a blank replica. Index 0 waits for nothing, so the replica has to be chosen with care.
        let group = match epoch.index() {
            0 => groups.knowing(partition, leaders),
            _ => groups.partition(partition),
        }?;
        let applied = group.wait_applied(epoch.index());
        tokio::time::timeout(within, applied).await.ok()?.ok()?;
        Some(group.with_state(|state: &PartitionState| state.sessions().get(client)))
    }

    async fn load_from_leader(
        &self,
        client: &ClientId,
        epoch: Epoch,
    ) -> Result<Option<StoredSession>, CallError> {
        let request = proto::LoadRequest {
            client: client.to_string(),
            epoch: epoch.0,
        };
        let calls = &self.inner.partitions.calls;
        let reply = calls
            .leader(self.partition_of(client), request, APPLIED_WITHIN)
            .await?;
        if reply.session.is_empty() {
            return Ok(None);
        }
        match StoredSession::decode(reply.session) {
            Ok(session) => Ok(Some(session)),
            Err(error) => Err(CallError::Failed(Status::internal(error.to_string()))),
        }
    }

    /// Serves a node that cannot read the session from a replica of its own.
    pub(crate) async fn serve_load(
        &self,
        request: proto::LoadRequest,
    ) -> Result<proto::LoadReply, Status> {
        self.inner.partitions.check_formed()?;
        let client = Text::try_from(request.client)
            .map_err(|_| Status::invalid_argument("not a client id"))?;
        let client = ClientId(client);
        let epoch = Epoch(request.epoch);
        let session = self
            .load_here(&client, epoch, APPLIED_WITHIN)
            .await
            .ok_or_else(|| Status::unavailable("the local replica is missing or lags"))?;
        Ok(proto::LoadReply {
            session: session.map(|session| session.encode()).unwrap_or_default(),
        })
    }
}
