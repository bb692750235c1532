//! The pass by user: it joins each membership with the positions that the earlier passes have
//! found for it, and writes the rows of the partitions.
//!
//! ```text
//! record = partition user filter origin TERMS options joined_ms muted_until_ms text text
//!        | query evidence position
//! query  = partition user filter origin ANSWER bookmark
//! text   = 0 | 1 length bytes
//! ```

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use magpie_codec::{QoS, Text, TopicFilter};
use magpie_state::control::ControlState;
use magpie_state::partition::TopicMemberships;
use magpie_state::{
    Marker, MembershipLimits, MembershipOptions, MembershipStart, MembershipTexts, OpaqueText,
    Position, TopicMembership, VisibleHistory, partition_of, partitions_of,
};

use crate::findings::{Findings, Origin};
use crate::output::{Output, write_rows};
use crate::record::{put_name, take_name};
use crate::rules::FLOOR;
use crate::sorter::{Sorted, Sorter};

const TERMS: u8 = 0;
const ANSWER: u8 = 1;
/// A marker's time may be rounded to seconds, or be that of a transaction that overlaps a message's.
const SLACK_MS: u64 = 1000;

/// A membership as the input has it.
pub(crate) struct Membership<'a> {
    pub(crate) user: Cow<'a, str>,
    pub(crate) filter: TopicFilter,
    pub(crate) options: MembershipOptions,
    pub(crate) ids: Vec<(Bookmark, Cow<'a, str>)>,
    pub(crate) joined_ms: Option<u64>,
    pub(crate) read_ms: Option<u64>,
    pub(crate) cleared_ms: Option<u64>,
    pub(crate) muted_until_ms: Option<u64>,
    pub(crate) texts: MembershipTexts,
    pub(crate) is_dumped: bool,
}

/// The limits that a bookmark's time sets to its position.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Window {
    /// The bookmark covers all messages before this time.
    pub(crate) earliest_ms: u64,
    /// The bookmark covers no message after this time.
    pub(crate) latest_ms: u64,
}

/// The positions that a membership holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bookmark {
    Joined,
    Read,
    Receipt,
    Cleared,
    Delivered,
}

/// The source of a bookmark's position, the best first.
pub(crate) enum Evidence {
    Id,
    /// The id names a message, but the position may cover other messages than in the source.
    DoubtfulId,
    /// The order of the ids gives a position that the time rules out. The time's answer follows.
    Contradicted,
    Time,
    /// The id names no message that the chat shows, and the position is an estimate.
    Nearby,
    None,
}

/// The start of all records of one membership.
pub(crate) struct MemberKey(Vec<u8>);

pub(crate) struct Members {
    sorter: Sorter,
    partitions: u16,
}

#[derive(Default)]
pub(crate) struct MemberCounts {
    pub(crate) memberships: u64,
    pub(crate) users: u64,
    pub(crate) user_max: u64,
    pub(crate) partition_max: u64,
}

struct Reader<'a> {
    records: Sorted,
    partitions: u16,
    findings: &'a Findings,
}

impl Membership<'_> {
    /// The bookmarks that have a time, each with the first millisecond that follows it.
    pub(crate) fn times(&self) -> impl Iterator<Item = (Bookmark, u64)> {
        let times = [
            self.joined_ms.map(|it| (Bookmark::Joined, it)),
            self.read_ms.map(|it| (Bookmark::Read, it + 1)),
            self.cleared_ms.map(|it| (Bookmark::Cleared, it + 1)),
        ];
        times.into_iter().flatten()
    }

    /// A dump's ids are exact, whereas its times come from several clocks.
    pub(crate) fn window(&self, bookmark: Bookmark) -> Window {
        let time = self.times().find(|it| it.0 == bookmark && !self.is_dumped);
        time.map_or(Window::ANY, |(_, time_ms)| Window {
            // A user may read an old message, and leave the newer ones unread.
            earliest_ms: match bookmark {
                Bookmark::Read | Bookmark::Receipt | Bookmark::Delivered => 0,
                Bookmark::Joined | Bookmark::Cleared => time_ms.saturating_sub(SLACK_MS),
            },
            latest_ms: time_ms + SLACK_MS,
        })
    }
}

impl Window {
    pub(crate) const ANY: Self = Self {
        earliest_ms: 0,
        latest_ms: u64::MAX,
    };

    pub(crate) fn put(self, out: &mut Vec<u8>) {
        out.put_u64(self.earliest_ms);
        out.put_u64(self.latest_ms);
    }

