//! Generates Rust code from the files in `schema`.

fn main() -> std::io::Result<()> {
    const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)]";
    // Without this, a change of any file of this crate rebuilds the workspace.
    println!("cargo::rerun-if-changed=schema");
    let files = ["transport", "queue", "mqtt", "node", "backup"].map(|name| format!("schema/{name}.proto"));
    tonic_prost_build::configure()
        .codec_path("crate::grpc::Codec")
        .bytes(".")
        .btree_map(".")
        .boxed(".warren.queue.Reply.kind.mqtt")
        .boxed(".warren.queue.Restore.session")
        .type_attribute(".warren.mqtt.Bindings", SERDE)
        .type_attribute(".warren.mqtt.Hold", SERDE)
        .type_attribute(".warren.mqtt.Limits", SERDE)
        .type_attribute(".warren.mqtt.Pending", SERDE)
        .compile_protos(&files, &["schema".to_owned()])
}
