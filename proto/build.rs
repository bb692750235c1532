//! The build script of each crate that has a folder here. It generates Rust code from the files in
//! that folder, so a change of a message rebuilds only its own crate and those that use it.
//!
//! The compiler is written in Rust, so a build needs no `protoc`.

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let name = env!("CARGO_PKG_NAME").trim_start_matches("magpie-");
    // Cargo runs a build script in the directory of its crate.
    let folder = Path::new("../../../proto").join(name);
    let mut files = Vec::new();
    for entry in folder.read_dir()? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|it| it == "proto"));
    files.sort();
    // A new file comes with a new call. The time of the folder would change with every copy of it.
    println!("cargo::rerun-if-changed=src/proto.rs");
    for file in &files {
        println!("cargo::rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [&folder])?;
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
