//! Decides from the nodes' reports whether one is slow: in absolute terms, and compared with every
//! other. It is a pure function, so nodes with the same reports agree.

use magpie_state::NodeId;
use magpie_state::control::Slowness;

use crate::members::probes::LAGS_PER_CALL;
use crate::proto::{LinkVitals, Rating, Vitals};

/// A slow node's delay is at least this multiple of every other node's.
const SLOWER_BY: u32 = 4;
/// A lagging node is busy, not starved, if it gets this much CPU and about as much as the others.
const BUSY_CORES_MIN: f32 = 0.1;
const BUSY_RATIO: f32 = 0.9;
/// A node with this much more work than any other may congest its own connections.
const HOT_CORES_MIN: f32 = 0.25;
const HOT_RATIO: f32 = 1.25;

/// The latest vitals of a member that is up.
#[derive(Clone)]
pub(crate) struct Report {
    pub(crate) node: NodeId,
    /// The counter of its current incarnation.
    pub(crate) counter: u64,
    pub(crate) vitals: Vitals,
    /// An outdated report can show that its own node is slow, but not that another is slower.
    pub(crate) is_current: bool,
}

/// The slow node in a cluster of so many `members`, and the cause.
pub(crate) fn slow_node(reports: &[Report], members: usize) -> Option<(NodeId, Slowness)> {
    let mut nodes = reports.iter();
    nodes.find_map(|suspect| verdict_on(suspect.node, reports, members))
}

fn verdict_on(node: NodeId, reports: &[Report], members: usize) -> Option<(NodeId, Slowness)> {
    let suspect = reports.iter().find(|it| it.node == node)?;
    let others = reports.iter().filter(|it| it.is_current && it.node != node);
    Some((node, judge(suspect, &Vec::from_iter(others), members)?))
}

/// The verdict while a node is set aside: another node if only that one is slow now.
pub(crate) fn slow_node_beside(
    aside: NodeId,
    reports: &[Report],
    members: usize,
) -> Option<(NodeId, Slowness)> {
    let mut latest = reports.to_vec();
    rate_by_latest(aside, &mut latest);
    // If both are slow, the other one is not named, or they would take turns.
    let is_well = verdict_on(aside, &latest, members).is_none();
    let other = slow_node(&latest, members).filter(|_| is_well);
    other.or_else(|| verdict_on(aside, reports, members))
}

/// Lowers the ratings of a node and its links to their latest probes. They still show a fault that
/// may be over, which would hide that another node has become slow.
pub(crate) fn rate_by_latest(node: NodeId, reports: &mut [Report]) {
    for report in reports {
        let is_own = report.node == node;
        let vitals = &mut report.vitals;
        let links = vitals.links.iter_mut();
        let links = links.filter(|link| is_own || link.node == node.0);
        let mut ratings = Vec::from_iter(links.flat_map(|it| [&mut it.calls, &mut it.pings]));
        if is_own {
            ratings.extend([&mut vitals.disk, &mut vitals.scheduler]);
        }
        for rating in ratings.into_iter().flatten() {
            let latest_ms = rating.latest_ms();
            rating.sustained_ms = rating.sustained_ms.min(latest_ms);
            rating.occasional_ms = rating.occasional_ms.min(latest_ms);
        }
    }
}

fn judge(suspect: &Report, others: &[&Report], members: usize) -> Option<Slowness> {
    let own = &suspect.vitals;
    if own.slow_after_ms == 0 {
        return None;
    }
    let disk_ms = sustained(own.disk);
    let other_disks_ms = others.iter().map(|it| occasional(it.vitals.disk)).max()?;
    if disk_ms >= own.slow_after_ms && disk_ms / SLOWER_BY >= other_disks_ms {
        return Some(Slowness::Disk);
    }

    let other_cores = || others.iter().map(|it| it.vitals.cpu_cores);
    let is_hot = own.cpu_cores >= HOT_CORES_MIN
        && other_cores().all(|cores| own.cpu_cores >= cores * HOT_RATIO);
    let probes = |link: &LinkVitals| if is_hot { link.pings } else { link.calls };
    let to_suspect = others
        .iter()
        .map(|it| between(suspect, it, |link| sustained(probes(link))));
    // A majority of all members must find it this slow.
    let link_ms = nth_highest(to_suspect, members / 2).filter(|ms| *ms >= own.slow_after_ms)?;
    let other_links_ms = others.iter().filter_map(|node| {
        let peers = others.iter().filter(|peer| peer.node != node.node);
        let delays = peers.map(|peer| between(node, peer, |link| occasional(probes(link))));
        nth_highest(delays, (others.len() - 1) / 2)
    });
    let usual_lag_ms = others
        .iter()
        .map(|it| occasional(it.vitals.scheduler))
        .max()?;
    // Nodes that stall together send each other no probes meanwhile, so only their lag shows it.
    if link_ms / SLOWER_BY < other_links_ms.max()?.max(usual_lag_ms) {
        return None;
    }
    // A lag that the others have too does not explain why only this node answers late.
    if occasional(own.scheduler).saturating_sub(usual_lag_ms) < link_ms / LAGS_PER_CALL {
        return Some(Slowness::Network);
    }
    let mean_cores = other_cores().sum::<f32>() / others.len() as f32;
    let is_busy = own.cpu_cores >= BUSY_CORES_MIN.max(mean_cores * BUSY_RATIO);
    (!is_busy).then_some(Slowness::Cpu)
}

