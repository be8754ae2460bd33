//! Logins and queries against a directory in memory. `tests/logins/test_ldap.py` has a real server.

use futures_util::FutureExt as _;
use ldap3::SearchEntry;
use warren_machines::metadata::Access;

use super::*;

mod servers;

/// Each entry is a DN and its values. `login` is another name for a bind, as Active Directory has
/// them.
const ENTRIES: &str = r"cn=ann,o=x | uid:ann | password:a | login:CORP\ann | login:ann@corp | title:dev | title:ops | note:^q
cn=Doe\, Jo,o=x | uid:jo | password:j | uid:twin
cn=guest,o=x | uid:guest | uid:visitor | password:g | uid:twin
cn=ann,o=far | password:f | login:FAR\ann
cn=broker,o=x | password:b
cn=team,ou=g,o=x | member:cn=ann,o=x | member:cn=all,ou=g,o=x
cn=R\, D,ou=deep,ou=g,o=x | member:cn=team,ou=g,o=x
cn=all,ou=g,o=x | member:cn=R\, D,ou=deep,ou=g,o=x
cn=v,ou=g,o=x | owner:cn=ann,o=x | member;range=0-1:cn=guest,o=x";

/// Keeps the names that have acted.
#[derive(Default)]
struct Memory(Vec<String>);

fn entries() -> impl Iterator<Item = (&'static str, Vec<(&'static str, &'static str)>)> {
    let split = ENTRIES.lines().filter_map(|line| line.split_once(" | "));
    split.map(|(dn, values)| {
        (
            dn,
            values
                .split(" | ")
                .filter_map(|value| value.split_once(':'))
                .collect(),
        )
    })
}

fn entry(dn: &str) -> SearchEntry {
    SearchEntry {
        dn: dn.into(),
        attrs: Default::default(),
        bin_attrs: Default::default(),
    }
}

impl Directory for Memory {
    fn set_bind_credentials(&mut self, account: BindCredentials) {
        self.0.push(account.name);
    }

    async fn bind(&mut self, account: BindCredentials) -> Result<(), DenialReason> {
        let name = account.name.as_str();
        let password = account.password.reveal();
        self.0.push(name.into());
        let named = entries().find(|(dn, values)| {
            split_dn(dn) == split_dn(name) || values.contains(&("login", name))
        });
        let is_right = named.is_some_and(|(_, values)| values.contains(&("password", password)));
        if is_right || password.trim_matches('\0').is_empty() {
            Ok(())
        } else {
            Err(Refused("wrong".into()))
        }
    }

    async fn search(
        &mut self,
        Search {
            base,
            scope,
            attribute_filter,
            returned_attribute,
        }: Search<'_>,
    ) -> Result<Vec<SearchEntry>, DenialReason> {
        match (base, attribute_filter) {
            ("o=down", _) => return Err(NoUsableAnswer("down".into())),
            (_, Some(("endless", member))) => {
                return Ok(["a", "b"]
                    .map(|letter| entry(&format!("{member}{letter}")))
                    .into());
            }
            _ => {}
        }
        let base = split_dn(base);
        let below: Vec<_> = entries()
            .filter(|(dn, _)| split_dn(dn).ends_with(&base))
            .collect();
        let found = below.iter().filter(|(dn, values)| {
            let has = |(name, value)| {
                values
                    .iter()
                    .any(|own| own.0 == name && is_same_ldap_name(own.1, value))
            };
            (scope == Scope::Subtree || split_dn(dn).len() - base.len() == 2 * scope as usize)
                && attribute_filter.is_none_or(has)
        });
        let found = found.map(|(dn, values)| {
            let mut entry = entry(dn);
            for (name, value) in values
                .iter()
                .filter(|(name, _)| name.split(';').next() == returned_attribute)
            {
                entry
                    .attrs
                    .entry(name.to_uppercase())
                    .or_default()
                    .push((*value).into());
            }
            entry
        });
        if below.is_empty() {
            Err(Refused("no such entry".into()))
        } else {
            Ok(found.collect())
        }
    }
}

/// Each option is `NAME=VALUE`.
fn backend(options: &[&str]) -> LdapBackend {
    let usual = [
        "servers=far",
        "user_dn_pattern=cn=${username},o=x",
        "dn_lookup_base=o=x",
        "group_lookup_base=ou=g,o=x",
    ];
    let all = usual
        .iter()
        .chain(&["other_bind_password=b"])
        .chain(options)
        .filter_map(|option| option.split_once('='));
    let env = all.map(|(name, value)| {
        (
            format!("WARREN_LDAP_{}", name.to_uppercase()),
            value.to_owned(),
        )
    });
    static SCHEMA: std::sync::LazyLock<warren_config::Schema> =
        std::sync::LazyLock::new(|| warren_config::Schema::new(Vec::new()));
    LdapBackend::new(&Config::load_with(&SCHEMA, [], env, |_| Ok(String::new())).expect("valid"))
        .expect("valid")
}

