//! The commands about login backends, and the report of `explain_login`.

use std::net::IpAddr;

use clap::value_parser;
use warren_api::Cause;
use warren_machines::auth::looks_like_jwt;
use warren_operations::accounts::explain_login::{
    AcceptedUser, ExplainLogin, LoginExplanation, LoginFinding,
};
use warren_operations::accounts::logins::ClearAuthBackendCache;

use crate::Exit;
use crate::arguments::arg;
use crate::command::{Command, command, table};
use crate::format::variant_name;
use crate::plan::Plan;
use crate::task::{Printed, Shown};

pub(super) fn commands() -> Vec<Command> {
    let explain = command::<ExplainLogin>(
        "explain_login",
        "Tries a login, and says what each backend answers and what the user may do",
    )
    .arg(
        "[USER]",
        "A user's name, or a token. Without it, a token is read from standard input",
    )
    .arg(
        "[PASSWORD]",
        "It is read from standard input if it is left out",
    )
    .args([
        arg(
            "--certificate",
            "Assumes that a client certificate has proved the name",
        )
        .requires("USER")
        .conflicts_with("PASSWORD"),
        arg("--http", "Uses the backends of the HTTP API"),
        arg(
            "--from=ADDRESS",
            "The client's IP address [default: 127.0.0.1]",
        )
        .value_parser(value_parser!(IpAddr)),
        arg("--queue=NAME", "Checks the permissions for this queue"),
        arg(
            "--exchange=NAME",
            "Checks the permissions for this exchange",
        ),
        arg(
            "--routing-key=KEY",
            "Checks the topic permissions for this key",
        )
        .requires("exchange"),
    ])
    .global_by_default()
    .input(|op| &mut op.password)
    .prepare(find_credentials)
    .output(report);
    let clear = command::<ClearAuthBackendCache>(
        "clear_auth_backend_cache",
        "Makes all nodes forget what LDAP and the HTTP service have answered",
    )
    .destructive()
    .fixed_banner("Clearing the caches of the login backends ...");
    table![explain, clear]
}

/// A certificate needs no password, and a token in the place of the user is the password.
fn find_credentials(login: &mut ExplainLogin, plan: &mut Plan) -> Result<(), Exit> {
    let is_token = login
        .user
        .split([' ', '"'])
        .any(|word| looks_like_jwt(word.as_bytes()));
    if login.certificate {
        plan.asks_password = false;
    } else if plan.asks_password && is_token {
        login.password = std::mem::take(&mut login.user);
        plan.asks_password = false;
    }
    Ok(())
}

fn report(_: &ExplainLogin, explanation: LoginExplanation, shown: &Shown<'_>) -> Printed {
    let mut lines = vec!["Backends".to_owned()];
    add_findings(&explanation.backends, &mut lines);
    match &explanation.user {
        None => lines.push("The login is refused.".to_owned()),
        Some(user) => {
            add_user(user, &mut lines);
            lines.push("Checks".to_owned());
            add_findings(
                explanation.checks.as_deref().unwrap_or_default(),
                &mut lines,
            );
        }
    }

    // The token may be a stranger's, and must not control the operator's terminal.
    for line in &mut lines {
        *line = line.replace(char::is_control, " ");
    }
    let text = shown.style.result(&lines.join("\n"), &shown.json()?);
    if explanation.user.is_some() {
        Ok(text)
    } else {
        Err(Exit::new(Cause::Invalid, text))
    }
}

fn add_user(user: &AcceptedUser, lines: &mut Vec<String>) {
    lines.push(format!("The login is accepted as '{}'.", user.name));
    if user.tags.is_empty() {
        lines.push("  tags: none".to_owned());
    } else {
        lines.push(format!("  tags: {}", user.tags.join(", ")));
    }
    if let Some(seconds) = user.expires_in_s {
        lines.push(format!("  expires in {seconds} s"));
    }

    lines.push("Permissions".to_owned());
    if user.permissions.is_empty() {
        lines.push("  none".to_owned());
    }
    for permission in &user.permissions {
        lines.push(format!("  {permission}"));
    }
}

fn add_findings(findings: &[LoginFinding], lines: &mut Vec<String>) {
    for finding in findings {
        let head = format!("  {}: {}", finding.subject, variant_name(&finding.result));
        match &finding.reason {
            Some(reason) => lines.push(format!("{head}: {reason}")),
            None => lines.push(head),
        }
        for step in &finding.steps {
            lines.push(format!("      {step}"));
        }
    }
}
