//! Remembers the nodes that recently called with a wrong cluster secret, for the operator's alarm.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use magpie_state::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A node repeats its calls at least every few seconds, so one that is silent for this long has stopped or has been corrected.
const FORGET_AFTER: Duration = Duration::from_secs(15);
/// The callers are not authenticated, so their number is bounded. Further ones are not recorded.
const CALLERS_MAX: usize = 64;

/// The address and the time of each caller's last refused call, by the node id that it claims.
#[derive(Default)]
pub(super) struct RefusedCallers(Mutex<BTreeMap<NodeId, (IpAddr, Instant)>>);

impl RefusedCallers {
    pub(super) fn record(&self, node: NodeId, address: IpAddr) {
        let mut callers = self.0.lock();
        callers.retain(|_, (_, at)| at.elapsed() <= FORGET_AFTER);
        if callers.len() < CALLERS_MAX || callers.contains_key(&node) {
            callers.insert(node, (address, Instant::now()));
        }
    }

    pub(super) fn recent(&self) -> BTreeMap<NodeId, IpAddr> {
        let callers = self.0.lock();
        let recent = callers
            .iter()
            .filter(|(_, (_, at))| at.elapsed() <= FORGET_AFTER);
        recent
            .map(|(node, (address, _))| (*node, *address))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_are_bounded_and_forgotten() {
        let (callers, address) = (RefusedCallers::default(), IpAddr::from([127, 0, 0, 1]));
        (0..1000).for_each(|node| callers.record(NodeId(node), address));
        assert_eq!(callers.recent().len(), CALLERS_MAX);
        tokio::time::advance(FORGET_AFTER * 2).await;
        assert!(callers.recent().is_empty());
        callers.record(NodeId(1000), address);
        assert_eq!(callers.recent(), [(NodeId(1000), address)].into());
    }
}
