//! Lines in the node's log about clients that were refused or disconnected for a reason other than access control.

use tracing::field;

use crate::Refusal;
use crate::event::cut;

/// Writes the line of [`Audit::notice`](crate::Audit::notice).
pub(crate) fn log(notice: &Refusal<'_>, repeated: u64) {
    // `debug` quotes a client's text and escapes its control characters.
    let quoted = |text| field::debug(cut(text));
    tracing::info!(
        target: "clients",
        client = (!notice.client.is_empty()).then(|| quoted(notice.client)),
        user = notice.user.map(quoted),
        remote = notice.remote.map(field::display),
        listener = notice.listener,
        detail = notice.topic.map(quoted),
        repeated = (repeated > 0).then_some(repeated),
        "{}",
        notice.why
    );
}
