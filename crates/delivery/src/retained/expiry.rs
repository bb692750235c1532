//! Removes expired retained messages. The state machine reads no clock, so each partition's leader proposes a command with its wall clock
//! time.

use std::time::Duration;

use magpie_control::{ControlGroup, Health};
use magpie_failpoint::wall_ms;
use magpie_partitions::Readiness;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::PartitionCommand;
use magpie_state::{PartitionId, Version};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Removes expired retained messages during one term.
pub(crate) async fn lead(
    (control, health): (ControlGroup, Health),
    _: PartitionId,
    group: Partition,
) {
    let readiness = health.readiness();
    loop {
        // A clock that is ahead would remove live messages, but it also makes the node unready. The clock is read before the sleep, so that
        // the readiness check has time to notice a jump.
        let now_ms = wall_ms();
        magpie_task::tick(LOOK_EVERY).await;
        while control.allows(Version::RETAINED_EXPIRY)
            && *readiness.borrow() == Readiness::Ready
            && group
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
