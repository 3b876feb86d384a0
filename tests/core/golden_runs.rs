//! Frozen bytes of the file `runs`.

use holdfast::storage::codec::{self, pb};

use crate::golden_bytes::frozen;

#[test]
fn the_file_of_runs_keeps_its_bytes() {
    let peer = pb::KnownNode {
        node_id: 2,
        disk: "d2".to_owned(),
        peer: "10.0.0.2:7401".to_owned(),
        region: "eu".to_owned(),
        seen: Some(pb::RunMark { number: 4, id: 5, log_end: 600 }),
        gone: true,
    };
    let runs = pb::Runs {
        disk: "d1".to_owned(),
        runs: vec![pb::Run { number: 7, id: 8, log_start: 900 }],
        nodes: vec![peer],
        member_disks: vec!["d2".to_owned()],
        refusal: "a copy".to_owned(),
        reinstatement: None,
        ..pb::Runs::default()
    };
    frozen("runs-v1", &runs, &codec::encode_message(&runs), |bytes| codec::decode_message("runs", bytes.to_vec()));
}
