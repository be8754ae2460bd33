//! Generates Rust code from the files in `schema`.

fn main() -> std::io::Result<()> {
    tonic_prost_build::configure().codec_path("crate::grpc::Codec").bytes(".").btree_map(".").compile_protos(
        &["schema/transport.proto", "schema/queue.proto", "schema/node.proto", "schema/backup.proto"],
        &["schema"],
    )
}
