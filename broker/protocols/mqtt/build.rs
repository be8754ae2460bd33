//! Generates Rust code from the file in `schema`.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=schema");
    let mut builder = tonic_prost_build::configure().bytes(".");
    // Snapshots have the fields of these by position, so they cannot get another one.
    for kept in ["Hold", "Limits", "WillLease"] {
        builder = builder.type_attribute(
            format!(".warren.mqtt.{kept}"),
            "#[derive(serde::Serialize, serde::Deserialize)]",
        );
    }
    builder.compile_protos(&["schema/mqtt.proto"], &["schema"])
}
