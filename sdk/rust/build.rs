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
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".holdfast.v1.EndpointTraffic")
        // They are rare or large, and would enlarge the calls and answers that every request moves.
        .boxed(".holdfast.v1.SessionCall.call.keep")
        .boxed(".holdfast.v1.SessionCall.call.end")
        .boxed(".holdfast.v1.ReserveRequest.sender")
        .boxed(".holdfast.v1.EndRequest.sender")
        .boxed(".holdfast.v1.Record.delivery")
        .compile_fds(descriptors)?;
    let generated = out.join("holdfast.v1.rs");
    std::fs::write(&generated, with_default_bodies(&std::fs::read_to_string(&generated)?))?;
    Ok(())
}

/// Lets every method of the server traits answer `UNIMPLEMENTED` by default. Otherwise each new method of the API would
/// break the fakes in users' tests. tonic's own option for this removes the associated types of streams, which those
/// fakes define.
fn with_default_bodies(code: &str) -> String {
    const BODY: &str = r#" { drop(request); Err(tonic::Status::unimplemented("this server lacks the method")) }"#;
    let mut is_in_signature = false;
    let lines = code.lines().map(|line| {
        // The methods of clients begin with `pub`.
        is_in_signature |= line.trim_start().starts_with("async fn ");
        match line.strip_suffix(';') {
            Some(end) if std::mem::take(&mut is_in_signature) => format!("{end}{BODY}\n"),
            _ => format!("{line}\n"),
        }
    });
    lines.collect()
}

fn prost_bytes(descriptors: &tonic_prost_build::FileDescriptorSet) -> Vec<u8> {
    use prost::Message as _;
    descriptors.encode_to_vec()
}
