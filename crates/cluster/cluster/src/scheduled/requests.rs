//! The limits on scheduled messages, and the requests that list and cancel them.

use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use magpie_codec::{MessageId, Text};
use magpie_partitions::interface::message_id::position_of;
use magpie_state::{PartitionId, ScheduleLimits, ScheduleRecord, ScheduleSize};

use super::Scheduler;
use crate::scheduled::list;
use crate::{Error, ScheduledPage, ScheduledQuery};

impl Scheduler {
    /// The longest delay of a scheduled message; `None` unless `cluster.delayed` is set.
    pub fn delay_max(&self) -> Option<Duration> {
        let settings = self.partitions.config.settings.get();
        settings.delayed.then_some(settings.delay_max)
    }

    /// The limits for a record that schedules a message.
    pub fn limits(&self) -> ScheduleLimits {
        let settings = self.partitions.config.settings.get();
        let share = |limit: u64| limit.div_ceil(self.partitions.count().into());
        ScheduleLimits {
            all: ScheduleSize {
                messages: share(settings.delayed_max),
                bytes: share(settings.delayed_bytes_max.as_u64()),
            },
            user: ScheduleSize {
                messages: settings.user_delayed_max,
                bytes: settings.user_delayed_bytes_max.as_u64(),
            },
        }
    }

    /// Lists scheduled messages.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if a partition does not respond.
    pub fn list<'a>(
        &'a self,
        query: &'a ScheduledQuery,
    ) -> BoxFuture<'a, Result<ScheduledPage, Error>> {
        let mut partitions = Vec::from_iter(self.partitions.all());
        partitions.retain(|it| {
            query
                .topic
                .as_ref()
                .is_none_or(|topic| self.partitions.of_topic(topic) == *it)
        });
        Box::pin(list::read(&self.partitions.calls, partitions, query))
    }

    /// Counts the scheduled messages of a user.
    ///
    /// # Errors
    /// As [`list`](Self::list).
    pub fn count_of<'a>(&'a self, user: &'a str) -> BoxFuture<'a, Result<u64, Error>> {
        let partitions = Vec::from_iter(self.partitions.all());
        Box::pin(list::count(&self.partitions.calls, partitions, user))
    }

    /// Cancels a scheduled message. Returns false if it is not waiting.
    ///
    /// # Errors
    /// [`Error::NotProposed`]; [`Error::Unknown`], after which it may be cancelled.
    pub fn cancel(&self, id: MessageId) -> BoxFuture<'_, Result<bool, Error>> {
        // After a restore to more partitions, several accept the id.
        let places = self.partitions.all().filter_map(|it| {
            position_of(
                id,
                Some(it),
                (self.control.id_scheme(), self.partitions.count()),
            )
            .ok()
        });
        Box::pin(
            self.change_schedules(
                places
                    .map(|(partition, at)| (partition, ScheduleRecord::Cancel(at)))
                    .collect(),
            ),
        )
    }

    /// Cancels all scheduled messages of a user.
    ///
    /// # Errors
    /// As [`cancel`](Self::cancel).
    pub fn cancel_all_of(&self, user: &Text) -> BoxFuture<'_, Result<(), Error>> {
        let records = self
            .partitions
            .all()
            .map(|it| (it, ScheduleRecord::CancelUser(user.clone())))
            .collect();
        Box::pin(async move { self.change_schedules(records).await.map(drop) })
    }

    /// Returns whether a partition has accepted its record.
    async fn change_schedules(
        &self,
        records: Vec<(PartitionId, ScheduleRecord)>,
    ) -> Result<bool, Error> {
        let commit = async |(partition, record): (_, ScheduleRecord)| {
            self.partitions
                .stream(partition)
                .commit(&[record.into()])
                .await?
                .or(
                    "a partition has no leader; repeat the request",
                    "a partition did not confirm the cancellation; repeat the request",
                )
                .map(|it| it.is_whole())
        };
        Ok(
            try_join_all(Vec::from_iter(records.into_iter().map(commit)))
                .await?
                .contains(&true),
        )
    }
}
