//! Searches history for the topics in which erased users have written.
//!
//! Any flush, merge or copy drops erased messages. So until the erasure of a user is announced, each
//! message leaves a *trace*: its topic and sender, without its text. No reader sees a trace, and the
//! pass over old history removes it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_history::{Error, Found, Selection, Span, View, scan};
use magpie_state::Position;

use super::{Archive, blocking};

/// A step ends after this many bytes of entries.
const STEP_BYTES: Size<usize> = Size::new(1 << 20, "history page", 300);

/// A search through the history of one rule, newest run first. It holds no file between its steps.
#[derive(Clone)]
pub struct TraceSearch {
    rule: u64,
    /// By user name: the position of the erasure.
    users: Arc<BTreeMap<Bytes, Position>>,
    /// The positions up to here are still to be searched.
    upto: u64,
    /// The part of them that is being read, with the topic and position of the last entry.
    open: Option<(Span, Vec<u8>, u64)>,
}

/// The result of one step.
#[derive(Default)]
pub struct Traces {
    /// Topics, each with the position of the erasure of a user who has written there.
    pub topics: Vec<(TopicName, Position)>,
    /// The size of the entries that were read.
    pub bytes: usize,
}

impl TraceSearch {
    /// Begins a search for `users`, each with the position of their erasure.
    pub fn new(rule: u64, users: Arc<BTreeMap<Bytes, Position>>) -> Self {
        let upto = users.values().max().map_or(0, |it| it.0);
        Self {
            rule,
            users,
            upto,
            open: None,
        }
    }

    /// Returns the next traces and the rest of the search; `None` at its end.
    ///
    /// # Errors
    /// It has reached a hole, or a file that was damaged or replaced. Repeat the step later.
    pub async fn step(&self, archive: &Archive) -> Result<Option<(Traces, Self)>, Error> {
        archive.follow(Position(self.upto).index()).await?;
        let rule = archive
            .rules()
            .into_iter()
            .find(|it| it.rule.id == self.rule);
        let view = rule.map(|it| it.series.view());
        let Some(view) = view.filter(|it| it.span().above < self.upto) else {
            return Ok(None);
        };
        let mut rest = self.clone();
        blocking(move || Ok(Some((rest.read(view)?, rest)))).await
    }

    fn read(&mut self, view: View) -> Result<Traces, Error> {
        let mut traces = Traces::default();
        let open = self.open.take();
        let span = match &open {
            Some((span, ..)) => *span,
            None => view
                .last_piece(Span {
                    above: 0,
                    upto: self.upto,
                })
                .filter(|it| it.upto == self.upto)
                .ok_or(Error::Incomplete)?,
        };
        if open.is_some() || view.may_have_senders(span, self.users.keys().map(|it| &it[..]))? {
            let selection = Selection {
                after: open
                    .as_ref()
                    .map(|(_, topic, position)| (&topic[..], *position)),
                ..Selection::of(span)
            };
            self.open = scan(&[view], selection, |found| {
                self.collect(found, &mut traces);
                if traces.bytes < STEP_BYTES.get() {
                    return ControlFlow::Continue(());
                }
                ControlFlow::Break((span, found.topic.to_vec(), found.position))
            })?;
        }
        if self.open.is_none() {
            self.upto = span.above;
        }
        Ok(traces)
    }

    fn collect(&self, found: &Found<'_>, traces: &mut Traces) {
        traces.bytes += found.bytes();
        if let Some(at) = found.traced_sender().and_then(|it| self.users.get(it))
            && let Ok(Ok(topic)) = str::from_utf8(found.topic).map(TopicName::try_from)
        {
            traces.topics.push((topic, *at));
        }
    }
}
