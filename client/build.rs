//! Generates the gRPC code of `proto/*.proto` without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(
        [
            "proto/kv.proto",
            "proto/admin.proto",
            "proto/members.proto",
            "proto/scheduling.proto",
            "proto/watch.proto",
        ],
        ["proto"],
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // Rare, and large beside the messages that hold them.
        .boxed(".flotilla.kv.v1.Request.renew")
        .boxed(".flotilla.kv.v1.Response.renewed")
        .boxed(".flotilla.kv.v1.Txn.session")
        .boxed(".flotilla.kv.v1.TxnResult.error")
        .boxed(".flotilla.kv.v1.TxnResult.joined")
        // These grow.
        .enum_attribute(".flotilla.kv.v1.Error.Reason", "#[non_exhaustive]")
        .enum_attribute(".flotilla.kv.v1.Op.Kind", "#[non_exhaustive]")
        .enum_attribute(".flotilla.kv.v1.Condition.Target", "#[non_exhaustive]")
        .enum_attribute(".flotilla.kv.v1.Update.Kind", "#[non_exhaustive]")
        .compile_fds(files)?;
    Ok(())
}
