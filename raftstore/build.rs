//! Generates the gRPC code of `proto/transport.proto` for the feature `grpc`, and of
//! `proto/member.proto` for the feature `member`, without a system `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto/transport.proto");
    println!("cargo:rerun-if-env-changed=CARGO_FEATURE_GRPC");
    if std::env::var_os("CARGO_FEATURE_GRPC").is_some() {
        let files = protox::compile(["proto/transport.proto"], ["proto"])?;
        let mut compiler = protox::Compiler::new(["proto"])?;
        let descriptors = compiler.open_file("proto/transport.proto")?.encode_file_descriptor_set();
        std::fs::write(std::env::var("OUT_DIR")? + "/transport.descriptors", descriptors)?;
        tonic_prost_build::configure().bytes(".").compile_fds(files)?;
    }
    if std::env::var_os("CARGO_FEATURE_MEMBER").is_some() {
        println!("cargo:rerun-if-changed=proto/member.proto");
        let files = protox::compile(["proto/member.proto"], ["proto"])?;
        tonic_prost_build::configure().bytes(".").compile_fds(files)?;
    }
    Ok(())
}
