//! Generates Rust code from the files in `schema`.

fn main() -> std::io::Result<()> {
    // Without this, a change of any file of this crate rebuilds the workspace.
    println!("cargo::rerun-if-changed=schema");
    let files = ["transport", "queue", "group", "node", "backup"]
        .map(|name| format!("schema/{name}.proto"));
    tonic_prost_build::configure()
        .codec_path("crate::grpc::Codec")
        .bytes(".")
        .btree_map(".")
        // A queue's snapshot has this answer.
        .type_attribute("Acted", "#[derive(serde::Serialize, serde::Deserialize)]")
        .compile_protos(&files, &["schema".to_owned()])
}
