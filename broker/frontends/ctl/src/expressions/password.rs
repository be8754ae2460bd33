//! The expression with which Puppet's module asks whether a user still has a password.

use warren_api::{Cause, Failure};
use warren_model::erlang::{self, Term};
use warren_operations::accounts::explain_login::{ExplainLogin, LoginExplanation, LoginVerdict};

use crate::format::{plain, word};

/// The login to try, if `code` is a call of `rabbit_access_control:check_user_pass_login`.
pub(super) fn login(code: &str) -> Option<ExplainLogin> {
    let expressions = erlang::parse(code).ok()?;
    let [expression] = expressions.as_slice() else {
        return None;
    };
    let arguments = arguments_of(expression, "rabbit_access_control:check_user_pass_login")?;
    let [user, password] = arguments else {
        return None;
    };
    Some(ExplainLogin {
        user: binary(user)?.to_owned(),
        password: binary(password)?.to_owned(),
        ..ExplainLogin::default()
    })
}

/// The value of the call, in RabbitMQ's shape.
///
/// # Errors
///
/// If no backend has accepted the login and one has failed, because the password may be right.
pub(super) fn value(user: &str, explanation: &LoginExplanation) -> Result<String, Failure> {
    if let Some(accepted) = &explanation.user {
        let name = quoted(&accepted.name, '"');
        let tags: Vec<String> = accepted.tags.iter().map(|tag| atom(tag)).collect();
        return Ok(format!(
            "{{ok,{{user,<<{name}>>,[{}],[]}}}}",
            tags.join(",")
        ));
    }

    for backend in &explanation.backends {
        if matches!(backend.result, LoginVerdict::Failed) {
            let text = format!(
                "the login backend {} gave no usable answer",
                backend.subject
            );
            return Err(Failure::new(Cause::Unavailable, text));
        }
    }
    let name = quoted(user, '"');
    Ok(format!(
        "{{refused,<<{name}>>,\"user '~ts' - invalid credentials\",[<<{name}>>]}}"
    ))
}

fn arguments_of<'a>(expression: &'a Term, wanted: &str) -> Option<&'a [Term]> {
    if let Term::Call {
        function,
        arguments,
    } = expression
        && function == wanted
    {
        return Some(arguments);
    }
    None
}

/// The text of `<<"text">>` or of `list_to_binary("text")`.
fn binary(expression: &Term) -> Option<&str> {
    match arguments_of(expression, "list_to_binary") {
        Some([text]) => text.as_text(),
        Some(_) | None => expression.as_text(),
    }
}

fn atom(name: &str) -> String {
    match word(name) {
        Some(word) if !word.contains("refused") => word,
        Some(_) | None => quoted(name, '\''),
    }
}

/// Puts `text` in quotes. The module takes the word `refused` anywhere in the answer for a wrong
/// password, so its first letter is written as an octal escape.
fn quoted(text: &str, quote: char) -> String {
    let escaped = plain(&text.replace('\\', r"\\"))
        .replace(quote, &format!("\\{quote}"))
        .replace("refused", r"\162efused");
    format!("{quote}{escaped}{quote}")
}

#[cfg(test)]
mod tests {
    use warren_operations::accounts::explain_login::{AcceptedUser, LoginFinding};

    use super::*;

    #[test]
    fn quotes_backslashes_and_spaces_of_a_password_are_kept() {
        let code = r#"rabbit_access_control:check_user_pass_login(list_to_binary("dan"), list_to_binary("a \"b\" \\c")).
"#;
        let login = login(code).expect("it is supported");
        assert_eq!(login.user, "dan");
        assert_eq!(login.password, r#"a "b" \c"#);
    }

    #[test]
    fn only_a_wrong_password_is_called_refused() {
        let mut explanation = LoginExplanation::default();
        explanation.backends.push(LoginFinding {
            result: LoginVerdict::Refused,
            ..LoginFinding::default()
        });
        let wrong = value("dan", &explanation).expect("the backend has answered");
        assert!(wrong.starts_with("{refused,<<\"dan\">>,"), "{wrong}");

        explanation.backends[0].result = LoginVerdict::Failed;
        assert!(value("dan", &explanation).is_err());

        explanation.user = Some(AcceptedUser {
            name: "refused".to_owned(),
            tags: vec!["monitoring".to_owned(), "refused".to_owned()],
            ..AcceptedUser::default()
        });
        assert_eq!(
            value("refused", &explanation).expect("the login is accepted"),
            r#"{ok,{user,<<"\162efused">>,[monitoring,'\162efused'],[]}}"#
        );
    }
}
