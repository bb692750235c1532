//! The calls of this crate, and their handlers. `magpie_cluster` serves the appends, because that
//! needs the control plane.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::{Partitions, query, read_index};

magpie_rpc::messages!(pub mod proto = "magpie.cluster.v1");

magpie_rpc::calls! {
    impl Call {
        ReadIndexRequest -> ReadIndexReply = "/magpie.cluster.v1.Partitions/ReadIndex",
            idempotent(), batched("read_index");
    }
    impl StreamCall {
        AppendBatch -> AppendAnswer = "/magpie.cluster.v1.Partitions/Append";
        BatchRequest -> BatchResult = "/magpie.cluster.v1.Partitions/Batch";
    }
}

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
