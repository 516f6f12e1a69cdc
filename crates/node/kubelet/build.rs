//! Generates the messages of the protocols in `proto/`. Those files have only the messages and fields that the kubelet
//! uses: decoding skips the others. Methods are called by their paths, so the names of packages and messages never reach the wire.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let protocols = ["csi", "device_plugin", "dra", "health", "plugin_registration", "pod_resources", "pods"];
    let descriptors = protox::compile(protocols.map(|name| format!("{name}.proto")), ["proto"])?;
    Ok(prost_build::Config::new().btree_map(["."]).compile_fds(descriptors)?)
}
