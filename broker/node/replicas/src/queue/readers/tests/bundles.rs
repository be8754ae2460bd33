//! Bundles, sub-entries and chunks.

use warren_proto::record::StreamChunkHeader;

use warren_model::message;

use super::*;

impl Log {
    /// Appends a bundle with a Snappy sub-entry for each of these numbers of messages.
    fn append_sub_entries(&mut self, counts: &[u16], body: usize) {
        let mut builder = message::bundle::Builder::default();
        for count in counts {
            let plain = [&(body as u32).to_be_bytes()[..], &vec![1; body]]
                .concat()
                .repeat((*count).into());
            let mut data = Vec::new();
            std::io::Write::write_all(&mut snap::write::FrameEncoder::new(&mut data), &plain)
                .expect("in memory");
            let lengths = [plain.len() as u32, data.len() as u32].map(u32::to_be_bytes);
            let encoded = [
                &[0xa0][..],
                &count.to_be_bytes(),
                lengths.as_flattened(),
                &data,
            ]
            .concat();
            builder.push(
                &message::bundle::Entry::take_from(&mut &encoded[..]).expect("a whole entry"),
            );
        }
        let append = queue::Append {
            messages: builder.message_count,
            ..queue::Append::default()
        };
        let (head, body) = builder.finish();
        let mut payload = bytes::BytesMut::new();
        Publish {
            format: head.format,
            body: &[body],
            ..Publish::default()
        }
        .encode(&mut payload);
        let mut batch = BatchWriter::new(
            PUBLISHER,
            self.machine.base().last_applied_seq(PUBLISHER) + 1,
        );
        batch.push(&Command::Append {
            offset: 0,
            payload: &payload,
            append,
        });
        self.apply(batch.finish());
    }
}

#[test]
fn a_reader_gets_an_ordinary_sub_entry_in_one_turn_and_waits_for_the_shell_at_a_large_one() {
    let mut world = World::new(Config::default(), At::First(true), &[], 1_000, 0);
    world.log.append_sub_entries(&[200, 300], 1_000);
    world.exchange();
    assert_eq!(world.got.len(), 200);
    world.now_ms += 10;
    world.exchange();
    assert_eq!(
        (world.got.len(), world.readers.needs_slow_work_slice()),
        (200, true)
    );
    world.readers.grant_slow_work_slice();
    world.exchange();
    assert_eq!(world.got.len(), 500);
}

#[test]
fn a_large_sub_entry_is_kept_between_turns_only_within_half_of_the_budget() {
    for (limit, is_kept) in [(1 << 20, true), (512 << 10, false), (100 << 10, false)] {
        let mut world = World::new(Config::default(), At::First(true), &[], 200, 0);
        let budget = NodeMemory::new(limit);
        world.readers.memory_budget = Some(budget.clone());
        world.log.append_sub_entries(&[300], 1_000);
        for got in [200, 300] {
            world.readers.grant_slow_work_slice();
            world.exchange();
            assert_eq!(
                (world.got.len(), budget.used_bytes() > 300_000),
                (got, is_kept && got < 300)
            );
            world.settle(200);
        }
    }
}

#[test]
fn chunks_grow_join_entries_and_keep_sub_entries_whole() {
    let mut log = Log::new(Config::default());
    log.publish(150, 5);
    log.publish(60, 5);
    log.append_sub_entries(&[10, 20], 5);
    let attach = queue::Attach {
        consumer: 1,
        chunk_bytes: 1 << 20,
        ..queue::Attach::default()
    };
    let mut batch = BatchWriter::new(READER, 1);
    batch.push(&Command::Attach(attach));
    log.apply(batch.finish());
    let mut chunks_from = |offset| {
        let mut readers = StreamReaders::default();
        let mut asked = request(READER, offset, 1);
        let mut chunks = Vec::new();
        asked.consumers[0].delivery_max = 10;
        readers.on_resync(&asked, &log.machine);
        let add = |_, payload: Bytes| {
            chunks.extend(
                StreamChunkHeader::read(&payload).map(|head| head.first_offset..head.end_offset()),
            );
        };
        readers.serve_readers(&mut log, 1, |_| false, add);
        chunks
    };
    assert_eq!(chunks_from(0), [0..64, 64..192, 192..240]);
    assert_eq!(chunks_from(225), Vec::from_iter(Some(220..240)));
}