    pub(crate) fn read(rest: &mut &[u8]) -> Self {
        Self {
            earliest_ms: rest.get_u64(),
            latest_ms: rest.get_u64(),
        }
    }
}

impl Bookmark {
    pub(crate) const ALL: [Self; 5] = [
        Self::Joined,
        Self::Read,
        Self::Receipt,
        Self::Cleared,
        Self::Delivered,
    ];

    pub(crate) const fn field(self) -> &'static str {
        match self {
            Self::Joined => "joined",
            Self::Read => "read",
            Self::Receipt => "receipt",
            Self::Cleared => "cleared",
            Self::Delivered => "delivered",
        }
    }

    fn report_unknown(self, origin: Origin, findings: &Findings) {
        if matches!(self, Self::Read | Self::Receipt | Self::Delivered) {
            let what = "markers that are left out, because they name no message of their chat";
            return findings.warn(origin, what);
        }
        // Without this position, the user would see messages that the source hides.
        let field = self.field();
        let cause = format!("\"{field}\" names no message of this chat: add \"{field}_at\"");
        findings.conflict(origin, cause);
    }
}

impl MemberKey {
    /// The bytes that another pass hands to [`Members::answer`].
    pub(crate) fn query(&self, bookmark: Bookmark) -> Vec<u8> {
        [&self.0[..], &[ANSWER, bookmark as u8]].concat()
    }
}

impl Members {
    pub(crate) fn new(scratch: &Path, partitions: u16) -> Self {
        let sorter = Sorter::new(scratch);
        Self { sorter, partitions }
    }

    pub(crate) fn add(
        &mut self,
        membership: &Membership<'_>,
        origin: Origin,
    ) -> io::Result<MemberKey> {
        let Membership { user, options, .. } = membership;
        let mut key = Vec::with_capacity(64);
        key.put_u16(partition_of(user, self.partitions).0);
        put_name(&mut key, &**user);
        put_name(&mut key, membership.filter.as_str());
        key.put_u64(origin.0);
        self.sorter.push(|out| {
            out.extend_from_slice(&key);
            out.extend([TERMS, options.qos as u8, options.history as u8]);
            out.extend([options.may_publish, options.receipts].map(u8::from));
            out.put_u64(membership.joined_ms.unwrap_or(0));
            out.put_u64(membership.muted_until_ms.unwrap_or(0));
            put_text(out, membership.texts.data.as_ref());
            put_text(out, membership.texts.private.as_ref());
        })?;
        Ok(MemberKey(key))
    }

    pub(crate) fn answer(
        &mut self,
        query: &[u8],
        evidence: Evidence,
        position: Position,
    ) -> io::Result<()> {
        self.sorter.push(|out| {
            out.extend_from_slice(query);
            out.push(evidence as u8);
            out.put_u64(position.0);
        })
    }

    pub(crate) fn absorb(&mut self, other: Self) -> io::Result<()> {
        self.sorter.absorb(other.sorter)
    }

    /// Writes the backup's own file.
    pub(crate) fn write(
        self,
        output: &Output<'_>,
        control: &ControlState,
        findings: &Findings,
    ) -> io::Result<MemberCounts> {
        let mut reader = Reader {
            records: self.sorter.finish()?,
            partitions: self.partitions,
            findings,
        };
        let mut counts = MemberCounts::default();
        let mut backup = output.begin_backup(control)?;
        for partition in output.header.parts() {
            output.begin_partition(&mut backup, partition, control)?;
            let before = counts.memberships;
            let partition_key = partition.0.to_be_bytes();
            while let Some(mut record) = reader.records.peek_in(&partition_key) {
                let user = Text::try_from(take_name(&mut record)).expect("a checked name");
                let mut key = partition_key.to_vec();
                put_name(&mut key, user.as_str());
                let memberships = reader.read_user(&key, &user)?;
                counts.users += 1;
                counts.memberships += memberships.len() as u64;
                counts.user_max = counts.user_max.max(memberships.len() as u64);
                write_rows(&mut backup, TopicMemberships::rows_of(&user, memberships))?;
            }
            counts.partition_max = counts.partition_max.max(counts.memberships - before);
        }
        backup.finish()?.flush()?;
        Ok(counts)
    }
}

