//! The code generated from `/proto/raft`, and the two calls that use the node's call layer.

magpie_rpc::messages!(pub(crate) use "magpie.raft.v1");

magpie_rpc::calls! {
    impl Call {
        // A node that was declared down may have to catch up before it can learn of that.
        LineagesRequest -> LineagesReply = "/magpie.raft.v1.Lineages/List",
            idempotent(), for_strangers();
    }
    impl StreamCall {
        HeartbeatsRequest -> HeartbeatsReply = "/magpie.raft.v1.Raft/StreamHeartbeats";
    }
}
