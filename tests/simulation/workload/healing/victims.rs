//! Chooses the nodes that die.

use super::layout::{Layout, Nodes};
use crate::plan::Victims;
use crate::world::World;

/// At least one node survives.
pub(super) fn choose(world: &World, layout: &Layout, victims: Victims) -> Nodes {
    let mut live = Vec::from_iter(world.nodes().map(|it| it.index));
    let running = Nodes::from_iter(live.iter().copied());
    live.rotate_left(world.below(running.len()));
    // A restore may have doubled the partitions, but none has fewer than its plan.
    let group = |partition: usize| &layout.partitions[partition];
    let count = match victims {
        Victims::Replica(_) => 1,
        Victims::Tolerated(_) => layout.promises.values().copied().max().unwrap_or(0),
        Victims::Majority(it) => group(it).margin(&running) + 1,
        Victims::Zone(_) => i64::MAX,
        Victims::OverAThird => layout.holders(&running) as i64 / 3 + 1,
    };
    live.retain(|node| match victims {
        Victims::Replica(it) | Victims::Tolerated(it) | Victims::Majority(it) => {
            group(it).voters.contains(node)
        }
        Victims::Zone(zone) => world.plan.zones.get(*node) == Some(&zone),
        Victims::OverAThird => true,
    });
    if matches!(victims, Victims::Majority(_) | Victims::OverAThird) {
        live.sort_by_key(|it| (layout.load(*it) == 0, layout.control.voters.contains(it)));
    }
    let count = usize::try_from(count).unwrap_or(0).min(running.len() - 1);
    live.into_iter().take(count).collect()
}
