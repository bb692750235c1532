//! Tells a broken receiver from bad messages, by the rejections since the last accepted message.

use std::collections::BTreeSet;
use std::num::NonZeroU8;

use magpie_codec::Text;

/// This many rejected messages in a row pause the sink.
pub(super) const REJECTIONS_MAX: usize = 100;

/// The messages that a receiver has rejected in a row.
#[derive(Default)]
pub(super) struct Rejections {
    messages: usize,
    /// At most as many as a pause needs.
    senders: BTreeSet<Text>,
    /// Each of these messages counts as a sender, so that a sink of events can still pause.
    without_sender: usize,
}

impl Rejections {
    /// Counts a rejection. Returns whether the sink must pause.
    pub(super) fn add(&mut self, sender: Option<&Text>, pause_senders: Option<NonZeroU8>) -> bool {
        let needed = usize::from(pause_senders.map_or(1, NonZeroU8::get));
        self.messages += 1;
        self.without_sender += usize::from(sender.is_none());
        if self.senders.len() < needed {
            self.senders.extend(sender.map(Text::compact));
        }
        self.messages > REJECTIONS_MAX && self.senders.len() + self.without_sender >= needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of dead letters before the pause, if these senders take turns.
    fn dead_letters(senders: &[Option<&'static str>], pause_senders: u8) -> Option<usize> {
        let mut rejections = Rejections::default();
        senders.iter().cycle().take(1000).position(|it| {
            rejections.add(
                it.map(Text::from_static).as_ref(),
                NonZeroU8::new(pause_senders),
            )
        })
    }

    #[test]
    fn a_pause_needs_enough_senders() {
        let users = ["ann", "ben", "cy"].map(Some);
        assert_eq!(dead_letters(&users[..1], 0), Some(100));
        assert_eq!(dead_letters(&users[..2], 3), None);
        assert_eq!(dead_letters(&users, 3), Some(100));
        assert_eq!(dead_letters(&[None], 3), Some(100));
    }
}
