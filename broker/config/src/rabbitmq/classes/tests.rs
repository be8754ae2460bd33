use std::fs;

use super::*;

#[test]
fn the_guide_has_the_table() {
    let mut table = String::new();
    for (classes, title) in [
        (&[Class::Obeyed, Class::Always][..], "Obeyed"),
        (&[Class::Meaningless], "Without meaning here: logged"),
        (&[Class::Refused], "Not supported: the node does not start"),
        (&[Class::Absent, Class::Skipped], "Not supported: logged"),
    ] {
        table += &format!("\n## {title}\n\n| | keys |\n|---|---|\n");
        for row in ROWS.iter().filter(|row| classes.contains(&row.class)) {
            table += &format!(
                "| {} | `{}` |\n",
                row.text,
                row.patterns
                    .join("`, `")
                    .replace(',', ", ")
                    .replace("  ", " ")
            );
        }
    }
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/guide/rabbitmq-keys.md"
    );
    let page = fs::read_to_string(path).expect("the guide has this page");
    let expected = page.split("\n## ").next().unwrap_or_default().to_owned() + &table;
    match std::env::var_os("UPDATE_EXPECT") {
        Some(_) => fs::write(path, expected).expect("the guide can be written"),
        None => assert!(page == expected, "rewrite {path} with UPDATE_EXPECT=1"),
    }
}
