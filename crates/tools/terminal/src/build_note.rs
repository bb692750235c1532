//! Keeps users from judging the broker's speed by a debug build, which the README's first command makes.

/// Prints the note to standard error, unless this is an optimized build.
pub fn print() {
    if cfg!(debug_assertions) {
        eprintln!(
            "magpie: note: this build is not optimized; for measurements and production, use `cargo build --release`"
        );
    }
}
