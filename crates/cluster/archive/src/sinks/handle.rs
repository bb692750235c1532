//! The [`Sinks`] handle, through which operators manage sinks.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use magpie_codec::{MessageId, TopicFilter, TopicName};
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::query::RetryPause;
use magpie_partitions::{Error, Partitions};
use magpie_sink::{Destination, Origin};
use magpie_state::Version;
use magpie_state::control::{ControlCommand, ControlState, Requirement};
use magpie_state::{
    ClusterId, PartitionId, SINK_BYTES_DEFAULT, SINK_BYTES_MIN, SINK_FILTERS_MAX, Sink, SinkChange,
    SinkDestination, SinkStart,
};
use magpie_task::{Backoff, Live};

use super::skips::SinkSkips;
use super::{SinkTasks, status};
use crate::{SettleQos0, SinkStatus, proto};

const NAME_BYTES_MAX: usize = 64;
/// The longest filter or dead-letter topic. Every partition stores the filters.
const TOPIC_BYTES_MAX: usize = 1024;

/// A sink to add.
#[derive(Debug, Clone)]
pub struct NewSink {
    /// 1 to 64 letters, digits, dots, hyphens and underscores.
    pub name: String,
    /// Topic filters without `$share`.
    pub filters: Vec<String>,
    /// The receiver.
    pub destination: Destination,
    /// The budget of its backlog; by default [`SINK_BYTES_DEFAULT`].
    pub bytes_max: Option<u64>,
    /// By default `$events/dead-letters/NAME`.
    pub dead_letter_topic: Option<String>,
    /// The budget of its dead letters; by default a quarter of that of its backlog.
    pub dead_letter_bytes: Option<u64>,
    /// Its first message.
    pub start: SinkStart,
    /// Whether it gets the QoS 0 messages too.
    pub stores_qos0: bool,
}

impl NewSink {
    /// The dead-letter topic, or its default.
    pub fn dead_letter_topic(&self) -> String {
        let given = self.dead_letter_topic.clone();
        given.unwrap_or_else(|| dead_letter_topic(&self.name))
    }
}

/// The values of a sink to replace. Its cursor and backlog stay.
#[derive(Debug, Clone, Default)]
pub struct SinkUpdate {
    /// The receiver, with its secrets.
    pub destination: Option<Destination>,
    /// The budget of its backlog.
    pub bytes_max: Option<u64>,
    /// See [`NewSink::dead_letter_bytes`].
    pub dead_letter_bytes: Option<Option<u64>>,
    /// Whether it collects the QoS 0 messages from now on.
    pub stores_qos0: Option<bool>,
}

/// Why a sink was not added or changed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SinkError {
    /// A value is not valid.
    #[error("{why}")]
    Invalid {
        /// `name`, `filters`, `bytes`, `dead_letter_topic`, `from`, or a field of the destination.
        field: &'static str,
        /// The problem and its remedy.
        why: String,
    },
    /// The name is taken.
    #[error("a sink of this name exists already: choose another name, or remove it first")]
    Exists,
    /// No sink has this name.
    #[error("there is no sink of this name")]
    NotFound,
    /// The message is not among those that [block](SinkStatus::blocking) the sink.
    #[error(
        "this message does not block the sink at present, so it was not skipped; magpie ctl sink list shows those that do"
    )]
    NotBlocking,
    /// After [`Error::Unknown`], the change may still take effect.
    #[error(transparent)]
    Cluster(#[from] Error),
}

type Changed<'a> = BoxFuture<'a, Result<(), SinkError>>;

/// Adds, changes and inspects sinks. A change returns when it is in force in every partition. Cheap to clone.
#[derive(Clone)]
pub struct Sinks {
    pub(crate) partitions: Partitions,
    pub(super) control: ControlGroup,
    pub(super) members: Members,
    settle_qos0: SettleQos0,
    pub(super) last_round: Arc<Live<Vec<SinkStatus>>>,
    /// The messages that this node has kept out of the partitions' logs, and so out of sinks.
    pub skips: Arc<SinkSkips>,
}

