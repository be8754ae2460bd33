//! Corrects small damage within one record, so that a flipped bit does not cost all the messages of
//! a log entry.
//!
//! A record is cut into stripes, and ends with one stripe's worth of parity: the XOR of all its
//! stripes is zero. After damage, that XOR shows which bits are wrong, but not in which stripe. The
//! record's checksum decides that.
//!
//! This corrects two wrong bytes at different offsets of their stripes, or one run of up to half a
//! stripe.

const STRIPES: usize = 64;
const STRIPE_LEN_MIN: usize = 8;
/// Half of this is a sector of a disk.
const STRIPE_LEN_MAX: usize = 8 << 10;

/// The length of a stripe, and so of the parity: 2 to 3 % of most records.
pub(crate) fn stripe_len(data_len: usize) -> usize {
    (data_len / STRIPES)
        .next_power_of_two()
        .clamp(STRIPE_LEN_MIN, STRIPE_LEN_MAX)
}

/// The length of a record without its parity. `None` if no record has the length `len`.
pub(crate) fn data_len(len: usize) -> Option<usize> {
    let mut lens = [stripe_len(len), stripe_len(len) / 2]
        .into_iter()
        .filter_map(|stripe| len.checked_sub(stripe));
    lens.find(|data_len| data_len + stripe_len(*data_len) == len)
}

/// The parity of the data that consist of `pieces`.
pub(crate) fn of(pieces: &[&[u8]]) -> Vec<u8> {
    let mut parity = vec![0; stripe_len(pieces.iter().map(|piece| piece.len()).sum())];
    for piece in pieces {
        add_stripes(piece, &mut parity);
        // What follows begins in the middle of a stripe.
        let shift = piece.len() % parity.len();
        parity.rotate_left(shift);
    }
    parity
}

fn add_stripes(bytes: &[u8], sum: &mut [u8]) {
    for stripe in bytes.chunks(sum.len()) {
        sum.iter_mut()
            .zip(stripe)
            .for_each(|(sum, byte)| *sum ^= byte);
    }
}

/// Corrects `record`, if exactly one correction explains `mismatch`: the XOR of its stored and its
/// actual CRC-32.
pub(crate) fn correct(record: &mut [u8], mismatch: u32) -> Option<()> {
    let stripe_len = record.len() - data_len(record.len())?;
    let mut wrong_bits = vec![0; stripe_len];
    add_stripes(record, &mut wrong_bits);
    let wrong: Vec<usize> = (0..stripe_len).filter(|at| wrong_bits[*at] != 0).collect();
    // A run can begin in one stripe and end in the next, so the parts on both sides of the widest
    // gap are placed apart.
    let widest = wrong.windows(2).max_by_key(|pair| pair[1] - pair[0]);
    let (head, tail) =
        wrong.split_at(widest.map_or(0, |gap| wrong.partition_point(|at| *at < gap[1])));
    // A CRC is linear, so each change of the record changes it by a value of its own.
    let effects = |part: &[usize]| {
        let (Some(&first), Some(&last)) = (part.first(), part.last()) else {
            return vec![0];
        };
        let change = crc32fast::hash(&wrong_bits[first..=last])
            ^ crc32fast::hash(&vec![0; last + 1 - first]);
        let effect = |end: usize| {
            let mut crc = crc32fast::Hasher::new_with_initial(change);
            crc.combine(&crc32fast::Hasher::new_with_initial_len(
                0,
                (record.len() - end) as u64,
            ));
            crc.finalize()
        };
        (last + 1..=record.len())
            .step_by(stripe_len)
            .map(effect)
            .collect::<Vec<u32>>()
    };
    let heads = effects(head);
    let tails = effects(tail);
    // Each place that is tried could fit by chance, so parts that are far apart must be single
    // bytes.
    let places = |tail: usize| {
        if wrong.len() <= 2 {
            0..heads.len()
        } else {
            tail..heads.len().min(tail + 2)
        }
    };
    let places = (0..tails.len()).flat_map(|tail| places(tail).map(move |head| (head, tail)));
    let mut fitting = places.filter(|(head, tail)| heads[*head] ^ tails[*tail] == mismatch);
    let (Some((head_stripe, tail_stripe)), None) = (fitting.next(), fitting.next()) else {
        return None;
    };
    for (part, stripe) in [(head, head_stripe), (tail, tail_stripe)] {
        part.iter()
            .for_each(|at| record[stripe * stripe_len + at] ^= wrong_bits[*at]);
    }
    Some(())
}
