//! How long each member has been down. Every node measures that, so a new control leader needs no
//! handover. A node that has restarted counts from its start, which can only delay a rebuild.

use std::time::Duration;

use magpie_state::NodeIncarnation;
use tokio::time::Instant;

use super::Members;

impl Members {
    /// Records since when each member has been down. Call it after each change of the control state.
    pub(crate) fn observe_downtimes(&self) {
        self.control.state(|state| {
            let mut known = self.peers.known.lock();
            for member in state.members().values().filter(|it| !state.is_up(it.id)) {
                let id = member.node_incarnation();
                let down_since = &mut known.peers.entry(id.node).or_default().down_since;
                if down_since.is_none_or(|(known, _)| known != id) {
                    *down_since = Some((id, Instant::now()));
                }
            }
        });
    }

    /// For how long this node has known that an incarnation is down.
    pub(crate) fn down_for(&self, id: NodeIncarnation) -> Duration {
        let known = self.peers.known.lock();
        let since = known.peers.get(&id.node).and_then(|it| it.down_since);
        let since = since.filter(|(known, _)| *known == id);
        since.map_or(Duration::ZERO, |(_, at)| at.elapsed())
    }
}
