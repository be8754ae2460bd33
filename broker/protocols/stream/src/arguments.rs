//! Converts the protocol's maps to tables, above all the settings of a new stream, which
//! `add_super_stream` has too.

use warren_model::types::{ShortStr, Table, Value};

/// The arguments that a client can set, under their names without `x-`. The value says whether one
/// is a number.
pub(crate) const KEYS: [(&str, bool); 6] = [
    ("x-max-length-bytes", true),
    ("x-max-age", false),
    ("x-stream-max-segment-size-bytes", true),
    ("x-initial-cluster-size", true),
    ("x-queue-leader-locator", false),
    ("x-stream-filter-size-bytes", true),
];

/// A stream's arguments, from the `setting` for each of [`KEYS`]. The error names one that is not a
/// number.
pub(crate) fn arguments<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Result<Table, String> {
    let mut table = Table::new();
    table.insert("x-queue-type", "stream");
    for (key, is_number) in KEYS {
        let Some(text) = setting(key) else { continue };
        let number = || {
            text.parse::<i64>()
                .map_err(|_| format!("{key} must be a number, and is '{text:.50}'"))
        };
        table.insert(
            key,
            if is_number {
                Value::from(number()?)
            } else {
                text.to_owned().into()
            },
        );
    }
    Ok(table)
}

/// Properties as operators see them, without those whose keys have more than 255 bytes.
pub(crate) fn table(properties: &[(&str, &str)]) -> Table {
    properties
        .iter()
        .filter_map(|(key, value)| {
            Some((
                key.parse::<ShortStr>().ok()?,
                Value::from((*value).to_owned()),
            ))
        })
        .collect()
}
