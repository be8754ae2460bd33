use std::time::{Duration, Instant};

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

/// What each expression matches is what RabbitMQ 4.3 answered.
#[test]
fn patterns_mean_what_they_mean_in_rabbitmq() {
    for (pattern, matching, others) in [
        (".*", &["", "a", "\n"][..], &[][..]),
        ("", &["", "a"], &[]),
        (r"^(?!amq\.).*", &["orders", "amqp", ""], &["amq.gen-x"]),
        ("^((?!secret).)*$", &["orders"], &["topsecret", "secret.x"]),
        (r"^(?!amq\.)(?!.*\.dead$).*", &["oak"], &["oak.dead", "amq.x"]),
        ("(?=oak).", &["oak"], &["ash"]),
        ("(?<!x)oak", &["oak"], &["xoak"]),
        ("(?<=x)oak", &["xoak"], &["oak"]),
        (r"(a)\1", &["aa"], &["a"]),
        ("(?>a+)ab", &[], &["aab"]),
        (r"oak\Z", &["oak", "oak\n"], &["oak.dead"]),
        (r"^\Hoak", &["xoak"], &[" oak"]),
        (r"o\Kak", &["oak"], &["ak"]),
        (r"a\Rb", &["a\r\nb", "a\nb"], &["ab"]),
        (r"\e", &["\u{1b}"], &["e"]),
        (r"\Qoak.x\E", &["oak.x"], &["oak-x"]),
        ("oak(?#why)x", &["oakx"], &["oak"]),
        (r"(?'n'o)ak\k<n>", &["oako"], &["oak"]),
        (r"\056", &["a.b"], &["ab"]),
        ("^a{,3}b$", &["b", "aaab"], &["aaaab"]),
        ("^{x}$", &["{x}"], &["x"]),
        ("^oak{1$", &["oak{1"], &["oak"]),
        ("[[]x[]]", &["[x]"], &["x"]),
        ("^(?(?=oa)oak|ash)", &["oak", "ash"], &["oat", "elm"]),
        // Matching is by bytes, so only ASCII characters count as letters.
        ("^h..hle$", &["höhle"], &["hohle"]),
        ("^h.hle$", &["hohle"], &["höhle"]),
        (r"^\w+$", &["hohle"], &["höhle"]),
        (r"^\d+$", &["123"], &["١٢٣"]),
        ("(?i)HÖHLE", &["hÖhle"], &["höhle"]),
        ("(*UTF)^h.hle$", &["höhle"], &[]),
        // No intersection, and no word boundary.
        ("^oak[a&&b]", &["oak&ash", "oakb"], &["oak.ash"]),
        (r"\<oak", &["<oak"], &["oak"]),
    ] {
        check(pattern, matching, others);
    }
}

#[test]
fn invalid_patterns_are_refused_with_the_offset() {
    for (pattern, expected) in [
        ("(a", r#"{"missing closing parenthesis", 2}"#),
        ("(*UTF)a{2,1}", r#"{"numbers out of order in {} quantifier", 11}"#),
        ("a**", ""),
        (r"\u0061", ""),
        ("[", ""),
    ] {
        let error = Pattern::new(pattern).expect_err(pattern).to_string();
        assert!(expected.is_empty() || error == expected, "{pattern}: {error}");
    }
}

#[test]
fn a_hostile_name_costs_bounded_time_and_is_refused() {
    let hostile = format!("{}!", "a".repeat(254));
    for pattern in ["(a+)+$", "^(a|aa)+$", r"^(\w+\s?)*$", "^(([a-z])+.)+[A-Z]([a-z])+$"] {
        let compiled = Pattern::new(pattern).expect("legal");
        let began = Instant::now();
        assert!(!compiled.matches(&hostile), "{pattern}");
        // Without the limits, the match would practically never end. It usually takes far less than this.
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
