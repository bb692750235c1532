//! Removes expired retained messages. The state machine reads no clock, so each partition's leader proposes a command with the cluster
//! time.

use std::time::Duration;

use magpie_partitions::Clock;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::PartitionId;
use magpie_state::partition::PartitionCommand;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Removes expired retained messages during one term.
pub(crate) async fn lead(clock: Clock, _: PartitionId, group: Partition) {
    loop {
        group
            .until(|it| it.retained().next_expiry_ms().is_some())
            .await;
        magpie_task::tick(LOOK_EVERY).await;
        let now_ms = clock.earlier().ms();
        while group
            .with_state(|it| it.retained().next_expiry_ms())
            .is_some_and(|at| at <= now_ms)
        {
            let command = PartitionCommand::ExpireRetained { now_ms };
            if propose(&group, &command).await.is_none() {
                break;
            }
        }
    }
}
