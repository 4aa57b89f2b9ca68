//! Generates the gRPC code of `proto/*.proto` without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let protos = [
        "proto/placement.proto",
        "proto/members.proto",
        "proto/survivor.proto",
        "proto/witness.proto",
    ];
    let files = protox::compile(protos, ["proto"])?;
    // Here the files' names include the directory: the client has a `members.proto` too, and
    // reflection finds a file by its name.
    let descriptors =
        protox::Compiler::new(["."])?.open_files(protos)?.encode_file_descriptor_set();
    std::fs::write(std::env::var("OUT_DIR")? + "/placement.descriptors", descriptors)?;
    tonic_prost_build::configure()
        .bytes(".")
        // The same message as in the public API.
        .extern_path(".flotilla.placement.v1.Epoch", "::flotilla_client::pb::Epoch")
        .compile_fds(files)?;
    Ok(())
}
