//! Compares the memory that a restore needs with the memory that it and the first node can get.

use anyhow::bail;
use bytesize::ByteSize;
use magpie_node::config::MemoryMax;
use magpie_platform::usage::memory_limit_bytes;
use magpie_restore::MemoryNeed;

/// Prints the need, and fails if it exceeds the limit.
pub(super) fn check(need: MemoryNeed, memory_max: MemoryMax) -> anyhow::Result<()> {
    let required = ByteSize(need.required_bytes());
    println!("The restore and the first node need about {required} of memory for all partitions.");
    let machine = memory_limit_bytes().map(|it| (ByteSize(it), "this machine or container has"));
    let limit = match memory_max {
        MemoryMax::Off => None,
        MemoryMax::Auto => machine,
        MemoryMax::Bytes(bytes) => {
            let given = (ByteSize(bytes), "--memory-max is");
            machine.into_iter().chain([given]).min()
        }
    };
    let Some((limit, source)) = limit else {
        return Ok(());
    };
    let unrestricted = ByteSize(need.unrestricted_bytes());
    if limit < required {
        bail!(
            "nothing was restored, because it needs about {required} of memory, and {source} only {limit}. Restore on a temporary node with {} or more, \
             as docs/guides/recovery.md shows. To try it here all the same, pass --memory-max off",
            required.max(unrestricted)
        );
    }
    if limit < unrestricted {
        eprintln!(
            "magpie: warning: {source} {limit}. With less than {unrestricted}, the first node refuses growth until other nodes have taken over partitions"
        );
    }
    Ok(())
}

/// Reads a value of the setting `memory_max`. An empty variable counts as unset.
pub(super) fn parse_limit(text: &str) -> Result<MemoryMax, serde_json::Error> {
    if text.is_empty() {
        return Ok(MemoryMax::Auto);
    }
    serde_json::from_value(text.into())
}
