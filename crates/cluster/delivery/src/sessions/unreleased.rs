//! Finds the Packet Identifiers of a client's QoS 2 publishes that await PUBREL. Each is stored in the partition of its message's topic, so
//! all partitions are read.

use futures::future::try_join_all;
use magpie_codec::{PacketId, Text};
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::{Error, Partitions};
use magpie_state::{ClientId, PartitionId};
use tonic::Status;

use crate::proto;

/// Reads all partitions linearizably.
pub(crate) async fn read(
    partitions: &Partitions,
    client: &ClientId,
) -> Result<Vec<(PacketId, PartitionId)>, Error> {
    // A skipped identifier could later make its partition drop a message as a duplicate.
    partitions.outages().check_all()?;
    let reads = Vec::from_iter(partitions.all().map(|it| read_one(partitions, it, client)));
    let mut unreleased = Vec::new();
    for (partition, reply) in (0..).map(PartitionId).zip(try_join_all(reads).await?) {
        let numbers = reply.packet_ids.into_iter();
        let ids = numbers.filter_map(|it| PacketId::new(u16::try_from(it).ok()?));
        unreleased.extend(ids.map(|id| (id, partition)));
    }
    Ok(unreleased)
}

async fn read_one(
    partitions: &Partitions,
    partition: PartitionId,
    client: &ClientId,
) -> Result<proto::UnreleasedReply, Error> {
    let too_late = "a partition has no leader with a quorum";
    let at_least = partitions.read_index(partition).await?;
    let request = proto::UnreleasedRequest {
        partition: u32::from(partition.0),
        at_least,
        client: client.to_string(),
    };
    let within = partitions.config.publish_deadline;
    partitions
        .calls
        .until_replica(partition, request, within, too_late)
        .await
}

/// The caller bounds the wait.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::UnreleasedRequest,
) -> Result<proto::UnreleasedReply, Status> {
    let client =
        Text::try_from(request.client).map_err(|_| Status::invalid_argument("not a client id"))?;
    let group = replica(groups, partition_id(request.partition)?)?;
    let applied = group.wait_applied(request.at_least).await;
    applied.map_err(unavailable)?;
    let ids = group.with_state(|state| state.unreleased(&ClientId(client)));
    Ok(proto::UnreleasedReply {
        packet_ids: ids.iter().map(|id| u32::from(id.number())).collect(),
    })
}
