//! Corrects small damage within one record, so that a flipped bit does not cost all the messages of
//! a log entry.
//!
//! A record is cut into stripes, and ends with one stripe's worth of parity: the XOR of all its
//! stripes is zero. After damage, that XOR shows which bits are wrong, but not in which stripe. The
//! record's checksum decides that.
//!
//! This corrects two wrong bytes at different offsets of their stripes, or one run of up to half a
//! stripe.

use std::ops::Range;

/// A record is cut into about this many stripes, within the limits for their length.
const TARGET_STRIPE_COUNT: usize = 64;
const STRIPE_LEN_MIN: usize = 8;
/// With this length, a run of damage as long as a sector of a disk (4 KiB) can be corrected.
const STRIPE_LEN_MAX: usize = 8 << 10;

/// The error for a record whose damage is too large to correct from its parity.
pub(crate) struct Uncorrectable;

/// The length of a stripe, and so of the parity: 2 to 3 % of most records.
pub(crate) fn stripe_len(data_len: usize) -> usize {
    (data_len / TARGET_STRIPE_COUNT)
        .next_power_of_two()
        .clamp(STRIPE_LEN_MIN, STRIPE_LEN_MAX)
}

/// The length of a record without its parity. `None` if no record has the length `record_len`.
pub(crate) fn data_len(record_len: usize) -> Option<usize> {
    // The parity adds so little that it can at most double the stripe length of the data alone.
    let parity_lens = [stripe_len(record_len), stripe_len(record_len) / 2];
    parity_lens
        .into_iter()
        .filter_map(|parity_len| record_len.checked_sub(parity_len))
        .find(|&data_len| data_len + stripe_len(data_len) == record_len)
}

/// Computes the parity of the data that consists of `pieces`.
pub(crate) fn compute(pieces: &[&[u8]]) -> Vec<u8> {
    let data_len = pieces.iter().map(|piece| piece.len()).sum();
    let mut parity = vec![0; stripe_len(data_len)];
    for piece in pieces {
        xor_stripes(piece, &mut parity);
        // What follows begins in the middle of a stripe.
        let shift = piece.len() % parity.len();
        parity.rotate_left(shift);
    }
    parity
}

/// Cuts `bytes` into stripes as long as `sum`, and XORs each of them into `sum`.
fn xor_stripes(bytes: &[u8], sum: &mut [u8]) {
    for stripe in bytes.chunks(sum.len()) {
        for (sum_byte, byte) in sum.iter_mut().zip(stripe) {
            *sum_byte ^= byte;
        }
    }
}

/// Corrects `record`, which ends with its parity, in place. `mismatch` is the XOR of its stored and
/// its actual CRC-32.
///
/// # Errors
/// If no correction explains `mismatch`, or several do. The record is then unchanged.
pub(crate) fn correct(record: &mut [u8], mismatch: u32) -> Result<(), Uncorrectable> {
    let stripe_len = record.len() - data_len(record.len()).ok_or(Uncorrectable)?;

    // The syndrome has the wrong bits, at their offsets within a stripe.
    let mut syndrome = vec![0; stripe_len];
    xor_stripes(record, &mut syndrome);
    let wrong_offsets: Vec<usize> = (0..stripe_len)
        .filter(|&offset| syndrome[offset] != 0)
        .collect();

    // A run of damage can begin in one stripe and end in the next, so the low offsets and the high
    // ones each get a stripe of their own.
    let (low_offsets, high_offsets) = split_at_widest_gap(&wrong_offsets);
    let low_changes = crc_change_by_stripe(low_offsets, &syndrome, record.len());
    let high_changes = crc_change_by_stripe(high_offsets, &syndrome, record.len());

    let mut solution = None;
    for (high_stripe, high_change) in high_changes.iter().enumerate() {
        for low_stripe in low_stripes_to_try(high_stripe, low_changes.len(), wrong_offsets.len()) {
            if low_changes[low_stripe] ^ high_change != mismatch {
                continue;
            }
            if solution.is_some() {
                return Err(Uncorrectable);
            }
            solution = Some((low_stripe, high_stripe));
        }
    }
    let (low_stripe, high_stripe) = solution.ok_or(Uncorrectable)?;

    for (offsets, stripe) in [(low_offsets, low_stripe), (high_offsets, high_stripe)] {
        for &offset in offsets {
            record[stripe * stripe_len + offset] ^= syndrome[offset];
        }
    }
    Ok(())
}

/// Splits ascending `offsets` between the two neighbours that are furthest apart. With fewer than
/// two offsets, the first part is empty.
fn split_at_widest_gap(offsets: &[usize]) -> (&[usize], &[usize]) {
    let after_gap = (1..offsets.len()).max_by_key(|&index| offsets[index] - offsets[index - 1]);
    offsets.split_at(after_gap.unwrap_or(0))
}

/// Returns the stripes to try for the wrong bytes at low offsets within a stripe, assuming that
/// those at high offsets lie in `high_stripe`.
///
/// Each pair of stripes that is tried could fit the checksum by chance. So all stripes are tried
/// only for up to two wrong bytes. More must be one contiguous range, which ends in `high_stripe`
/// or in the next stripe.
fn low_stripes_to_try(high_stripe: usize, stripe_count: usize, wrong_bytes: usize) -> Range<usize> {
    if wrong_bytes <= 2 {
        0..stripe_count
    } else {
        high_stripe..stripe_count.min(high_stripe + 2)
    }
}

/// For each stripe of a record: how its CRC-32 changes if the `syndrome`'s bits at `offsets` are
/// flipped in that stripe. Without offsets, the result is a single zero.
///
/// A CRC is linear, so this change depends only on the flipped bits and on how many bytes follow.
fn crc_change_by_stripe(offsets: &[usize], syndrome: &[u8], record_len: usize) -> Vec<u32> {
    let (Some(&first), Some(&last)) = (offsets.first(), offsets.last()) else {
        return vec![0];
    };
    let flipped_bits = &syndrome[first..=last];
    let change_at_end =
        crc32fast::hash(flipped_bits) ^ crc32fast::hash(&vec![0; flipped_bits.len()]);

    let mut changes = Vec::new();
    for damage_end in (last + 1..=record_len).step_by(syndrome.len()) {
        let following_len = (record_len - damage_end) as u64;
        let mut crc = crc32fast::Hasher::new_with_initial(change_at_end);
        crc.combine(&crc32fast::Hasher::new_with_initial_len(0, following_len));
        changes.push(crc.finalize());
    }
    changes
}
