//! Asks a partition whether it already has a message that its publisher may be retrying. Such a retry must not be refused (P1).

use magpie_codec::{PacketId, Text};
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::{Error, Partitions};
use magpie_state::{ClientId, Dedup, Epoch, PartitionId, Position, PublishKey};
use tonic::Status;

use crate::proto;

/// The marks by which a partition recognizes a retry.
#[derive(Debug, Clone)]
pub struct Retry {
    /// The publisher.
    pub client: ClientId,
    /// The partition of the topic.
    pub partition: PartitionId,
    /// For QoS 2 in a persistent session, with the [digest](magpie_state::partition::retry_digest) of the message.
    pub dedup: Option<(Dedup, u64)>,
    /// The idempotency key, as it is stored.
    pub key: Option<PublishKey>,
}

/// Reads linearizably.
pub(crate) async fn find(
    partitions: &Partitions,
    retry: &Retry,
) -> Result<Option<Position>, Error> {
    let too_late = "the topic's partition has no leader with a quorum";
    let at_least = partitions.read_index(retry.partition).await?;
    let request = proto::FirstAttemptRequest {
        partition: retry.partition.0.into(),
        at_least,
        client: retry.client.to_string(),
        session: retry.dedup.map_or(0, |it| it.0.session.0),
        packet_id: retry.dedup.map_or(0, |it| it.0.packet_id.number().into()),
        digest: retry.dedup.map_or(0, |it| it.1),
        key_name: retry
            .key
            .map(|it| it.name.to_vec().into())
            .unwrap_or_default(),
        key_content: retry.key.map_or(0, |it| it.content),
    };
    let within = partitions.config.publish_deadline;
    let reply = partitions
        .calls
        .until_replica(retry.partition, request, within, too_late);
    Ok(reply.await?.position.map(Position))
}

/// The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::FirstAttemptRequest,
) -> Result<proto::FirstAttemptReply, Status> {
    let client =
        Text::try_from(request.client).map_err(|_| Status::invalid_argument("not a client id"))?;
    let packet_id = request.packet_id.try_into().ok().and_then(PacketId::new);
    let session = Epoch(request.session);
    let dedup = packet_id.map(|packet_id| (Dedup { session, packet_id }, request.digest));
    let content = request.key_content;
    let key = request.key_name[..]
        .try_into()
        .ok()
        .map(|name| PublishKey { name, content });
    let group = replica(groups, partition_id(request.partition)?)?;
    group
        .wait_applied(request.at_least)
        .await
        .map_err(unavailable)?;
    let position = group.with_state(|state| state.first_attempt(&ClientId(client), dedup, key));
    Ok(proto::FirstAttemptReply {
        position: position.map(|it| it.0),
    })
}