impl Sinks {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane, settle_qos0: SettleQos0) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            settle_qos0,
            last_round: Arc::default(),
            skips: Arc::default(),
        }
    }

    /// Starts the delivery of the backlogs that this node leads.
    pub fn start(&self) {
        magpie_task::spawn(SinkTasks::run(self.clone()));
    }

    /// The sinks as this node knows them, oldest first.
    pub fn all(&self) -> Vec<Sink> {
        let control = &self.control;
        control.state(|state| state.sinks().sinks.clone())
    }

    /// The destination of a sink, with its secrets.
    pub fn destination(&self, name: &str) -> Option<Destination> {
        Destination::from_bytes(&self.sink_named(name)?.destination.0).ok()
    }

    /// The sinks with their progress, as the partitions' leaders report it.
    pub fn status(&self) -> BoxFuture<'_, Vec<SinkStatus>> {
        Box::pin(status::collect(self))
    }

    /// The status of a second ago, if this node leads the control group. It asks no partition.
    pub fn last_round(&self) -> Arc<Vec<SinkStatus>> {
        self.last_round.get()
    }

    /// The budget of a sink's dead letters in the cluster's data format.
    pub fn dead_letter_budget(&self, sink: &Sink) -> u64 {
        sink.dead_letter_budget(self.control.format().get())
    }

    /// The QoS 0 and direct messages that each sink has skipped, by its id. Each node counts them from its start.
    pub fn skips(&self) -> BoxFuture<'_, BTreeMap<u64, u64>> {
        Box::pin(status::skipped(self))
    }

    /// The name by which bridges know this cluster.
    pub fn bridge_name(&self) -> String {
        let cluster = self.control.state(ControlState::cluster);
        cluster.map(ClusterId::bridge_name).unwrap_or_default()
    }

    /// Describes a sink of this name to its sender.
    pub fn origin(&self, name: &str) -> Origin {
        Origin {
            sink: name.to_owned(),
            cluster: self.bridge_name(),
            clock: self.partitions.clock.clone(),
            partitions: self.control.state(|state| state.settings().partitions),
            is_strict: self.control.allows(Version::DEAD_LETTERS),
        }
    }

    /// Checks that a destination is valid.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn check_destination(&self, destination: &Destination) -> Result<(), SinkError> {
        if destination.batch_wait_ms.is_some() && !self.control.allows(Version::BATCH_WAITS) {
            return Err(Error::TooNew(Requirement::BATCH_WAITS).into());
        }
        let checked = destination.validate();
        checked.map_err(|error| invalid(error.field, error.to_string()))
    }

    /// Checks a sink as [`add`](Self::add) does, without any request.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn check(&self, new: &NewSink) -> Result<(), SinkError> {
        check_name(&new.name)?;
        let filters = parse_filters(&new.filters)?;
        check_budget(new.bytes_max)?;
        self.check_destination(&new.destination)?;
        if let Some(topic) = &new.dead_letter_topic {
            self.check_dead_letter_topic(topic, &new.name)?;
        }
        let is_covered = |rule: &TopicFilter| filters.iter().any(|it| it.overlaps(rule));
        if new.start != SinkStart::Now
            && !self.control.state(|state| {
                state
                    .history()
                    .rules
                    .iter()
                    .any(|it| is_covered(&it.filter))
            })
        {
            return Err(invalid(
                "from",
                "no history rule covers these filters, so the sink can only start now",
            ));
        }
        match self.sink_named(&new.name) {
            Some(_) => Err(SinkError::Exists),
            None => Ok(()),
        }
    }

    /// Adds a sink, which gets every matching message that is published after this returns. It does not try the destination.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn add(&self, new: NewSink) -> Changed<'_> {
        Box::pin(async move {
            self.check(&new)?;
            let sink = Sink {
                id: 0,
                revision: 0,
                dead_letter_topic: new.dead_letter_topic(),
                filters: new.filters,
                destination: SinkDestination(new.destination.to_bytes()),
                bytes_max: new.bytes_max.unwrap_or(SINK_BYTES_DEFAULT),
                name: new.name,
                start: new.start,
                created_ms: self.partitions.clock.now_ms(),
                pause: None,
                is_suspended: false,
                stores_qos0: new.stores_qos0,
                dead_letter_bytes: new.dead_letter_bytes,
                are_letters_full: false,
                gap: None,
            };
            // A partition that returns could commit messages before it has the sink.
            self.partitions.outages().check_all()?;
            self.change_sinks(SinkChange::Add(Box::new(sink))).await
        })
    }

    /// Changes a sink's destination, budget or option `qos0`. A paused or suspended sink stays so.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn update<'a>(&'a self, name: &'a str, update: SinkUpdate) -> Changed<'a> {
        Box::pin(async move {
            check_budget(update.bytes_max)?;
            if let Some(destination) = &update.destination {
                self.check_destination(destination)?;
            }
            let change = |id| SinkChange::Update {
                id,
                destination: update.destination.map(|it| SinkDestination(it.to_bytes())),
                bytes_max: update.bytes_max,
                stores_qos0: update.stores_qos0,
                dead_letter_bytes: update.dead_letter_bytes.map(|it| [it]),
            };
            self.change_sink(name, change).await
        })
    }

    /// Makes a sink begin no further request. It still collects messages.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn pause<'a>(&'a self, name: &'a str) -> Changed<'a> {
        self.change_sink(name, SinkChange::Pause)
    }

    /// Makes a paused sink send again, and a suspended one collect again. It forgets its gap; the
    /// messages that it has missed are not sent.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn resume<'a>(&'a self, name: &'a str) -> Changed<'a> {
        self.change_sink(name, SinkChange::Resume)
    }

    /// Makes a message that blocks a sink a dead letter.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn skip_message<'a>(&'a self, name: &'a str, id: MessageId) -> Changed<'a> {
        Box::pin(async move {
            let mut sinks = status::collect(self).await.into_iter();
            let status = sinks
                .find(|it| it.sink.name == name)
                .ok_or(SinkError::NotFound)?;
            let blocking = status
                .blocking
                .into_iter()
                .find(|it| it.id == id.to_string());
            let skipping = blocking
                .ok_or(SinkError::NotBlocking)?
                .skip(self, status.sink.id);
            skipping.await?.then_some(()).ok_or(SinkError::NotBlocking)
        })
    }

    /// Removes a sink with its backlog.
    ///
    /// # Errors
    /// See [`SinkError`].
    pub fn remove<'a>(&'a self, name: &'a str) -> Changed<'a> {
        self.change_sink(name, SinkChange::Remove)
    }

    pub(super) fn sink_named(&self, name: &str) -> Option<Sink> {
        let control = &self.control;
        control.state(|state| state.sinks().named(name).cloned())
    }

    fn change_sink<'a>(
        &'a self,
        name: &'a str,
        change: impl FnOnce(u64) -> SinkChange + Send + 'a,
    ) -> Changed<'a> {
        Box::pin(async move {
            // The sink may have been added through another node a moment ago.
            self.control.catch_up().await?;
            let sink = self.sink_named(name).ok_or(SinkError::NotFound)?;
            self.change_sinks(change(sink.id)).await
        })
    }

    async fn change_sinks(&self, change: SinkChange) -> Result<(), SinkError> {
        let control = &self.control;
        (self.settle_qos0)().await;
        let index = control.commit(ControlCommand::Sinks(change)).await?;
        let in_force = async {
            control.wait_applied(index).await;
            let revision = control.state(|state| state.sinks().revision);
            join_all((0..self.partitions.count()).map(|it| self.has_sinks(it, revision))).await;
        };
        let done = tokio::time::timeout(self.partitions.config.publish_deadline, in_force).await;
        (self.settle_qos0)().await;
        Ok(done
            .map_err(|_| Error::Unknown("a partition has not taken the change of the sinks yet"))?)
    }

    /// Resolves when the partition of a sink's dead letters has its companion, unless it has no
    /// budget for them. The partitions learn of a new sink at different times.
    pub(super) async fn until_letters_are_kept(&self, sink: &Sink) {
        let partition = sink.dead_letter_partition(self.partitions.count());
        let has_companion = |reply: proto::SinkStatusReply| {
            reply.sinks.iter().any(|it| it.id == sink.companion_id())
        };
        while self.dead_letter_budget(sink) > 0
            && !status::report(self, partition.0)
                .await
                .is_some_and(has_companion)
        {
            Backoff::Background.pause().await;
        }
    }

    /// Resolves when a partition has at least this revision of the sinks, or is unavailable.
    async fn has_sinks(&self, partition: u16, revision: u64) {
        let mut again = RetryPause::new(&self.partitions.leaders);
        while !self.partitions.outages().contains(PartitionId(partition))
            && (status::report(self, partition).await).is_none_or(|it| it.revision < revision)
        {
            again.pause().await;
        }
    }

    fn check_dead_letter_topic(&self, topic: &str, name: &str) -> Result<(), SinkError> {
        let is_allowed = topic.len() <= TOPIC_BYTES_MAX
            && (!topic.starts_with('$') || topic == dead_letter_topic(name));
        let Some(topic) = TopicName::try_from(topic).ok().filter(|_| is_allowed) else {
            let why = format!(
                "the dead-letter topic must be a topic name of at most {TOPIC_BYTES_MAX} bytes, without wildcards or a leading $"
            );
            return Err(invalid("dead_letter_topic", why));
        };
        let direct = (self.control).state(|state| state.settings().direct_filters.clone());
        let is_in = |filters: &[String]| {
            let mut filters = filters
                .iter()
                .filter_map(|it| TopicFilter::try_from(it.as_str()).ok());
            filters.any(|filter| filter.matches(&topic))
        };
        // A push event about a dead letter could be rejected, and become a dead letter in turn.
        if is_in(&direct) || is_in(&self.partitions.config.all_push_filters()) {
            let why = "the dead-letter topic must match none of direct_filters, cluster.push_filters, cluster.member_push_filters and cluster.broadcast_push_filters";
            return Err(invalid("dead_letter_topic", why));
        }
        Ok(())
    }
}

