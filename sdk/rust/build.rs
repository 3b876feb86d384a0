//! Generates the protobuf types of the public API, without `protoc`.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    let names = ["reservations", "queries", "admin", "credentials", "traffic", "governance", "protection"];
    let files = names.map(|name| format!("holdfast/v1/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let descriptors = protox::compile(files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("holdfast_v1.bin"), prost_bytes(&descriptors))?;
    tonic_prost_build::configure().bytes(".").btree_map(".holdfast.v1.EndpointTraffic").compile_fds(descriptors)?;
    Ok(())
}

fn prost_bytes(descriptors: &tonic_prost_build::FileDescriptorSet) -> Vec<u8> {
    use prost::Message as _;
    descriptors.encode_to_vec()
}
