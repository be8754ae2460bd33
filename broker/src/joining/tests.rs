use super::*;

fn directory(name: &str) -> std::path::PathBuf {
    let path = std::env::temp_dir().join(format!("warren-joining.{}.{name}", std::process::id()));
    // Remove any files that an earlier run has left.
    let _ = std::fs::remove_dir_all(&path);
    path
}

#[test]
fn a_data_directory_keeps_its_id_and_the_join_answer() {
    let path = directory("number");
    let number = assign_data_dir_id(&path).expect("nothing is there");
    assert!(number > 0);
    assert_eq!(
        assign_data_dir_id(&path).expect("nothing of a log is there"),
        number
    );
    assert_eq!(read_join_record(&path).expect("nothing is there"), None);
    let joined = JoinRecord {
        data_dir_id: number,
        begun: false,
        answer: JoinedRow {
            placement_epoch: 7,
            members: vec![MemberRow {
                name: "a".into(),
                address: "h:1".into(),
            }],
            ..JoinedRow::default()
        },
    };
    write_join_record(&path, &joined).expect("a temporary directory can be written");
    assert_eq!(
        read_join_record(&path).expect("it was written"),
        Some(joined.clone())
    );
    assert_eq!(joined.peers("b").len(), 1);
    assert_eq!(joined.peers("a"), []);
    std::fs::remove_dir_all(path).expect("it is there");
}

#[test]
fn a_directory_with_a_log_cannot_join() {
    let path = directory("log");
    std::fs::create_dir_all(path.join(LOG_DIR)).expect("a temporary directory can be made");
    let error = assign_data_dir_id(&path).expect_err("it holds a log");
    assert!(error.to_string().contains("it holds log"), "{error}");
    std::fs::remove_dir_all(path).expect("it is there");
}

#[test]
fn a_wildcard_listener_needs_an_advertised_address() {
    let mut config = Config::default();
    config.cluster.listen = "0.0.0.0:7101".parse().expect("an address");
    assert!(AdmitNode::for_node(&config, 1, 1).is_err());
    config.cluster.seeds = vec!["warren=h:7101".parse().expect("a member")];
    let request = AdmitNode::for_node(&config, 1, 1).expect("it says where");
    assert_eq!(request.address, "h:7101");
    assert_eq!(request.data_dir_id, 1);
}

#[test]
fn the_stored_record_keeps_its_field_names() {
    let stored = serde_json::to_value(JoinRecord::default()).expect("JSON");
    let mut names: Vec<&String> = stored.as_object().expect("an object").keys().collect();
    names.sort();
    assert_eq!(names, ["answer", "begun", "data_dir_id"]);
}
