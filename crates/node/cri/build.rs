//! Generates the messages of the protocols in `proto/`. Those files have only the messages and fields that Isopod uses:
//! decoding skips the others. Methods are called by their paths, so the names of packages and messages never reach the
//! wire.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["containerd.proto", "cri.proto", "image_store.proto"], ["proto"])?;
    Ok(prost_build::Config::new().btree_map(["."]).compile_fds(descriptors)?)
}
