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
        assert!(!compiled.matches(name), "{pattern} is not to match {name:?}");
    }
}

/// `tests/compatibility/run.py` runs the same test cases on a live Warren or RabbitMQ.
#[test]
fn patterns_mean_what_they_mean_in_rabbitmq() {
    fn names(list: &Value) -> Vec<&str> {
        list.as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect()
    }
    let table: Value = toml::from_str(include_str!("../../../../tests/compatibility/patterns.toml")).expect("TOML");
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
        ("(*UTF)a{2,1}", r#"{"numbers out of order in {} quantifier", 11}"#),
    ] {
        let error = Pattern::new(pattern).expect_err(pattern).to_string();
        assert_eq!(error, expected, "{pattern}");
    }
}

#[test]
fn a_hostile_name_costs_bounded_time_and_is_refused() {
    let hostile = format!("{}!", "a".repeat(254));
    for pattern in ["(a+)+$", "^(a|aa)+$", r"^(\w+\s?)*$", "^(([a-z])+.)+[A-Z]([a-z])+$"] {
        let compiled = Pattern::new(pattern).expect("legal");
        let began = Instant::now();
        assert!(!compiled.matches(&hostile), "{pattern}");
        // Without the step and memory limits, the match would practically never end. With them, it usually takes far
        // less than 2 s.
        assert!(began.elapsed() < Duration::from_secs(2), "{pattern}");
    }
}

#[test]
fn the_bounds_are_wide_enough_for_the_longest_names() {
    let (dashes, words) = ("a-".repeat(127), "abc.".repeat(63));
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
fn escaped_texts_match_themselves() {
    let name = r"a.b*c+(d)[e]{f}|^$\-#&~ ö";
    check(&format!("^{}$", escape(name)), &[name], &["axb*c+(d)[e]{f}|^$\\-#&~ ö"]);
}
