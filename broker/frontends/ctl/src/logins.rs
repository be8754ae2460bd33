//! The commands about login backends, and the report of `explain_login`.

use std::net::IpAddr;

use clap::value_parser;
use serde_json::Value;
use warren_api::Cause;
use warren_machines::auth::looks_like_jwt;

use super::Exit;
use super::command::{Command, arg, command};
use super::format::{items, line, texts};
use super::output::Shown;

pub(super) fn commands() -> Vec<Command> {
    let explain = command(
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
    .prepare(|plan| {
        let first = plan.request.name("user").to_owned();
        if plan.request.is_set("certificate") {
            plan.asks_password = false;
        } else if plan.asks_password
            && first
                .split([' ', '"'])
                .any(|word| looks_like_jwt(word.as_bytes()))
        {
            plan.request.set("password", first);
            plan.request.set("user", "");
            plan.asks_password = false;
        }
        Ok(())
    })
    .output(report);
    let clear = command(
        "clear_auth_backend_cache",
        "Makes all nodes forget what LDAP and the HTTP service have answered",
    )
    .global()
    .banner("Clearing the caches of the login backends ...");
    vec![explain, clear]
}

fn report(shown: &Shown<'_>) -> Result<String, Exit> {
    let (row, user) = (shown.first, &shown.first["user"]);
    let mut lines = vec!["Backends".to_owned()];
    lines.extend(items(&row["backends"]).flat_map(finding));
    if user.is_null() {
        lines.push("The login is refused.".into());
    } else {
        let or_none = |all: Vec<String>| {
            if all.is_empty() {
                vec!["none".to_owned()]
            } else {
                all
            }
        };
        lines.push(line("The login is accepted as '{name}'.", user));
        lines.push(format!(
            "  tags: {}",
            or_none(texts(&user["tags"])).join(", ")
        ));
        lines.extend(
            user["expires_in_s"]
                .as_u64()
                .map(|seconds| format!("  expires in {seconds} s")),
        );
        lines.push("Permissions".into());
        lines.extend(
            or_none(texts(&user["permissions"]))
                .iter()
                .map(|permission| format!("  {permission}")),
        );
        lines.push("Checks".into());
        lines.extend(items(&row["checks"]).flat_map(finding));
    }
    // The token may be a stranger's, and must not control the operator's terminal.
    let lines = Vec::from_iter(lines.iter().map(|line| line.replace(char::is_control, " ")));
    let text = shown.style.result(&lines.join("\n"), row);
    if user.is_null() {
        Err(Exit::new(Cause::Invalid, text))
    } else {
        Ok(text)
    }
}

fn finding(finding: &Value) -> impl Iterator<Item = String> {
    let head = if finding["reason"].is_null() {
        "  {subject}: {result}"
    } else {
        "  {subject}: {result}: {reason}"
    };
    let steps = texts(&finding["steps"])
        .into_iter()
        .map(|step| format!("      {step}"));
    std::iter::once(line(head, finding)).chain(steps)
}
