//! Compiles the `.proto` files with protox, so that no `protoc` is needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["proto/filesystem.proto", "proto/peer.proto"], ["proto"])?;
    let builder = tonic_prost_build::configure()
        .bytes(".")
        // Only one request of a session has it.
        .boxed(".quorumfs.v1.CallRequest.client");
    builder
        .codec_path("crate::codec::SizedCodec")
        .compile_fds(files)?;
    Ok(())
}
