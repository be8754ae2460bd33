//! Nodes that are well are not treated or reported as faulty.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, TryRecvError};
use std::{fs, io, thread};

use warren_tests::amqp::fallible::{Event, Tags};
use warren_tests::amqp::method::QueueDeclare;
use warren_tests::amqp::shorthand::durable;
use warren_tests::cluster::{Cluster, NODES, PATIENCE, await_some, name, pause};
use warren_tests::load::{open, publish, publisher};
use warren_tests::warnings::assert_no_false_alarm;

fn forward(mut from: &TcpStream, mut to: &TcpStream, bytes: &AtomicUsize) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = from.read(&mut buffer)? {
        bytes.fetch_add(len, Ordering::Relaxed);
        to.write_all(&buffer[..len])?;
    }
    Ok(())
}

/// Forwards connections until the returned sender is dropped. Then it closes them, and its port
/// refuses new ones. Counts what passes in `bytes`.
pub(crate) fn proxy(address: &str, target: &str, bytes: Arc<AtomicUsize>) -> mpsc::Sender<()> {
    let listener = TcpListener::bind(address).expect("the port belongs to this cluster");
    listener.set_nonblocking(true).expect("the socket is open");
    let target: SocketAddr = target.parse().expect("an address");
    let (alive_tx, alive_rx) = mpsc::channel();
    thread::spawn(move || {
        let mut sockets = Vec::new();
        while alive_rx.try_recv() == Err(TryRecvError::Empty) {
            let Ok((near, far)) = listener
                .accept()
                .and_then(|(near, _)| Ok((near, TcpStream::connect(target)?)))
            else {
                pause();
                continue;
            };
            for ends in [[&near, &far], [&far, &near]] {
                let bytes = Arc::clone(&bytes);
                let [from, to] = ends.map(|end| end.try_clone().expect("the socket is open"));
                thread::spawn(move || (forward(&from, &to, &bytes), to.shutdown(Shutdown::Both)));
            }
            sockets.push(near);
        }
        for socket in sockets {
            let _closed_already = socket.shutdown(Shutdown::Both);
        }
    });
    alive_tx
}

/// Gets a confirm from the queue through each node.
fn all_nodes_serve(cluster: &Cluster, queue: &str) {
    for node in 0..NODES {
        let mut connection = publisher(cluster, node);
        publish(&mut connection, queue, [b"a message".to_vec()]);
        connection.close(PATIENCE).expect("the node runs");
    }
}

#[test]
fn two_nodes_serve_each_other_again_after_a_proxy_between_them_has_restarted() {
    let mut cluster = Cluster::prepare(&[]);
    let routes = [(0, 2), (2, 0)].map(|(from, to)| {
        let spare = cluster.tls_address(to);
        let target = cluster.cluster_address(to);
        let text = fs::read_to_string(cluster.file(from)).expect("the file was written");
        fs::write(cluster.file(from), text.replace(&target, &spare))
            .expect("the file can be written");
        (spare, target)
    });
    let start_proxies = || {
        routes
            .each_ref()
            .map(|(address, target)| proxy(address, target, Arc::default()))
    };
    let proxies = start_proxies();
    cluster.start_all();
    // Transient queues cannot move, and would be deleted if their node were marked down.
    let mut bystanders = [0, 2].map(|node| {
        let mut connection = publisher(&cluster, node);
        connection
            .call(
                &QueueDeclare {
                    durable: false,
                    ..durable(&name(node))
                },
                PATIENCE,
            )
            .expect("it declares");
        connection
    });
    bystanders[1]
        .declare("durable", "quorum", PATIENCE)
        .expect("a whole cluster declares");
    let queue = name(2);
    publish(&mut bystanders[1], &queue, [b"held".to_vec()]);
    let mut consumer = open(&cluster, 0);
    consumer
        .consume(&queue, 1, PATIENCE)
        .expect("a whole cluster serves consumers");
    assert!(matches!(
        consumer.next(PATIENCE),
        Ok(Some(Event::Delivered(_)))
    ));
    let held = Tags {
        tag: 1,
        multiple: false,
    };

    drop(proxies);
    for asked in [1, 2] {
        await_some("the queue misses the consumer's node", PATIENCE, || {
            let row = cluster.queue(asked, &queue)?;
            if row["state"] == "partitioned" {
                Ok(())
            } else {
                Err(row.to_string())
            }
        });
    }

    let _proxies = start_proxies();
    cluster.await_healthy();
    for queue in [&name(0), &name(2), "durable"] {
        all_nodes_serve(&cluster, queue);
    }
    assert_eq!(
        cluster.queue(0, &queue).expect("the queue has survived")["messages"],
        1 + NODES
    );
    // One node's word is not enough to give a consumer up.
    let Ok(Some(Event::Delivered(next))) =
        consumer.ack(held).and_then(|()| consumer.next(PATIENCE))
    else {
        panic!("the consumer has lost its connection")
    };
    assert!(!next.redelivered);
    for mut bystander in bystanders {
        publish(&mut bystander, "durable", [b"still connected".to_vec()]);
    }
    drop(consumer);
    cluster.finish();
}

#[test]
fn a_first_start_traffic_and_a_rolling_restart_log_no_warning() {
    const QUEUE: &str = "calm";
    let mut cluster = Cluster::start();
    let mut connection = open(&cluster, 0);
    connection
        .declare(QUEUE, "quorum", PATIENCE)
        .expect("a whole cluster declares");
    connection.close(PATIENCE).expect("the node runs");
    for node in 0..NODES {
        all_nodes_serve(&cluster, QUEUE);
        assert!(cluster.stop(node).success());
        cluster.start_node(node);
        cluster.await_healthy();
    }
    // Not after the end: the node that gets its signal last is right to say that it has no
    // majority.
    (0..NODES).for_each(|node| assert_no_false_alarm(&cluster.log(node)));
    cluster.stop_all();
    cluster.finish();
}
