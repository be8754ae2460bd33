//! What `rabbitmq.conf` says about the HTTP API and the metrics is obeyed.

use std::fs;

use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some};
use warren_tests::http::{GUEST, ask, spawn_with_http};

const CONF: &str = "management.cors.allow_origins.1 = https://board
    management.hsts.policy = max-age=9
    management.csp.policy = default-src 'self'
    management.http.max_body_size = 10
    management.login_session_timeout = 2
    management.require_auth_for_api_reference = true
    management.restrictions.operator_policy_changes.disabled = true
    management.restrictions.quorum_queue_replica_operations.disabled = true
    prometheus.path = /figures
    prometheus.authentication.enabled = true
    management.oauth_response_type = token";
/// The user `a` with the password `b`, who is a policymaker in `/`.
const TENANT: &str = "authorization: Basic YTpi";

#[test]
fn restrictions_hold_or_stop_the_node() {
    let mut cluster = Cluster::prepare(&[]);
    cluster.prepare_single();
    let dir = cluster.path(0);
    let api = cluster.tls_address(0);
    let metrics = cluster.tls_address(1);
    fs::write(dir.join("rabbitmq.conf"), CONF).expect("the directory can be written");
    cluster.configure(
        0,
        "rabbitmq",
        &format!("config_dir = {dir:?}\nhome = {dir:?}"),
    );
    let refused = cluster.refused(0, &[]).log;
    assert!(
        refused.contains(":11: management.oauth_response_type is not supported"),
        "{refused}"
    );

    cluster.configure(
        0,
        "rabbitmq",
        r#"ignored_keys = ["management.oauth_response_type"]"#,
    );
    cluster.spawn_with(
        0,
        &[
            ("WARREN_MANAGEMENT_LISTEN", &api),
            ("WARREN_PROMETHEUS_LISTEN", &metrics),
        ],
    );
    cluster.await_ready(0);
    for line in [
        "add_user a b",
        "set_user_tags a policymaker",
        "set_permissions a .* .* .*",
    ] {
        cluster
            .ctl(0, &Vec::from_iter(line.split(' ')))
            .expect("the node runs");
    }
    for (address, request, header, body, expected) in [
        (
            &api,
            "OPTIONS /api/overview",
            "origin: https://board",
            "",
            "allow-origin: https://board",
        ),
        (
            &api,
            "PUT /api/vhosts/v",
            &*format!("{GUEST}\r\norigin: https://board"),
            "",
            "1.1 201",
        ),
        (
            &api,
            "PUT /api/vhosts/v",
            &format!("{GUEST}\r\norigin: https://other"),
            "",
            "1.1 403",
        ),
        // A site that has made its own name resolve to this machine.
        (
            &api,
            "PUT /api/vhosts/v",
            &format!("{GUEST}\r\norigin: http://other\r\nsec-fetch-site: same-origin"),
            "",
            "only log in via localhost",
        ),
        (
            &api,
            "GET /",
            GUEST,
            "",
            "strict-transport-security: max-age=9",
        ),
        (
            &api,
            "GET /",
            GUEST,
            "",
            "content-security-policy: default-src 'self'\r",
        ),
        (
            &api,
            "POST /api/definitions",
            GUEST,
            r#"{"users": []}"#,
            "1.1 413",
        ),
        (
            &api,
            "POST /api/warren/session",
            GUEST,
            "{}",
            r#""expires_in":120,"#,
        ),
        (&api, "GET /api/", "host: a", "", "1.1 401"),
        (
            &api,
            "PUT /api/operator-policies/v/p",
            GUEST,
            "{}",
            "configuration forbids",
        ),
        (
            &api,
            "DELETE /api/queues/quorum/replicas/on/n/shrink",
            GUEST,
            "",
            "configuration forbids",
        ),
        (
            &api,
            "PUT /api/parameters/vhost-limits/%2F/limits",
            TENANT,
            "",
            "Not administrator",
        ),
        (
            &api,
            "DELETE /api/parameters/vhost-limits/%2F/limits",
            TENANT,
            "",
            "Not administrator",
        ),
        (
            &api,
            "PUT /api/global-parameters/imported_definition_hash_value",
            TENANT,
            "",
            "Not administrator",
        ),
        (
            &api,
            "DELETE /api/global-parameters/imported_definition_hash_value",
            TENANT,
            "",
            "Not administrator",
        ),
        (&metrics, "GET /figures", "host: a", "", "1.1 401"),
        (&metrics, "GET /figures/per-object", TENANT, "", "1.1 401"),
        (&metrics, "GET /figures", GUEST, "", "1.1 200"),
    ] {
        let answer = ask(address, request, header, body);
        assert!(
            answer.contains(expected),
            "{request} with {header}: {answer}"
        );
    }
    assert!(
        !ask(&api, "OPTIONS /api/overview", "origin: https://other", "").contains("access-control")
    );
    cluster.finish();
}

#[test]
fn a_failed_health_check_names_no_queue_of_another_tenant() {
    /// The user `shop` with the password `shop-secret`.
    const SHOP: &str = "authorization: Basic c2hvcDpzaG9wLXNlY3JldA==";

    let mut cluster = Cluster::prepare(&[]);
    for node in 0..NODES {
        spawn_with_http(&mut cluster, node);
    }
    for node in 0..NODES {
        cluster.await_ready(node);
    }
    for command in [
        &["add_user", "shop", "shop-secret"][..],
        &["set_user_tags", "shop", "management"],
        &["declare_queue", "payroll", "--user", "guest"],
    ] {
        cluster.ctl(0, command).expect("the command succeeds");
    }
    cluster.kill(2);

    let check = |login| {
        let request = "GET /api/health/checks/node-is-quorum-critical";
        ask(&cluster.tls_address(0), request, login, "")
    };
    await_some("the check names the queue", PATIENCE, || {
        let response = check(GUEST);
        if response.contains("payroll") {
            Ok(())
        } else {
            Err(response)
        }
    });
    let response = check(SHOP);
    assert!(response.contains(" 503 "), "{response}");
    assert!(!response.contains("payroll"), "{response}");
    cluster.finish();
}
