use std::collections::BTreeSet;

use super::*;
use crate::routes;

fn description() -> Value {
    describe(&routes::table(), "/x")
}

fn parameter_names(operation: &Value) -> Vec<&str> {
    let parameters = operation["parameters"].as_array().expect("a list");
    let names = parameters
        .iter()
        .map(|parameter| parameter["name"].as_str());
    names.map(|name| name.expect("a text")).collect()
}

fn statuses(operation: &Value) -> Vec<&str> {
    let responses = operation["responses"].as_object().expect("an object");
    responses.keys().map(String::as_str).collect()
}

#[test]
fn every_route_is_described_under_an_id_of_its_own() {
    let description = description();
    assert_eq!(description["servers"][0]["url"], "/x/api");

    let mut ids = BTreeSet::new();
    for route in routes::table() {
        let operation = &description["paths"][route.path][route.method.as_str().to_lowercase()];
        let id = operation["operationId"].as_str().expect("it is described");
        assert!(ids.insert(id), "{id} is used twice");
        assert_ne!(operation["summary"], "", "{id}");
    }
}

#[test]
fn every_reference_leads_to_a_component() {
    let description = description();
    let text = description.to_string();
    for after_key in text.split(r##""$ref":"#"##).skip(1) {
        let (pointer, _) = after_key.split_once('"').expect("the text ends");
        assert!(pointer.starts_with("/components/"), "#{pointer}");
        assert!(description.pointer(pointer).is_some(), "#{pointer}");
    }
}

#[test]
fn a_put_takes_from_its_body_what_its_path_does_not_have() {
    let description = description();
    let put = &description["paths"]["/permissions/{vhost}/{user}"]["put"];
    assert_eq!(parameter_names(put), ["vhost", "user"]);
    let body = &put["requestBody"]["content"]["application/json"]["schema"];
    assert_eq!(body["required"], json!(["configure", "write", "read"]));
    assert_eq!(statuses(put), ["201", "204", "401", "404", "default"]);
}

#[test]
fn a_list_is_an_array_or_a_page() {
    let description = description();
    let list = &description["paths"]["/users"]["get"];
    assert!(parameter_names(list).contains(&"page_size"));
    assert!(list["requestBody"].is_null());
    let forms = &list["responses"]["200"]["content"]["application/json"]["schema"]["oneOf"];
    assert_eq!(forms[0], forms[1]["properties"]["items"]);

    let one = &description["paths"]["/users/{user}"]["get"];
    assert_eq!(parameter_names(one), ["user"]);
    let row = &one["responses"]["200"]["content"]["application/json"]["schema"];
    assert_eq!(*row, forms[0]["items"]);
}

#[test]
fn the_summary_is_the_first_sentence() {
    for (text, summary, details) in [
        ("Lists users.", "Lists users", ""),
        (
            "Reads\namq.default. Only\nthat.",
            "Reads amq.default",
            "Only\nthat.",
        ),
        ("One.\n\nTwo.", "One", "Two."),
    ] {
        let doc = DocComment::parse(text);
        assert_eq!(doc.summary, summary);
        assert_eq!(doc.details, details);
    }
}
