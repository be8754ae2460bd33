//! A policy set while a queue's leader dies still applies under the next leader, and after a full
//! cluster restart.

use warren_tests::amqp::fallible::{Connection, End};
use warren_tests::cluster::{Cluster, PATIENCE, await_some};
use warren_tests::load::publish;

const QUEUES: [(&str, &str); 2] = [
    ("policies.classic", "classic"),
    ("policies.quorum", "quorum"),
];
const ROUNDS: u64 = 4;

#[track_caller]
fn fill(connection: &mut Connection, queue: &str, messages: u64) {
    publish(
        connection,
        queue,
        (0..messages).map(|_| b"message".to_vec()),
    );
}

/// Ready messages as the operator sees them.
fn ready(cluster: &Cluster, queue: &str) -> Result<u64, String> {
    let row = cluster.queue(0, queue)?;
    row.get("messages_ready")
        .and_then(serde_json::Value::as_u64)
        .ok_or_else(|| format!("{row}"))
}

#[track_caller]
fn await_ready(cluster: &Cluster, queue: &str, messages: u64) {
    await_some(
        &format!("{messages} ready messages in {queue}"),
        2 * PATIENCE,
        || match ready(cluster, queue)? {
            found if found == messages => Ok(()),
            found => Err(format!("there are {found}")),
        },
    );
}

fn set(cluster: &Cluster, limit: u64) {
    let definition = format!(r#"{{"max-length":{limit}}}"#);
    cluster
        .ctl(0, &["set_policy", "limit", "^policies", &definition])
        .expect("two nodes of three are a majority");
}

#[test]
fn a_policy_set_while_the_leader_is_killed_takes_effect() -> Result<(), End> {
    let mut cluster = Cluster::start();
    // Clients and the operator use only the first node; the leader is on another.
    for (queue, kind) in QUEUES {
        let mut connection = Connection::open(&cluster.address(1), PATIENCE)?;
        connection.declare(queue, kind, PATIENCE)?;
        connection.close(PATIENCE)?;
    }
    let mut connection = Connection::open(&cluster.address(0), PATIENCE)?;
    connection.confirm(PATIENCE)?;
    let mut limit = 40;
    for (queue, _) in QUEUES {
        fill(&mut connection, queue, limit);
    }
    for round in 0..ROUNDS {
        limit -= 8;
        let leader = cluster.leader(0, QUEUES[0].0);
        let victim = if leader == 0 { 1 } else { leader };
        // Alternate between setting the policy just before and just after the kill.
        if round % 2 == 0 {
            set(&cluster, limit);
            cluster.kill(victim);
        } else {
            cluster.kill(victim);
            set(&cluster, limit);
        }
        for (queue, _) in QUEUES {
            await_ready(&cluster, queue, limit);
            // The policy's length limit also applies to messages published later.
            fill(&mut connection, queue, 3);
            await_ready(&cluster, queue, limit);
        }
        cluster.start_node(victim);
        cluster.await_healthy();
    }
    connection.close(PATIENCE)?;
    cluster.kill_all(&[0, 1, 2]);
    cluster.start_all();
    let mut connection = Connection::open(&cluster.address(2), PATIENCE)?;
    connection.confirm(PATIENCE)?;
    for (queue, _) in QUEUES {
        await_ready(&cluster, queue, limit);
        fill(&mut connection, queue, 5);
        await_ready(&cluster, queue, limit);
    }
    // A policy cleared while the queue has no leader is cleared for the next leader too.
    cluster.kill(1);
    cluster
        .ctl(0, &["clear_policy", "limit"])
        .expect("two nodes of three are a majority");
    cluster.start_node(1);
    cluster.await_healthy();
    for (queue, _) in QUEUES {
        await_some(&format!("{queue} grows again"), 2 * PATIENCE, || {
            let before = ready(&cluster, queue)?;
            fill(&mut connection, queue, 1);
            match ready(&cluster, queue)? {
                found if found > before => Ok(()),
                found => Err(format!("there are {found} after {before}")),
            }
        });
    }
    connection.close(PATIENCE)?;
    cluster.finish();
    Ok(())
}