fn log_in(
    ldap: &LdapBackend,
    memory: &mut Memory,
    name: &str,
    password: Option<&str>,
) -> Result<(ExternalAuthorization, Vec<String>), DenialReason> {
    let password = password.map(|text| Password(text.into()));
    let principal = ldap
        .log_in(memory, name, password.as_ref(), &LoginTrace::default())
        .now_or_never()
        .expect("no wait")?;
    let PermissionSource::Remote(remote) = principal.rights else {
        panic!("the directory decides")
    };
    Ok((remote, principal.external_tags))
}

#[test]
fn logins() {
    let bare = "user_dn_pattern=${username}";
    let by_uid = "dn_lookup_attribute=uid";
    let service = "other_bind=cn=broker,o=x";
    let before = &[bare, by_uid, "dn_lookup_bind=anon"][..];
    let after = &[
        "user_bind_pattern=${username}",
        "user_dn_pattern=${ad_user}",
        by_uid,
        service,
    ][..];
    for (options, name, password, expected) in [
        (&[][..], "ann", Some("a"), Ok("cn=ann,o=x")),
        (&[], "Doe, Jo", Some("j"), Ok(r"cn=Doe\2c Jo,o=x")),
        (&[], "ann", Some("b"), Err("wrong")),
        (&[], "ann", Some(""), Err("password is empty")),
        (&[], "ann", Some("\0"), Err("password is empty")),
        (&[], r"a\6en", Some("a"), Err("wrong")),
        (&[], "ann ", Some("a"), Err("outer spaces")),
        (&[bare], "", Some("a"), Err("name is empty")),
        (&[bare], r"CORP\ann", Some("a"), Ok(r"CORP\ann")),
        (
            &["user_bind_pattern=${username}@corp", bare, by_uid],
            "ann",
            Some("a"),
            Ok("cn=ann,o=x"),
        ),
        (after, r"CORP\ann", Some("a"), Ok("cn=ann,o=x")),
        (after, r"FAR\ann", Some("f"), Err("wrong")),
        (after, "ann@corp", Some("a"), Err("${ad_user} has no value")),
        (before, "JO", Some("j"), Ok(r"cn=Doe\, Jo,o=x")),
        (before, "jo", Some("a"), Err("wrong")),
        (before, "jo", Some(""), Err("password is empty")),
        (before, "twin", Some("j"), Err("'twin': 2")),
        (before, "cn=ann,o=far", Some("f"), Err(": 0")),
        (
            &[by_uid, "dn_lookup_bind=anon"],
            "ann",
            Some("a"),
            Ok("cn=ann,o=x"),
        ),
        (
            &[by_uid, "dn_lookup_bind=anon"],
            "ann",
            Some("b"),
            Err("wrong"),
        ),
        (&["dn_lookup_bind=anon"], "ann", Some("b"), Err("wrong")),
        (&[], "guest", Some("g"), Ok("cn=guest,o=x")),
        (&[], "Guest", Some("g"), Err("loopback_users")),
        (before, "ｇü\u{ad}est", Some("g"), Err("loopback_users")),
        (before, "visitor", Some("g"), Err("loopback_users")),
        (&[bare], "CN=guest, o=x", Some("g"), Err("loopback_users")),
        (&[], "ann", None, Err("needs other_bind")),
        (&[service], "ann", None, Ok("cn=ann,o=x")),
        (&[service], "nobody", None, Err("no such entry")),
        (&[service, bare, by_uid], "jo", None, Ok(r"cn=Doe\, Jo,o=x")),
        (
            &[r#"tag_queries=[{a, {exists, "o=down"}}]"#],
            "ann",
            Some("a"),
            Err("down"),
        ),
    ] {
        match (
            log_in(&backend(options), &mut Memory::default(), name, password),
            expected,
        ) {
            (Ok((remote, _)), Ok(dn)) if remote.subject == dn => {}
            (Err(denial), Err(reason)) if denial.to_string().contains(reason) => {}
            wrong => panic!("{options:?} {name} {password:?}: {wrong:?}"),
        }
    }
}

#[test]
fn the_password_is_kept_only_if_queries_need_it() {
    let tags = r#"tag_queries=[{a, {exists, "o=${vhost}"}}, {b, {in_group, "cn=team,ou=g,o=x"}}, {c, {'or', []}}]"#;
    let reads = r#"topic_access_query={'not', {equals, "a", {attribute, "o=x", "cn"}}}"#;
    for (options, is_kept, actor) in [
        (&[tags, reads][..], true, "cn=ann,o=x"),
        (
            &[tags, reads, "other_bind=cn=broker,o=x"],
            false,
            "cn=broker,o=x",
        ),
        (
            &[tags, r#"topic_access_query={match, "${name}", "a"}"#],
            false,
            "cn=ann,o=x",
        ),
    ] {
        let mut memory = Memory::default();
        let (remote, tags) = log_in(&backend(options), &mut memory, "ann", Some("a"))
            .expect("the password is right");
        assert_eq!(
            (
                remote.password.is_some(),
                remote.allows_resources,
                remote.allows_topics
            ),
            (is_kept, true, false)
        );
        assert_eq!(
            (tags, memory.0.pop()),
            (vec!["b".into()], Some(actor.into()))
        );
    }
}

/// Each line has the result, the routing key with which `ann` writes to the exchange `q.1` in `v`,
/// and the query.
const QUERIES: &str = r#"true k {constant, true}
true team {exists, "cn=${routing_key},ou=g,o=x"}
undecided team,ou=g {exists, "cn=${routing_key},o=x"}
undecided cn=ann,o=x {exists, "${routing_key}"}
undecided ${vhost} {exists, "cn=${routing_key},ou=g,o=x"}
failed k {exists, "o=down"}
true k {in_group, "cn=team,ou=g,o=x"}
false k {in_group, "cn=all,ou=g,o=x"}
true k {in_group, "cn=${vhost},ou=g,o=x", "owner"}
undecided k {in_group, "cn=typo,ou=g,o=x"}
true k {in_group_nested, "CN=All, OU=g, O=x"}
true k {in_group_nested, "cn=r\\2C d,ou=deep,ou=g,o=x"}
false k {in_group_nested, "cn=all,ou=g,o=x", "member", single_level}
false k {in_group_nested, "cn=v,ou=g,o=x"}
undecided k {in_group_nested, "cn=typo,ou=g,o=x"}
undecided k {in_group_nested, "cn=broker,o=x"}
undecided k {in_group_nested, "cn=v,ou=g,o=x", "endless"}
false k {for, [{permission, read, {constant, true}}, {resource, topic, {constant, false}}, {vhost, <<"v">>, {constant, true}}]}
undecided k {for, [{name, <<"other">>, {constant, true}}]}
undecided k {for, [{ad_user, <<"a">>, {constant, true}}, {permission, write, {constant, true}}]}
true k {'or', [{exists, "o=down"}, {for, []}, {constant, true}]}
undecided k {'or', [{for, []}, {constant, false}]}
failed k {'or', [{exists, "o=down"}, {for, []}, {constant, false}]}
failed k {'and', [{exists, "o=down"}, {constant, true}]}
false k {'and', [{constant, true}, {constant, false}]}
true ann.v {equals, "${routing_key}", {string, "${username}.${variable_map.vhost}"}}
false K {equals, "${routing_key}", "k"}
undecided k {equals, "${username}", "Ann"}
true ops {equals, {attribute, "${user_dn}", "title"}, "${routing_key}"}
false k {equals, {attribute, "${user_dn}", "mail"}, {attribute, "${user_dn}", "mail"}}
undecided k {equals, {attribute, "cn=v,ou=g,o=x", "member"}, "${user_dn}"}
failed k {equals, {attribute, "o=down", "title"}, "a"}
true k {match, {attribute, "${user_dn}", "title"}, "^op"}
true k {match, "${name}", {attribute, "${user_dn}", "note"}}
true q.1 {match, "${name}", "^${routing_key}$"}
false .* {match, "${name}", "^${routing_key}$"}
false a-z {match, "${name}", "^[${routing_key}]"}
true q.1 {match, "${name}", "^\\Q${routing_key}\\E$"}
false \E|\Q {match, "${name}", "^\\Q${routing_key}\\E$"}
undecided aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa! {match, "${routing_key}", "^(a+)+$"}"#;

fn evaluate(subject: &str, key: &str, query: &str) -> &'static str {
    let ldap = backend(&[&format!("topic_access_query={query}")]);
    let (remote, tags) =
        log_in(&ldap, &mut Memory::default(), "ann", Some("a")).expect("the password is right");
    let remote = ExternalAuthorization {
        subject: subject.into(),
        ..remote
    };
    let check = PermissionCheck::Topic(Access::Write, "q.1".into(), key.into());
    let inquiry = PermissionRequest {
        user: "ann".into(),
        tags,
        remote,
        vhost: "v".into(),
        check,
    };
    match ldap
        .check_permission(&mut Memory::default(), &inquiry, &LoginTrace::default())
        .now_or_never()
        .expect("no wait")
    {
        Ok(()) => "true",
        Err(Refused(reason)) if reason.ends_with("is false") => "false",
        Err(Refused(_)) => "undecided",
        Err(_) => "failed",
    }
}

#[test]
fn queries_and_their_negations() {
    for line in QUERIES.lines() {
        let [expected, key, query] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        assert_eq!(evaluate("cn=ann,o=x", key, query), expected, "{line}");
        let negated = expected
            .parse()
            .map_or(expected, |value| if value { "false" } else { "true" });
        assert_eq!(
            evaluate("cn=ann,o=x", key, &format!("{{'not', {query}}}")),
            negated,
            "not {line}"
        );
    }
    assert_eq!(
        evaluate(
            r"CORP\ann",
            "k",
            r#"{'not', {in_group, "cn=team,ou=g,o=x"}}"#
        ),
        "undecided"
    );
}

#[test]
fn filters_are_escaped() {
    let search = Search {
        base: "",
        scope: Scope::Base,
        attribute_filter: Some(("uid", "*)(a=\\\0")),
        returned_attribute: None,
    };
    assert_eq!(search.filter(), r"(uid=\2a\29\28a=\5c\00)");
}
