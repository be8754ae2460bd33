//! Claims and keys. `tests/operations/oauth2.rs` has signatures and providers.

use serde_json::json;
use warren_machines::auth::PermissionSource;

use super::*;

fn settings() -> OAuth2 {
    OAuth2 {
        resource_server_id: "mq".into(),
        ..OAuth2::default()
    }
}

/// Each case has claims that replace those of a valid token, or remove them with `null`, and a part
/// of what follows in second 1000: the trace, then the refusal or `NAME EXPIRY TAGS SCOPES`.
#[track_caller]
fn check(settings: &OAuth2, cases: &[(Value, &str)]) {
    for (changes, expected) in cases {
        let mut claims = json!({"sub": "ann", "aud": "mq", "exp": 2000});
        let trace = LoginTrace::recording();
        let map = claims.as_object_mut().expect("an object");
        map.extend(changes.as_object().cloned().expect("an object"));
        map.retain(|_, value| !value.is_null());
        let outcome = match claims::principal_from_claims(settings, &claims, 1_000, &trace) {
            Ok(Principal {
                name,
                expires_ms,
                external_tags,
                rights: PermissionSource::Scopes(scopes),
                ..
            }) => {
                let scopes: Vec<_> = scopes.iter().map(ToString::to_string).collect();
                format!(
                    "{name} {expires_ms:?} [{}] [{}]",
                    external_tags.join(" "),
                    scopes.join(" ")
                )
            }
            other => format!("refused: {}", other.expect_err("a token gives scopes")),
        };
        let told = format!("{}\n{outcome}", trace.take_steps().join("\n"));
        assert!(
            told.contains(expected),
            "{changes}: no {expected} in:\n{told}"
        );
    }
}

#[test]
fn a_token_is_valid_for_its_audience_and_its_time() {
    let cases = [
        (
            json!({"aud": "a mq", "iss": "anybody"}),
            "ann Some(2000000)",
        ),
        (json!({"aud": ["a", 1, "mq"]}), "ann Some"),
        (
            json!({"aud": ["a mq", "mq2", "MQ", "*"]}),
            "refused: the token's audience",
        ),
        (json!({"aud": null}), "refused: the token's audience []"),
        (json!({"exp": 1001}), "ann Some(1001000)"),
        (json!({"exp": 1000.9}), "refused: the token expired 0 s ago"),
        (json!({"exp": -1}), "refused: the token expired"),
        (json!({"exp": 1e300}), "ann Some(253402300799000)"),
        (json!({"exp": null}), "refused: the token has no exp"),
        (json!({"nbf": 1060}), "ann Some"),
        (
            json!({"nbf": 1061}),
            "refused: the token is not valid for another 61 s",
        ),
        (
            json!({"nbf": "0"}),
            "refused: the token's nbf is not a number",
        ),
    ];
    check(&settings(), &cases);
    let cases = [
        (json!({"aud": null, "exp": null}), "ann None"),
        (json!({"exp": 1}), "refused: the token expired"),
        (
            json!({"exp": "1"}),
            "refused: the token's exp is not a number",
        ),
    ];
    check(
        &OAuth2 {
            verify_aud: false,
            require_exp: false,
            ..settings()
        },
        &cases,
    );
    let cases = [
        (json!({"iss": "https://idp/"}), "ann Some"),
        (
            json!({"iss": "https://idp/other"}),
            "refused: the token's issuer",
        ),
        (json!({}), "refused: the token's issuer"),
    ];
    check(
        &OAuth2 {
            verify_issuer: true,
            issuer: Some("https://idp".into()),
            ..settings()
        },
        &cases,
    );
}

#[test]
fn the_first_text_among_the_preferred_claims_is_the_name() {
    let cases = [
        (json!({"client_id": "app"}), "ann Some"),
        (json!({"sub": 7, "client_id": "app"}), "app Some"),
        (json!({"sub": ""}), "unknown Some"),
        (
            json!({"sub": "a\nb", "client_id": "app"}),
            "refused: the name in sub",
        ),
        (json!({"sub": "a".repeat(256)}), "refused: the name in sub"),
    ];
    check(&settings(), &cases);
}

