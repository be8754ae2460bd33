use std::time::{Duration, Instant};

use serde_json::Value;

use super::*;

#[track_caller]
fn check(pattern: &str, matching: &[&str], others: &[&str]) {
    let compiled = Pattern::new(pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
    for name in matching {
        assert!(compiled.matches(name), "{pattern} is to match {name:?}");
    }
    for name in others {
        assert!(
            !compiled.matches(name),
            "{pattern} is not to match {name:?}"
        );
    }
}

/// `tests/compatibility/run.py` runs the same test cases on a live Warren or RabbitMQ. Replicas
/// refuse changes by the steps that matches take. If another PCRE2 counted differently, they would
/// diverge during a rolling upgrade, so an update needs a new format version.
#[test]
fn the_engine_is_that_of_the_first_release() {
    let locked = include_str!("../../../../Cargo.lock");
    assert!(locked.contains("name = \"pcre2-sys\"\nversion = \"0.2.10\""));
}

#[test]
fn patterns_mean_what_they_mean_in_rabbitmq() {
    fn names(list: &Value) -> Vec<&str> {
        list.as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect()
    }
    let table: Value = toml::from_str(include_str!(
        "../../../../tests/compatibility/patterns.toml"
    ))
    .expect("TOML");
    for row in table["row"].as_array().expect("the table has rows") {
        let pattern = row["pattern"].as_str().expect("each row has a pattern");
        if row["refused"].as_bool().unwrap_or(false) {
            assert!(Pattern::new(pattern).is_err(), "{pattern}");
        } else {
            check(pattern, &names(&row["matches"]), &names(&row["others"]));
        }
    }
}

#[test]
fn invalid_patterns_are_refused_with_the_offset() {
    for (pattern, expected) in [
        ("(a", r#"{"missing closing parenthesis", 2}"#),
        (
            "(*UTF)a{2,1}",
            r#"{"numbers out of order in {} quantifier", 11}"#,
        ),
    ] {
        let error = Pattern::new(pattern).expect_err(pattern).to_string();
        assert_eq!(error, expected, "{pattern}");
    }
}

#[test]
fn a_hostile_name_costs_bounded_time_and_is_refused() {
    let hostile = format!("{}!", "a".repeat(254));
    for pattern in [
        "(a+)+$",
        "^(a|aa)+$",
        r"^(\w+\s?)*$",
        "^(([a-z])+.)+[A-Z]([a-z])+$",
    ] {
        let compiled = Pattern::new(pattern).expect("legal");
        let began = Instant::now();
        assert!(!compiled.matches(&hostile), "{pattern}");
        // Without the step and memory limits, the match would practically never end. With them, it
        // usually takes far less than 2 s.
        assert!(began.elapsed() < Duration::from_secs(2), "{pattern}");
    }
}

#[test]
fn the_bounds_are_wide_enough_for_the_longest_names() {
    let dashes = "a-".repeat(127);
    let words = "abc.".repeat(63);
    for (pattern, name) in [
        ("^((?!secret).)*$", &dashes),
        ("^(?:(a)|(-))*$", &dashes),
        (r"^[a-z]+(\.[a-z]+)*\.$", &words),
        (r"^(([a-z]+)(\.))+$", &words),
        ("^.*-.*-.*-a-$", &dashes),
    ] {
        check(pattern, &[name], &[]);
    }
    check("-.*-.*x", &[], &[&dashes]);
}

#[test]
fn steps_cover_the_whole_name_and_cannot_be_raised() {
    let steps = |pattern: &str, name: &str| {
        let outcome = Pattern::new(pattern)
            .expect(pattern)
            .match_within_budget(name, 4_096);
        outcome.map(|result| result.cost_in_steps)
    };
    let long = "a".repeat(250) + "1b";
    assert_eq!(steps(r"^orders\.", &long), Some(4));
    assert_eq!(expanded_len("(x|y)-[0-9a-f]{12}"), 18);
    assert_eq!(steps(r".*\.dead$", "orders.europe.dead"), Some(16));
    for costly in [
        "(?:a|a){1,8}[b-z]",
        "(*LIMIT_MATCH=10000000)(?:a|a){1,20}[b-z]",
        r"(?:\B){6000}\d",
        r"(?x)(?:\B) {6000}\d",
    ] {
        assert_eq!(steps(costly, &long), None, "{costly}");
    }
}

#[test]
fn rewriting_keeps_the_meaning() {
    check("^a|b", &["ax", "xb"], &["xa"]);
    check(".*a|^b", &["x\na", "b"], &["xb"]);
    check(r"a\Q)", &["xa)"], &["a"]);
    check("(?x) a # comment", &["xa"], &["b"]);
    check("(*UTF)(*LIMIT_MATCH=1)^.$", &["ö"], &["ab"]);
    check(r"(?<=a)(b)\1", &["abb"], &["xbb"]);
    assert!(Pattern::new("a)(b").is_err());
}

#[test]
fn escaped_texts_match_themselves() {
    let name = r"a.b*c+(d)[e]{f}|^$\-#&~ ö";
    check(
        &format!("^{}$", escape(name)),
        &[name],
        &["axb*c+(d)[e]{f}|^$\\-#&~ ö"],
    );
}
