//! The rules of the tree itself: who may use whom, what the source must not contain, which papers go with it.
//!
//! What a compiler lint can say is in `[workspace.lints]` and `clippy.toml`; here is the rest.

mod tidy {
    mod alerts;
    mod arrows;
    mod changelog;
    mod conformance;
    mod features;
    mod floor;
    mod growth;
    mod messenger;
    mod metrics;
    mod modules;
    mod papers;
    mod platform;
    mod public_sign_up;
    mod skipped_tests;
    mod source;
    mod switches;
    mod tree;
}
