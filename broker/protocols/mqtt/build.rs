//! Generates Rust code from the file in `schema`.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=schema");
    let mut builder = tonic_prost_build::configure().bytes(".").extern_path(".warren.queue", "::warren_proto::queue");
    for kept in ["Bindings", "Hold", "Limits", "Pending"] {
        builder =
            builder.type_attribute(format!(".warren.mqtt.{kept}"), "#[derive(serde::Serialize, serde::Deserialize)]");
    }
    builder.compile_protos(&["schema/mqtt.proto"], &["schema", "../../../proto/schema"])
}
