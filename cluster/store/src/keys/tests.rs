use super::*;

#[test]
fn entry_keys_sort_as_their_numbers_do() {
    let numbers = [
        (0, 0, 0),
        (0, 0, u64::MAX),
        (0, 1, 1),
        (1, 0, 255),
        (1, 0, 256),
        (1, u32::MAX, 0),
        (256, 0, 0),
        (u64::MAX, u32::MAX, u64::MAX),
    ];
    let keys: Vec<EntryKey> = numbers
        .iter()
        .map(|&(group, generation, index)| entry_key(GroupId(group), generation, index))
        .collect();
    assert!(keys.is_sorted());
    for (key, (_, _, index)) in keys.iter().zip(numbers) {
        assert_eq!(index_in_entry_key(key), Some(index));
    }
}

#[test]
fn key_ranges_contain_exactly_their_group_or_generation() {
    let cases = [
        (7, 3),
        (7, u32::MAX),
        (u64::MAX, u32::MAX),
        (255, 255),
        (0, 0),
    ];
    for (group, generation) in cases {
        let within =
            |bounds: &Range<Vec<u8>>, key: &[u8]| *bounds.start <= *key && *key < *bounds.end;
        let entries = generation_entry_keys(GroupId(group), generation);
        let whole = group_entry_keys(GroupId(group));
        for index in [0, 1, u64::MAX] {
            let key = entry_key(GroupId(group), generation, index);
            assert!(
                within(&entries, &key) && within(&whole, &key),
                "{group} {generation} {index}"
            );
        }
        if let Some(next) = generation.checked_add(1) {
            assert!(!within(&entries, &entry_key(GroupId(group), next, 0)));
            assert!(within(&whole, &entry_key(GroupId(group), next, 0)));
        }
        if let Some(next) = group.checked_add(1) {
            assert!(!within(&whole, &entry_key(GroupId(next), 0, 0)));
            assert!(!within(
                &group_chunk_keys(GroupId(group)),
                &chunk_key(GroupId(next), 0, 0, 0)
            ));
        }
        let chunks = snapshot_chunk_keys(GroupId(group), generation, 9);
        assert!(
            within(&chunks, &chunk_key(GroupId(group), generation, 9, 0))
                && within(&chunks, &chunk_key(GroupId(group), generation, 9, u32::MAX))
        );
        assert!(
            !within(&chunks, &chunk_key(GroupId(group), generation, 10, 0))
                && !within(&chunks, &chunk_key(GroupId(group), generation, 8, 0))
        );
        assert!(within(
            &generation_chunk_keys(GroupId(group), generation),
            &chunk_key(GroupId(group), generation, u64::MAX, 0)
        ));
        assert!(!within(
            &all_state_keys(),
            &chunk_key(GroupId(group), generation, 9, 0)
        ));
        assert!(
            within(&all_state_keys(), &state_key(GroupId(group)))
                && !within(&all_state_keys(), &IDENTITY_KEY)
        );
        assert_eq!(
            group_in_state_key(&state_key(GroupId(group))),
            Some(GroupId(group))
        );
    }
}

#[test]
fn every_flipped_bit_is_noticed_and_corrected() {
    let key = entry_key(GroupId(1), 2, 3);
    let entry_at = |index| LogEntry {
        index,
        term: 4,
        kind: 5,
        data: "payload".into(),
    };
    let written = encode_record(
        &key,
        &[
            &encode_entry_header(&entry_at(3), &[]),
            b"pay",
            b"",
            b"load",
        ],
    );
    let payload = Bytes::copy_from_slice(decode_record(&key, &written).expect("it is intact"));
    assert_eq!(
        decode_entry_payload(3, &payload),
        Some(StrippedEntry {
            entry: entry_at(3),
            references: Vec::new()
        })
    );
    for bit in 0..written.len() * 8 {
        let mut value = written.clone();
        value[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(
            (
                decode_record(&key, &value),
                correct_record(&key, &value).as_ref()
            ),
            (None, Some(&written)),
            "{bit}"
        );
    }
    let other = entry_key(GroupId(1), 2, 4);
    assert_eq!(
        (
            decode_record(&other, &written),
            correct_record(&other, &written)
        ),
        (None, None)
    );
    for len in 0..written.len() {
        assert_eq!(
            (
                decode_record(&key, &written[..len]),
                correct_record(&key, &written[..len])
            ),
            (None, None),
            "{len}"
        );
    }
}

#[test]
fn a_records_length_tells_that_of_its_parity() {
    assert!((0..600_000).all(|len| parity::data_len(len + parity::stripe_len(len)) == Some(len)));
}

proptest::proptest! {
    #[test]
    fn small_damage_is_corrected_and_no_damage_is_corrected_wrongly(
        len in 0..40_000_usize,
        places in proptest::collection::vec(0..1_000_000_usize, 1..4),
        run_len in proptest::prop_oneof![1..2_usize, 1..600_usize],
        bits in 1..=u8::MAX,
    ) {
        let written = (0..len).map(|at| (at % 251) as u8).collect::<Vec<_>>();
        let written = encode_record(b"key", &written.chunks(len / 3 + 1).collect::<Vec<_>>());
        let mut value = written.clone();
        let stripe_len = parity::stripe_len(len);
        let places: Vec<_> = places.iter().map(|place| CRC_LEN + place % (value.len() - CRC_LEN)).collect();
        for place in &places {
            value[*place..].iter_mut().take(run_len).for_each(|byte| *byte ^= bits);
        }
        let is_small = match places[..] {
            [_] => 2 * run_len <= stripe_len,
            [one, other] => run_len == 1 && one % stripe_len != other % stripe_len,
            _ => false,
        };
        assert!(correct_record(b"key", &value).map_or(!is_small, |corrected| corrected == written));
    }
}
