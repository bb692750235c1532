//! The working memory of argon2.

use std::fmt;

use argon2::password_hash::Output;
use argon2::{Algorithm, Argon2, Block, Params, Version};

/// Memory for one hash at a time: none at first, 19 MiB after use. Reusing it saves the page faults of a new allocation.
#[derive(Default)]
pub struct HashMemory(Vec<Block>);

impl HashMemory {
    /// Computes an argon2id hash. `None` if argon2 rejects the salt or the parameters.
    pub(crate) fn hash(
        &mut self,
        version: Version,
        params: Params,
        password: &[u8],
        salt: &[u8],
    ) -> Option<Output> {
        let count = params.block_count();
        // An imported hash may need more memory than a native one. That larger allocation is not kept.
        let mut larger = Vec::new();
        let blocks = match count > Params::DEFAULT.block_count() {
            true => &mut larger,
            false => &mut self.0,
        };
        blocks.reserve_exact(count.saturating_sub(blocks.len()));
        blocks.resize(count, Block::default());
        let length = params.output_len().unwrap_or(Params::DEFAULT_OUTPUT_LEN);
        let argon2 = Argon2::new(Algorithm::Argon2id, version, params);
        let hash = Output::init_with(length, |hash| {
            Ok(argon2.hash_password_into_with_memory(password, salt, hash, blocks)?)
        });
        hash.ok()
    }
}

impl fmt::Debug for HashMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashMemory")
    }
}
