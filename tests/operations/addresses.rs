//! Nodes whose addresses change, and clients whose addresses a proxy announces.

use warren_tests::amqp::{Login, Socket, plain};
use warren_tests::cluster::{Cluster, NODES};
use warren_tests::operator::ctl;

#[test]
fn a_node_that_has_joined_comes_back_at_another_address() {
    let mut cluster = Cluster::start();
    cluster.join(NODES);
    cluster.await_healthy();
    cluster.kill(NODES);
    let old = cluster.cluster_address(NODES);
    let new = cluster.cluster_address(NODES + 1);
    let text = std::fs::read_to_string(cluster.file(NODES)).expect("the file was written");
    std::fs::write(cluster.file(NODES), text.replace(&old, &new)).expect("the file can be written");
    cluster.start_node(NODES);
    cluster.await_healthy();
    ctl(&cluster, NODES, &["add_vhost", "moved"]);
    cluster.finish();
}

#[test]
fn limits_and_listings_see_the_address_that_a_proxy_announces() {
    let cluster = Cluster::start_with(&[("WARREN_AMQP_PROXY_PROTOCOL", "true")]);
    ctl(&cluster, 0, &["add_user", "app", "secret"]);
    ctl(&cluster, 0, &["set_permissions", "app", ".*", ".*", ".*"]);
    let from_afar = |user, password| {
        let mut socket = Socket::dial_to(&cluster.address(0));
        socket.send(b"PROXY TCP4 192.0.2.1 192.0.2.9 40000 5672\r\n");
        let response = plain(user, password);
        Login {
            response,
            ..Login::default()
        }
        .attempt_over(socket)
    };
    assert!(
        from_afar("guest", "guest").is_err(),
        "guest is for this machine only"
    );
    let _client = from_afar("app", "secret").expect("it may log in");
    assert!(
        ctl(&cluster, 1, &["list_connections", "name"])
            .contains("192.0.2.1:40000 -> 192.0.2.9:5672")
    );
    cluster.finish();
}
