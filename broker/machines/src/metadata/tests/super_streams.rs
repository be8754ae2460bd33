use super::*;

const PLACING: PartitionPlacementInput<'_> = PartitionPlacementInput {
    local_node: NodeId(1),
    members: &[NodeId(1)],
    lagging_nodes: &[],
    group_size: 1,
};

#[test]
fn a_super_stream_is_made_and_deleted_as_a_whole_or_not_at_all() {
    let mut node = Node::bootstrapped();
    let vhost = "/".into();
    let declaration = |node: &Node, name: &str, partitions: &[&str]| {
        let partitions = partitions
            .iter()
            .map(|name| ((*name).to_owned(), "key".to_owned()))
            .collect();
        let new = SuperStream {
            name: name.into(),
            partitions,
            arguments: table(["x-queue-type=stream"]),
        };
        new.declaration_change(node.catalog(), &vhost, PLACING, 0)
            .expect("the names are free")
    };
    let (orders, Change::All(mut late)) = (
        declaration(&node, "orders", &["b", "a"]),
        declaration(&node, "late", &["c", "d"]),
    ) else {
        unreachable!("it is several changes")
    };
    node.apply(&orders);
    let partitions = node
        .catalog()
        .super_stream_partitions(&vhost, "orders")
        .expect("it exists");
    assert_eq!(
        partitions
            .iter()
            .map(|(queue, _)| queue.name.as_str())
            .collect::<Vec<_>>(),
        ["b", "a"]
    );

    // The last binding has lost its stream.
    late.remove(3);
    let effects = node.apply(&Change::All(late));
    assert!(
        matches!(
            effects[..],
            [Effect::Reply {
                outcome: Outcome::Refused(_),
                ..
            }]
        ),
        "{effects:?}"
    );
    assert_eq!(
        (
            node.catalog().stream_count(),
            node.catalog().exchange(&vhost, "late").is_none()
        ),
        (2, true)
    );

    let mut restored = MetadataMachine::new();
    restored
        .restore(&node.machine.snapshot())
        .expect("a valid snapshot");
    assert_eq!(restored.catalog().stream_count(), 2);
    node.apply(
        &node
            .catalog()
            .super_stream_deletion(&vhost, "orders")
            .expect("it exists"),
    );
    assert_eq!(
        (
            node.catalog().stream_count(),
            node.catalog().exchange(&vhost, "orders").is_none()
        ),
        (0, true)
    );
}
