//! Checks that `differences-for-clients.md`, the list of deviations from RabbitMQ, matches the rows
//! that the cases refer to.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const LIST: &str = include_str!("../../deploy/guide/differences-for-clients.md");

/// The row names in the first column of `differences-for-clients.md`.
pub(crate) fn rows() -> Vec<&'static str> {
    let cells = LIST.lines().filter_map(|line| line.strip_prefix("| `"));
    cells
        .filter_map(|line| Some(line.split_once("` |")?.0))
        .collect()
}

/// The row names that the sources of this suite and of the oracle suite refer to.
fn named() -> BTreeSet<String> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance");
    let mut named = BTreeSet::new();
    let files =
        |folder| fs::read_dir(directory.join(folder)).expect("the suite's sources are there");
    for file in files(".").chain(files("amqp10")).chain(files("../oracle")) {
        let path = file.expect("it is listed").path();
        if path
            .extension()
            .is_none_or(|kind| kind != "rs" && kind != "py")
        {
            continue;
        }
        let text = fs::read_to_string(&path).expect("a source is text");
        for call in ["differs", "ours_or_stock"] {
            let call = format!("{call}(");
            for rest in text.split(&call).skip(1) {
                let name = rest
                    .trim_start()
                    .strip_prefix('"')
                    .and_then(|rest| rest.split_once('"'));
                named.extend(name.map(|(name, _)| name.to_owned()));
            }
        }
    }
    named
}

#[test]
fn every_row_is_named_by_a_case_and_every_name_is_a_row() {
    let listed: BTreeSet<String> = rows().into_iter().map(str::to_owned).collect();
    assert_eq!(named(), listed);
}

#[test]
fn rows_are_unique_sorted_and_have_no_empty_cell() {
    let rows = rows();
    assert!(rows.is_sorted_by(|one, next| one < next), "{rows:?}");
    for line in LIST.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        assert_eq!(cells.len(), 4, "{line}");
        assert!(cells.iter().all(|cell| !cell.is_empty()), "{line}");
    }
}