impl Reader<'_> {
    fn read_user(&mut self, user_key: &[u8], user: &Text) -> io::Result<Vec<TopicMembership>> {
        let mut all: Vec<TopicMembership> = Vec::new();
        let mut last_origin = Origin(0);
        let mut positions = 0;
        while let Some(record) = self.records.peek_in(user_key) {
            let mut rest = record;
            let filter = TopicFilter::try_from(take_name(&mut rest)).expect("a checked filter");
            let origin = Origin(rest.get_u64());
            let answers = [user_key, &record[..record.len() - rest.len()], &[ANSWER]].concat();
            let mut membership = read_terms(user.clone(), filter, &rest[1..]);
            self.records.advance()?;
            self.read_bookmarks(&answers, origin, &mut membership)?;

            positions += membership.start.since.len() as u64;
            if all.last().is_some_and(|it| it.filter == membership.filter) {
                self.findings.duplicate(origin, last_origin, "membership");
            } else if all.len() as u64 >= MembershipLimits::USER_MAX
                || positions > MembershipLimits::POSITIONS_MAX
            {
                let cause = format!(
                    "no cluster.user_memberships_max lets {user:?} have more than {} of these \
                     memberships: use an ACL rule",
                    all.len()
                );
                self.findings.conflict(origin, cause);
            } else {
                all.push(membership);
                last_origin = origin;
            }
        }
        Ok(all)
    }

    fn read_bookmarks(
        &mut self,
        key: &[u8],
        origin: Origin,
        membership: &mut TopicMembership,
    ) -> io::Result<()> {
        let mut found = [None; Bookmark::ALL.len()];
        while let Some(mut answer) = self.records.peek_in(key) {
            let bookmark = usize::from(answer.get_u8());
            let evidence = answer.get_u8();
            if evidence == Evidence::Contradicted as u8 {
                let what = "markers that are placed by their time, because it contradicts the order of the ids";
                self.findings.warn(origin, what);
            } else if found[bookmark].is_none() {
                if evidence == Evidence::None as u8 {
                    Bookmark::ALL[bookmark].report_unknown(origin, self.findings);
                } else if [Evidence::DoubtfulId as u8, Evidence::Nearby as u8].contains(&evidence) {
                    let what = "markers that may be misplaced, because the times do not confirm the order of the ids";
                    self.findings.warn(origin, what);
                }
                found[bookmark] = Some(Position(answer.get_u64()));
            }
            self.records.advance()?;
        }
        let [joined, read, receipt, cleared, delivered] = found;
        // A reader that starts below the floor would be told of a gap.
        let joined = joined.unwrap_or_default().max(Position::end_of(FLOOR));
        let partitions = partitions_of(&membership.filter, self.partitions);
        membership.start.since = partitions.map(|it| (it, joined)).collect();
        membership.marker.read = read.max(receipt).unwrap_or_default();
        membership.marker.cleared = cleared.unwrap_or_default();
        if let Some(receipt) = receipt {
            membership.marker.set_receipt(receipt, membership.options);
        }
        membership
            .marker
            .deliver(delivered.unwrap_or_default(), membership.options);
        Ok(())
    }
}

/// Decodes a membership without its positions.
fn read_terms(user: Text, filter: TopicFilter, mut terms: &[u8]) -> TopicMembership {
    let options = MembershipOptions {
        qos: QoS::from_u8(terms.get_u8()).expect("it was a QoS"),
        history: VisibleHistory::from_u8(terms.get_u8()).expect("it was one of them"),
        may_publish: terms.get_u8() != 0,
        receipts: terms.get_u8() != 0,
    };
    let start = MembershipStart {
        at_ms: terms.get_u64(),
        since: Box::default(),
    };
    let mut marker = Marker::default();
    marker.muted_until_ms = terms.get_u64();
    TopicMembership {
        user,
        filter,
        options,
        start,
        marker,
        texts: MembershipTexts {
            data: take_text(&mut terms),
            private: take_text(&mut terms),
        },
    }
}

fn put_text(out: &mut Vec<u8>, text: Option<&OpaqueText>) {
    out.push(text.is_some().into());
    if let Some(text) = text {
        out.put_u16(text.as_str().len() as u16);
        out.extend_from_slice(text.as_str().as_bytes());
    }
}

fn take_text(rest: &mut &[u8]) -> Option<OpaqueText> {
    let length = (rest.get_u8() != 0).then(|| usize::from(rest.get_u16()))?;
    let text = str::from_utf8(&rest[..length]).expect("it was a string");
    let text = OpaqueText::try_from(text).expect("a checked text");
    rest.advance(length);
    Some(text)
}
