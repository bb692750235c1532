//! The handlers of this crate's calls.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::{Partitions, query, read_index};

impl Partitions {
    /// Completes the node's handlers with those of this crate. Calls to this node reach them for as
    /// long as the result is kept.
    pub fn serve(&self, mut handlers: Handlers) -> Arc<Handlers> {
        handlers.add(&Arc::new(self.groups.clone()), read_index::serve);
        handlers.add_stream(&Arc::new(self.calls.clone()), query::serve_batch);
        let handlers = Arc::new(handlers);
        self.calls.serve_with(&handlers);
        handlers
    }
}