#[test]
fn scopes_come_from_claims_and_aliases() {
    let many = |count| json!({"scope": (0..count).map(|nth| format!("mq.read:v/{nth}")).collect::<Vec<_>>()});
    let cases = [
        (
            json!({"scope": "mq.read:*/{sub}  mq.tag:a read:*/* mqx.tag:b x.mq.tag:c mq.tag:a"}),
            "[a] [read:*/ann]",
        ),
        (
            json!({"scope": ["x mq.tag:administrator", "mq.tag:a\n", 1]}),
            "[] []",
        ),
        (json!({"scope": "mq.tag:{sub}"}), "[{sub}] []"),
        (
            json!({"authorization": {"permissions": [{"scopes": ["mq.tag:a"]}, 1, {"scopes": "mq.tag:b"}]}}),
            "[a b] []",
        ),
        (
            json!({"realm": {"roles": ["Big Boss"]}}),
            "[boss] [write:%2F/*/*]",
        ),
        (json!({"realm": "mq.tag:a", "roles": "mq.tag:b"}), "[] []"),
        (
            json!({"extra": {"mq": "tag:a", "other": ["tag:b"]}}),
            "[a] []",
        ),
        (json!({"https://a.example/roles": ["mq.tag:a"]}), "[a] []"),
        (
            json!({"scope": "read:*/*"}),
            r#"["read:*/*"] do not count: they lack the prefix "mq." (oauth2.scope_prefix)"#,
        ),
        (
            json!({"scope": "mq.read://q"}),
            "does not count: it names no virtual host; / is written %2F",
        ),
        (
            json!({"scope": "mq.write:*/*"}),
            "but not for topic exchanges",
        ),
        (many(2_048), "ann Some"),
        (many(2_049), "refused: the token has more than 2048 scopes"),
    ];
    let aliases = [
        ("Big Boss", "mq.tag:boss mq.write:%2f/*/* inner"),
        ("inner", "mq.tag:inner"),
    ];
    let scope_aliases = aliases
        .map(|(alias, scopes)| (alias.into(), scopes.into()))
        .into();
    let additional_scopes_key = "realm.roles extra https://a.example/roles".into();
    check(
        &OAuth2 {
            scope_aliases,
            additional_scopes_key,
            ..settings()
        },
        &cases,
    );
    check(
        &OAuth2 {
            scope_prefix: String::new(),
            ..settings()
        },
        &[(json!({"scope": "tag:a mq.tag:b"}), "[a] []")],
    );
}

#[test]
fn a_key_has_the_algorithms_of_its_type() {
    let n = "/".repeat(342) + "==";
    for (jwk, expected) in [
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "use": "sig"}),
            "[RS256, RS384, RS512, PS256, PS384, PS512]",
        ),
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "alg": "SHA256withRSA", "value": "a PEM text"}),
            "[RS256]",
        ),
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "alg": "HS256"}),
            "no signature algorithm",
        ),
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "alg": "RSA-OAEP"}),
            "no signature algorithm",
        ),
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "use": "enc"}),
            "not for signatures",
        ),
        (
            json!({"kty": "RSA", "n": n, "e": "AQAB", "key_ops": ["encrypt"]}),
            "not for signatures",
        ),
        (
            json!({"kty": "RSA", "n": "", "e": ""}),
            "fewer than 2048 bits",
        ),
        (
            json!({"kty": "EC", "crv": "P-256", "x": "AQAB", "y": "AQAB"}),
            "not on curve",
        ),
        (
            json!({"kty": "OKP", "crv": "X25519", "x": "AQAB"}),
            "its type is none",
        ),
        (
            json!({"kty": "MAC", "value": "hush", "alg": "HMACSHA256"}),
            "[HS256]",
        ),
        (json!({"kty": "oct", "k": "=="}), "the secret is empty"),
        (json!({"kty": "oct", "k": "hush!"}), "not Base64"),
        (json!("hush"), "lacks kty"),
    ] {
        let key = VerificationKey::from_text("k", &jwk.to_string());
        let told = key.map_or_else(
            |error| format!("{error:#}"),
            |key| format!("{:?}", key.algorithms),
        );
        assert!(
            told.contains(expected) && !told.contains("hush"),
            "{jwk}: {told}"
        );
    }
}
