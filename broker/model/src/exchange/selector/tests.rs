use proptest::{prop_assert_eq, proptest};

use super::*;
use crate::exchange::tests::table;
use crate::pattern::Pattern;

#[track_caller]
fn check(selector: &str, expected: bool) {
    let headers = table([
        "colour=blue",
        "altcol='blue",
        "likevar=bl_ue",
        "weight=2501",
        "no=false",
        "yes=true",
    ]);
    let parsed =
        Selector::parse(selector.as_bytes()).unwrap_or_else(|error| panic!("{selector}: {error}"));
    let work = RoutingCost::default();
    assert_eq!(
        parsed.matches(Some(&headers), &work),
        expected,
        "{selector}"
    );
    assert!(
        !parsed.matches(None, &work) || !selector.contains("ident") || selector.contains("null"),
        "{selector}"
    );
}

#[test]
fn selectors_have_their_jms_meaning() {
    for (selector, expected) in [
        ("true.", true),
        ("false", false),
        (r#"{'=',{'ident',<<"colour">>},<<"blue">>}."#, true),
        (r#"{'<>',{'ident',<<"colour">>},<<"blue">>}."#, false),
        (r#"{ '=' , 2501.0 , { 'ident' , <<"weight">> } } . "#, true),
        (r#"{'>',{'ident',<<"weight">>},2501}"#, false),
        (r#"{'>=',{'ident',<<"weight">>},2501}"#, true),
        (r#"{'<',{'ident',<<"weight">>},2.502e3}"#, true),
        (r#"{'<=',{'ident',<<"weight">>},-1}"#, false),
        (r#"{'ident',<<"yes">>}"#, true),
        (r#"{'not',{'ident',<<"no">>}}"#, true),
        (
            r#"{'between',{'ident',<<"weight">>},{'range',0,2501}}"#,
            true,
        ),
        (
            r#"{'not_between',{'ident',<<"weight">>},{'range',2502,3000}}"#,
            true,
        ),
        (
            r#"{'in',{'ident',<<"colour">>},[<<"blue">>,<<"green">>]}"#,
            true,
        ),
        (
            r#"{'not_in',{'ident',<<"colour">>},[<<"blue">>,<<"green">>]}"#,
            false,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},<<"bl%">>,no_escape}"#,
            true,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},{<<"b__e">>,'no_escape'}}"#,
            true,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},<<"l%">>,no_escape}"#,
            false,
        ),
        (
            r#"{'like',{'ident',<<"likevar">>},<<"bl!_ue">>,<<"!">>}"#,
            true,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},<<"bl!_e">>,<<"!">>}"#,
            false,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},<<"b!lue!">>,<<"!">>}"#,
            true,
        ),
        (
            r#"{'like',{'ident',<<"colour">>},<<"bl%%">>,<<"%">>}"#,
            false,
        ),
        (
            r#"{'not_like',{'ident',<<"altcol">>},<<"bl%">>,no_escape}"#,
            true,
        ),
        (
            r#"{'like',{'ident',<<"altcol">>},<<"'b%">>,no_escape}"#,
            true,
        ),
        (
            r#"{'and',{'ident',<<"yes">>},{'>',{'+',{'ident',<<"weight">>},1},2501}}"#,
            true,
        ),
        (
            r#"{'or',{'ident',<<"no">>},{'=',{'-',{'ident',<<"weight">>}},-2501}}"#,
            true,
        ),
        (
            r#"{'=',{'/',{'ident',<<"weight">>},{'*',2,{'-',3,1}}},625.25}"#,
            true,
        ),
        // These rules differ from those of SQL filters.
        (
            r#"{'and',{'<',1,false},{'and',{'<',false,true},{'<',true,<<"a">>}}}"#,
            true,
        ),
        (r#"{'>',{'/',1,0},{'ident',<<"weight">>}}"#, true),
        (r#"{'<>',{'/',0,0},{'/',0,0}}"#, true),
        (
            r#"{'not_like',{'ident',<<"weight">>},<<"%">>,no_escape}"#,
            true,
        ),
        (r#"{'not_between',1,2,{'ident',<<"none">>}}"#, false),
        // A comparison with a missing header is unknown.
        (r#"{'=',{'ident',<<"none">>},1}"#, false),
        (r#"{'not',{'=',{'ident',<<"none">>},1}}"#, false),
        (
            r#"{'or',{'=',{'ident',<<"none">>},1},{'ident',<<"yes">>}}"#,
            true,
        ),
        (r#"{'not_in',{'ident',<<"none">>},[1]}"#, false),
        (r#"{'is_null',{'ident',<<"none">>}}"#, true),
        (r#"{'not_null',{'ident',<<"weight">>}}"#, true),
    ] {
        check(selector, expected);
    }
}

#[test]
fn invalid_selectors_are_refused() {
    let deep = format!("{}true{}", "{'not',".repeat(17), "}".repeat(17));
    for text in [
        "",
        "nonsense(",
        "foo.",
        "{'=',1}",
        "{'in',1,2}",
        r#"{'ident',"#,
        r#"{'=',<<"a>>,1}"#,
        "true. true.",
        r#"{'like',{'ident',<<"a">>},<<"x">>,<<"ab">>}."#,
        &deep,
    ] {
        assert!(Selector::parse(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn scanned_text_counts_towards_the_work_limit() {
    let header = format!("a={}", "a".repeat(100_000));
    let headers = table([header.as_str()]);
    let cost = |selector: &str| {
        let work = RoutingCost::default();
        let parsed = Selector::parse(selector.as_bytes()).expect("a valid selector");
        parsed.matches(Some(&headers), &work);
        work.steps_and_comparisons()
    };
    let like = |pattern: &str| format!("{{like,{{ident,\"a\"}},\"{pattern}\",no_escape}}");
    assert_eq!(cost(&like("b%")), 0);
    assert_eq!(cost(&like("%a%a%a%a%b")), 6_250);
    assert_eq!(cost(r#"{'=',{ident,"a"},{ident,"a"}}"#), 195);
    assert_eq!(
        cost(r#"{between,{ident,"a"},{ident,"a"},{ident,"a"}}"#),
        390
    );
    // This LIKE match would take billions of steps. It stops at the routing work limit.
    assert_eq!(cost(&like(&format!("%{}b", "a".repeat(50_000)))), 1_000_001);
}

proptest! {
    #[test]
    fn like_matches_what_its_regular_expression_matches(pattern in "[abé%_\n]{0,6}", text in "[abé\n]{0,6}") {
        let source = format!("^{}\\z", pattern.replace('_', ".").replace('%', ".*"));
        let regex = Pattern::new(&source).expect("a valid expression");
        let is_match = LikePattern::new(&pattern, None, Dialect::Jms).matches(text.as_bytes(), || true);
        prop_assert_eq!(is_match, regex.matches(&text));
    }
}
