//! Brings the previews of a round up to date, just before their events are composed.
//!
//! A round describes messages that are at least `push_delay` old, and may then wait for other
//! partitions. The later edits come from history, which has every topic that can be edited.
//! A text that may be outdated is left out, and its event is still published.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use magpie_archive::{HISTORY_SELECTIONS_MAX, HistorySelection};
use magpie_codec::Text;
use magpie_state::{HistoryRule, LogMessage, Position};

use super::Leader;
use super::recipients::Page;
use super::round::Summary;

/// The longest search for the edits of one page of recipients.
const EDITS_WITHIN: Duration = Duration::from_secs(5);

/// The messages whose previews differ from those of their summaries. `None` withholds a preview.
#[derive(Default)]
pub(super) struct Previews(BTreeMap<Position, Option<Edit>>);

/// The newest edit of a message.
struct Edit {
    position: Position,
    sender: Option<Text>,
    payload_bytes: usize,
    preview: Bytes,
}

impl Previews {
    /// The current size of a message's payload, and its start.
    pub(super) fn of<'a>(&'a self, summary: &'a Summary) -> (usize, Option<&'a [u8]>) {
        match self.0.get(&summary.newest.position) {
            None => (summary.payload_bytes, summary.preview.as_deref()),
            Some(None) => (summary.payload_bytes, None),
            Some(Some(edit)) => (edit.payload_bytes, Some(&edit.preview)),
        }
    }

    /// The position and the sender of the edit that the preview of a message shows.
    pub(super) fn edit_of(&self, summary: &Summary) -> Option<(Position, Option<&Text>)> {
        let edit = self.0.get(&summary.newest.position)?.as_ref()?;
        Some((edit.position, edit.sender.as_ref()))
    }
}

impl Edit {
    fn new(edit: &LogMessage, preview_bytes: usize) -> Self {
        let payload = &edit.message.payload;
        Self {
            position: edit.position,
            sender: edit.message.sender.as_ref().map(Text::compact),
            payload_bytes: payload.len(),
            preview: Bytes::copy_from_slice(&payload[..payload.len().min(preview_bytes)]),
        }
    }
}

impl Leader<'_> {
    /// The previews for a page of recipients. The round was read after the position `read_at`.
    pub(super) async fn previews(
        &self,
        summaries: &[Summary],
        page: &Page,
        read_at: Position,
    ) -> Previews {
        let described = page.recipients.iter();
        let described = described.map(|it| summaries[it.message as usize].seen_by(it));
        let described = described.chain(page.broadcasts(summaries).map(|at| &summaries[at]));
        let described = described.filter(|it| it.preview.is_some());
        let described = BTreeMap::from_iter(described.map(|it| (it.newest.position, it)));
        let mut previews = Previews::default();
        let rules = self.push.history.rules();
        let editable = described.values().map(|it| &it.newest);
        let editable =
            editable.filter(|it| HistoryRule::edit_window_s(&rules, &it.topic).is_some());
        let mut searches = Vec::from_iter(editable.map(|it| HistorySelection {
            above: it.position,
            edits_of: Some(it.position),
            is_newest_first: true,
            ..HistorySelection::new(it.topic.clone().into(), 1)
        }));
        let searching = self.find_edits(&mut searches, &mut previews);
        let _ = tokio::time::timeout(EDITS_WITHIN, searching).await;
        // These searches have failed.
        previews
            .0
            .extend(searches.iter().map(|it| (it.above, None)));

        let (erasures, is_complete) = self.group.with_state(|state| {
            let progress = state.pending_erasures().progress();
            (state.erasures().clone(), progress.last_forgotten <= read_at)
        });
        let now = self.push.partitions.clock.later();
        for (position, summary) in described {
            let edit = previews.0.get(&position).and_then(Option::as_ref);
            let is_gone = summary.is_hidden(&erasures, summary.sender.as_ref(), position)
                || now.has_passed(summary.expires_ms)
                || edit.is_some_and(|it| {
                    summary.is_hidden(&erasures, it.sender.as_ref(), it.position)
                });
            magpie_failpoint::case!("a message is gone just before its push event", is_gone);
            if is_gone || !is_complete {
                previews.0.insert(position, None);
            }
        }
        previews
    }

    /// Removes each of the `searches` when its result is in `previews`.
    async fn find_edits(
        &self,
        searches: &mut Vec<HistorySelection>,
        previews: &mut Previews,
    ) -> Option<()> {
        let settings = self.push.config.settings.get();
        let preview_bytes = settings.push_payload_bytes.as_u64() as usize;
        let (history, index) = (&self.push.history, self.group.applied());
        while !searches.is_empty() {
            let from = searches.len().saturating_sub(HISTORY_SELECTIONS_MAX);
            let pages = history.read_at(self.partition, index, &searches[from..]);
            let pages = pages.await.ok()?;
            for (search, page) in searches.split_off(from).into_iter().zip(pages) {
                if let Some(edit) = page.messages.first() {
                    magpie_failpoint::case!("a push event previews an edit");
                    let edit = Edit::new(edit, preview_bytes);
                    previews.0.insert(search.above, Some(edit));
                } else if page.next.is_some() {
                    searches.push(HistorySelection {
                        after: page.next,
                        ..search
                    });
                }
            }
        }
        Some(())
    }
}