/// The worse of the two directions, each of which has connections of its own.
///
/// The links of a restarted node have no rating yet. A report may still rate the previous
/// incarnation, which would make its author seem slower than all others.
fn between(a: &Report, b: &Report, delay_ms: impl Fn(&LinkVitals) -> u32) -> u32 {
    let one_way = |from: &Report, to: &Report| {
        let mut links = from.vitals.links.iter();
        links
            .find(|link| link.node == to.node.0 && link.counter == to.counter)
            .map_or(0, &delay_ms)
    };
    one_way(a, b).max(one_way(b, a))
}

/// `rank` counts from 0.
fn nth_highest(values: impl Iterator<Item = u32>, rank: usize) -> Option<u32> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.into_iter().nth_back(rank)
}

fn sustained(rating: Option<Rating>) -> u32 {
    rating.unwrap_or_default().sustained_ms
}

fn occasional(rating: Option<Rating>) -> u32 {
    rating.unwrap_or_default().occasional_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(delay: u32) -> Option<Rating> {
        Some(Rating {
            sustained_ms: delay,
            occasional_ms: delay,
            latest_ms: Some(delay),
        })
    }

    /// The reports of so many healthy nodes, after `change` of each node's vitals.
    fn reports(count: u64, change: impl Fn(u64, &mut Vitals)) -> Vec<Report> {
        let reports = (0..count).map(|node| {
            let link = |node| LinkVitals {
                node,
                counter: 2,
                calls: ms(1),
                pings: ms(1),
            };
            let mut vitals = Vitals {
                slow_after_ms: 50,
                disk: ms(2),
                scheduler: ms(1),
                cpu_cores: 0.5,
                links: (0..count).filter(|it| *it != node).map(link).collect(),
            };
            change(node, &mut vitals);
            Report {
                node: NodeId(node),
                counter: 2,
                vitals,
                is_current: true,
            }
        });
        reports.collect()
    }

    /// The verdict on three and on five nodes.
    #[track_caller]
    fn check(expected: Option<Slowness>, change: impl Fn(u64, &mut Vitals)) {
        for count in [3, 5] {
            let found = slow_node(&reports(count, &change), count as usize);
            assert_eq!(
                found,
                expected.map(|cause| (NodeId(1), cause)),
                "{count} nodes"
            );
        }
    }

    #[track_caller]
    fn check_one(expected: Option<Slowness>, change: impl Fn(&mut Vitals)) {
        check(expected, |node, vitals| {
            if node == 1 {
                change(vitals)
            }
        });
    }

    fn congest(vitals: &mut Vitals) {
        vitals.links.iter_mut().for_each(|it| it.calls = ms(300));
    }

    fn delay(vitals: &mut Vitals) {
        congest(vitals);
        vitals.links.iter_mut().for_each(|it| it.pings = ms(300));
    }

    #[test]
    fn a_slow_node_exceeds_its_threshold_and_all_others() {
        check_one(Some(Slowness::Disk), |it| it.disk = ms(50));
        check_one(None, |it| it.disk = ms(49));
        check(None, |node, it| {
            it.disk = ms(if node < 2 { 300 } else { 1 })
        });
        check_one(Some(Slowness::Network), congest);
        check(None, |_, it| delay(it));
    }

    #[test]
    fn a_node_on_probation_hides_no_other_but_one_that_is_still_slow_stays_the_suspect() {
        // Node 2 was set aside for a hung disk.
        let suspect = |latest_ms, change: fn(&mut Vitals)| {
            let reports = reports(3, |node, it| match node {
                1 => change(it),
                2 => it.disk = ms(2000).map(|it| Rating { latest_ms, ..it }),
                _ => {}
            });
            slow_node_beside(NodeId(2), &reports, 3).map(|(node, _)| node.0)
        };
        assert_eq!(suspect(Some(2), |it| it.disk = ms(2000)), Some(1));
        assert_eq!(suspect(Some(2), delay), Some(1));
        assert_eq!(suspect(Some(2), |_| {}), Some(2));
        assert_eq!(suspect(Some(2000), delay), Some(2));
        assert_eq!(suspect(Some(2000), |it| it.disk = ms(2000)), None);
    }

    #[test]
    fn a_slow_network_is_found_in_a_busy_cluster() {
        check(Some(Slowness::Network), |node, it| {
            it.scheduler = ms(40);
            if node == 1 {
                delay(it);
            }
        });
    }

    #[test]
    fn a_node_is_not_blamed_when_all_others_stall() {
        check(None, |node, it| {
            if node == 1 {
                delay(it);
            } else {
                it.scheduler = ms(250);
            }
        });
    }

    #[test]
    fn one_slow_link_blames_neither_end() {
        check_one(None, |it| it.links[0].calls = ms(300));
    }

    #[test]
    fn a_node_is_not_blamed_for_noticing_a_restart_last() {
        check(None, |node, it| {
            delay(it);
            // Node 0 has restarted, and only node 1 still rates its previous incarnation.
            match node {
                0 => it.links.clear(),
                1 => it.links[0].counter = 1,
                _ => it.links.retain(|link| link.node != 0),
            }
        });
    }

    #[test]
    fn a_node_may_be_far_away_on_purpose() {
        for slow_after_ms in [0, 400] {
            check_one(None, |it| {
                delay(it);
                it.slow_after_ms = slow_after_ms;
            });
        }
    }

    #[test]
    fn a_busy_node_is_not_slow() {
        for (cores, expected) in [(0.2, Some(Slowness::Cpu)), (0.5, None), (2.0, None)] {
            check_one(expected, |it| {
                delay(it);
                it.scheduler = ms(100);
                it.cpu_cores = cores;
            });
        }
        check_one(None, |it| {
            congest(it);
            it.cpu_cores = 2.0;
        });
        check_one(Some(Slowness::Network), |it| {
            delay(it);
            it.cpu_cores = 2.0;
        });
    }
}
