//! Decides which budget a node offers. It is the usual one for its limit, unless the node has
//! inherited more data than that from a release without a ceiling (ADR 68).

use magpie_state::control::MemoryOffer;

/// Data that took less than this part of the limit in release 0.6.0 must meet no refusal.
const INHERITED_PERCENT: u64 = 70;
/// The least memory that release 0.6.0 took besides its data.
const EARLIER_BASE_BYTES: u64 = 48 << 20;
/// That release took about this much more for retained messages than today's estimate.
const EARLIER_RETAINED_PERCENT: u64 = 35;

/// The estimated memory of all of a node's replicated state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Held {
    pub(super) bytes: u64,
    /// The part in retained messages.
    pub(super) retained_bytes: u64,
}

/// The offer that follows the `stored` one. An inherited budget ends with a lower limit, or when
/// the data has shrunk to half of the usual budget. Nothing raises it again, so it cannot flap.
pub(super) fn next(usual: MemoryOffer, stored: Option<MemoryOffer>, held: Held) -> MemoryOffer {
    let inherited = match stored {
        _ if held.bytes <= usual.bytes / 2 => 0,
        None if held.bytes > usual.bytes / 4 * 3 => inherited_bytes(usual.limit_bytes, held),
        Some(stored) if stored.limit_bytes <= usual.limit_bytes => stored.bytes,
        _ => 0,
    };
    MemoryOffer {
        bytes: usual.bytes.max(inherited),
        ..usual
    }
}

/// The size to which the data could have grown in release 0.6.0; 0 if it is too large already.
fn inherited_bytes(limit_bytes: u64, held: Held) -> u64 {
    let earlier = held.bytes + held.retained_bytes / 100 * EARLIER_RETAINED_PERCENT;
    let Some(free) = (limit_bytes / 100 * INHERITED_PERCENT).checked_sub(earlier) else {
        return 0;
    };
    // Some estimates are too high, so data near the bound still gets a little to grow.
    held.bytes + free.saturating_sub(EARLIER_BASE_BYTES).max(held.bytes / 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn offer(mib: u64, limit_mib: u64) -> MemoryOffer {
        MemoryOffer {
            bytes: mib << 20,
            limit_bytes: limit_mib << 20,
        }
    }

    #[test]
    fn a_node_inherits_a_larger_budget_only_at_its_first_offer() {
        let inherited = Some(offer(310, 512));
        for (stored, mib, retained_mib, expected_mib) in [
            (None, 0, 0, 192),
            (None, 140, 0, 192),
            (None, 200, 0, 310),
            (None, 320, 0, 340),
            (None, 200, 200, 240),
            (None, 280, 280, 192),
            (None, 400, 0, 192),
            (Some(offer(192, 512)), 200, 0, 192),
            (inherited, 100, 0, 310),
            (inherited, 90, 0, 192),
            (Some(offer(310, 500)), 200, 0, 310),
            (Some(offer(310, 670)), 200, 0, 192),
        ] {
            let held = Held {
                bytes: mib << 20,
                retained_bytes: retained_mib << 20,
            };
            let next = next(offer(192, 512), stored, held);
            assert_eq!(next.bytes >> 20, expected_mib, "{stored:?} with {mib} MiB");
        }
    }
}
