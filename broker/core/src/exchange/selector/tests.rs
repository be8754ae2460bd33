use super::*;
use crate::exchange::tests::table;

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
    let parsed = Selector::parse(selector.as_bytes()).unwrap_or_else(|error| panic!("{selector}: {error}"));
    assert_eq!(parsed.matches(Some(&headers)), expected, "{selector}");
    assert!(
        !parsed.matches(None) || !selector.contains("ident") || selector.contains("null"),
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
        (r#"{'between',{'ident',<<"weight">>},{'range',0,2501}}"#, true),
        (r#"{'not_between',{'ident',<<"weight">>},{'range',2502,3000}}"#, true),
        (r#"{'in',{'ident',<<"colour">>},[<<"blue">>,<<"green">>]}"#, true),
        (r#"{'not_in',{'ident',<<"colour">>},[<<"blue">>,<<"green">>]}"#, false),
        (r#"{'like',{'ident',<<"colour">>},<<"bl%">>,no_escape}"#, true),
        (r#"{'like',{'ident',<<"colour">>},{<<"b__e">>,'no_escape'}}"#, true),
        (r#"{'like',{'ident',<<"colour">>},<<"l%">>,no_escape}"#, false),
        (r#"{'like',{'ident',<<"likevar">>},<<"bl!_ue">>,<<"!">>}"#, true),
        (r#"{'like',{'ident',<<"colour">>},<<"bl!_e">>,<<"!">>}"#, false),
        (r#"{'not_like',{'ident',<<"altcol">>},<<"bl%">>,no_escape}"#, true),
        (r#"{'like',{'ident',<<"altcol">>},<<"'b%">>,no_escape}"#, true),
        (
            r#"{'and',{'ident',<<"yes">>},{'>',{'+',{'ident',<<"weight">>},1},2501}}"#,
            true,
        ),
        (
            r#"{'or',{'ident',<<"no">>},{'=',{'-',{'ident',<<"weight">>}},-2501}}"#,
            true,
        ),
        (r#"{'=',{'/',{'ident',<<"weight">>},{'*',2,{'-',3,1}}},625.25}"#, true),
        // A comparison with a missing header is unknown.
        (r#"{'=',{'ident',<<"none">>},1}"#, false),
        (r#"{'not',{'=',{'ident',<<"none">>},1}}"#, false),
        (r#"{'or',{'=',{'ident',<<"none">>},1},{'ident',<<"yes">>}}"#, true),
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
