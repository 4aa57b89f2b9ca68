//! Generates the gRPC code of `proto/*.proto` without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(
        ["proto/kv.proto", "proto/admin.proto", "proto/members.proto", "proto/scheduling.proto"],
        ["proto"],
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // It grows with every new kind of update.
        .enum_attribute(".flotilla.kv.v1.Update.Kind", "#[non_exhaustive]")
        .compile_fds(files)?;
    Ok(())
}