fn dead_letter_topic(name: &str) -> String {
    format!("$events/dead-letters/{name}")
}

fn check_name(name: &str) -> Result<(), SinkError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    // The name is a segment of URLs, in which `.` and `..` have a meaning.
    let begins_well = name.starts_with(|it: char| it.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let why = format!(
        "a sink's name has 1 to {NAME_BYTES_MAX} letters, digits, dots, hyphens and underscores, and begins with a letter or digit"
    );
    Err(invalid("name", why))
}

fn parse_filters(filters: &[String]) -> Result<Vec<TopicFilter>, SinkError> {
    if !(1..=SINK_FILTERS_MAX).contains(&filters.len()) {
        return Err(invalid(
            "filters",
            format!("a sink needs 1 to {SINK_FILTERS_MAX} topic filters"),
        ));
    }
    let parse = |text: &String| {
        if text.len() > TOPIC_BYTES_MAX {
            return Err(invalid(
                "filters",
                format!("a sink's filter has at most {TOPIC_BYTES_MAX} bytes"),
            ));
        }
        let filter = TopicFilter::try_from(text.as_str())
            .ok()
            .filter(|it| !it.is_shared());
        filter.ok_or_else(|| {
            invalid(
                "filters",
                format!("{text:?} is not a topic filter without $share"),
            )
        })
    };
    filters.iter().map(parse).collect()
}

fn check_budget(bytes_max: Option<u64>) -> Result<(), SinkError> {
    if bytes_max.is_some_and(|bytes| bytes < SINK_BYTES_MIN) {
        return Err(invalid(
            "bytes",
            format!("a sink's budget is at least {} KiB", SINK_BYTES_MIN >> 10),
        ));
    }
    Ok(())
}

fn invalid(field: &'static str, why: impl Into<String>) -> SinkError {
    let why = why.into();
    SinkError::Invalid { field, why }
}
