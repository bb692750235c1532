//! The calls of this crate. `magpie_cluster` serves the appends, because that needs the control plane.
//! The files in `/proto/partitions` document their messages.

magpie_rpc::messages!(pub use "magpie.cluster.v1");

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
