//! The record of completed erasures: a partition's leader keeps it within its limits, and serves it in pages. See ADR 36.

use std::time::Duration;

use bytes::Bytes;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::groups::Groups;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::query::{partition_id, replica, unavailable};
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{PartitionCommand, PartitionState, RecordLimits};
use magpie_state::{PartitionId, Position};
use tonic::Status;

use super::Eraser;
use crate::proto;

const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::ERASURE_RECORD_BYTES,
    &magpie_metrics::ERASURE_RECORD_UNSAVED_PERCENT,
];
const TRIM_EVERY: Duration = Duration::from_secs(10);
/// The most pending erasures in a reply.
const PENDING_MAX: usize = 2048;
/// The size at which a reply with completed erasures ends.
const PAGE_BYTES: usize = 128 << 10;

impl Eraser {
    /// Trims the partition's record during one term.
    pub(super) async fn trim_record(self, partition: PartitionId, group: Partition) {
        let gauges = LeaderGauges::new(partition, &GAUGES);
        loop {
            gauges.set([
                group.with_state(|it| it.erasure_record().bytes()),
                self.unsaved_percent(&group),
            ]);
            magpie_task::tick(TRIM_EVERY).await;
            let now_ms = self.partitions.clock.earlier().ms();
            let settings = self.partitions.config.settings.get();
            let age_ms = u64::try_from(settings.erasure_record_age.as_millis()).unwrap_or(u64::MAX);
            let limits = RecordLimits {
                from_ms: now_ms.saturating_sub(age_ms),
                bytes_max: self.record_bytes_max(),
            };
            if !settings.is_provisional
                && group.with_state(|state| state.exceeds_erasure_record(limits))
            {
                propose(&group, &PartitionCommand::TrimErasureRecord(limits)).await;
            }
        }
    }

    /// The highest share of its record, in percent, that a partition which this node leads needs for the erasures since the last backup. Near
    /// 100, the record drops some of them, and then this stays at 100.
    pub fn record_unsaved_percent(&self) -> u64 {
        let percents = self.led().map(|group| self.unsaved_percent(&group));
        percents.max().unwrap_or(0)
    }

    fn unsaved_percent(&self, group: &Partition) -> u64 {
        let Some(last_ms) = self.control.state(|state| state.last_backup_ms()) else {
            return 0;
        };
        let bytes_max = self.record_bytes_max().max(1);
        group.with_state(|state| {
            let percent = state
                .erasure_record_bytes_since(last_ms)
                .saturating_mul(100)
                / bytes_max;
            match state.history().awaited() {
                // The record is not trimmed meanwhile.
                Some(_) => 0,
                None if state.erasure_record().has_overflowed_since(last_ms) => percent.max(100),
                None => percent,
            }
        })
    }

    /// A partition's share of the record.
    fn record_bytes_max(&self) -> u64 {
        let partitions = self
            .control
            .state(|state| state.settings().partitions.max(1));
        self.partitions
            .config
            .settings
            .get()
            .erasure_record_bytes
            .as_u64()
            / u64::from(partitions)
    }
}

/// Serves the pending erasures and then the completed ones. In this order, one that is completed between two pages is not missed.
pub(crate) async fn serve(
    groups: &Groups,
    request: proto::ErasureRecordRequest,
) -> Result<proto::ErasureRecordReply, Status> {
    let group = replica(groups, partition_id(request.partition)?)?;
    group.catch_up().await.map_err(unavailable)?;
    let pages = PartitionState::ERASURE_PAGES;
    let mut erasures = Vec::new();
    let next = if request.after.starts_with(pages) {
        let index = group.with_state(|it| it.erasure_record().changed_at());
        let rows = group
            .stored_rows(index, pages, request.after.to_vec(), PAGE_BYTES)
            .await;
        let rows = rows.map_err(unavailable)?;
        erasures.extend(rows.iter().flat_map(|(_, page)| page));
        rows.last().map(|(key, _)| key.clone())
    } else {
        let above = request
            .after
            .last_chunk()
            .map_or(Position::START, |it| Position(u64::from_be_bytes(*it)));
        let pending: Vec<_> = group.with_state(|state| {
            let pending = state.pending_erasures().as_recorded(above);
            pending.take(PENDING_MAX).collect()
        });
        pending.iter().for_each(|it| it.encode(&mut erasures));
        Some(match pending.get(PENDING_MAX - 1) {
            // The zero keeps it from looking like the key of a page.
            Some(last) => [&[0][..], &last.at.0.to_be_bytes()].concat(),
            None => pages.to_vec(),
        })
    };
    Ok(proto::ErasureRecordReply {
        erasures: erasures.into(),
        next: next.map(Bytes::from),
    })
}
