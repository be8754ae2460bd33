//! The hash and the random numbers of Erlang's runtime, with which RabbitMQ's hash exchanges choose
//! a queue.
//!
//! `erlang:phash2/1` is documented to be the same on every machine and in every release. It is Bob
//! Jenkins' `lookup2`. The generator `exs1024s` is Vigna's xorshift1024*.

const GOLDEN_RATIO: u32 = 0x9e37_79b9;
/// `phash2/1` keeps these bits.
const MASK: u32 = (1 << 27) - 1;

/// The hashes of these atoms.
pub(super) const UNDEFINED: u32 = 45_914_356;
pub(super) const FALSE: u32 = 7_111_573;
pub(super) const TRUE: u32 = 506_293;

pub(super) fn of_binary(bytes: &[u8]) -> u32 {
    add_binary(0, bytes) & MASK
}

/// The hash of a list of binaries that is not empty.
pub(super) fn of_list(texts: &[&str]) -> u32 {
    let hash = texts
        .iter()
        .fold(0, |hash, text| add_binary(hash, text.as_bytes()));
    // The end of the list.
    add_words(hash, 2, [2, 0]) & MASK
}

pub(super) fn of_float(number: f64) -> u32 {
    let bits = if number == 0.0 { 0 } else { number.to_bits() };
    add_words(0, 12, [(bits >> 32) as u32, bits as u32]) & MASK
}

/// `kind` is the number that the runtime has for the type of the term.
fn add_words(hash: u32, kind: u32, words: [u32; 2]) -> u32 {
    let [a, b] = words.map(|word| word.wrapping_add(GOLDEN_RATIO.wrapping_mul(kind)));
    mix([a, b, hash])[2]
}

fn add_binary(hash: u32, bytes: &[u8]) -> u32 {
    let start = hash.wrapping_add(GOLDEN_RATIO.wrapping_mul(13));
    if bytes.is_empty() {
        return start;
    }
    let add = |state: [u32; 3], block: &[u8; 12]| {
        mix(std::array::from_fn(|at| {
            state[at].wrapping_add(u32::from_le_bytes(block.as_chunks().0[at]))
        }))
    };
    let (blocks, rest) = bytes.as_chunks();
    let [a, b, c] = blocks.iter().fold([GOLDEN_RATIO, GOLDEN_RATIO, start], add);
    // The lowest byte of the third word is left for the length.
    let mut last = [0; 12];
    rest.iter()
        .enumerate()
        .for_each(|(at, byte)| last[at + usize::from(at >= 8)] = *byte);
    add([a, b, c.wrapping_add(bytes.len() as u32)], &last)[2]
}

fn mix([mut a, mut b, mut c]: [u32; 3]) -> [u32; 3] {
    for [first, second, third] in [[13, 8, 13], [12, 16, 5], [3, 10, 15]] {
        a = a.wrapping_sub(b).wrapping_sub(c) ^ (c >> first);
        b = b.wrapping_sub(c).wrapping_sub(a) ^ (a << second);
        c = c.wrapping_sub(a).wrapping_sub(b) ^ (b >> third);
    }
    [a, b, c]
}

/// The fractions that `rand:uniform_s/1` draws after `rand:seed_s(exs1024s, {Seed, Seed, Seed})`.
pub(super) fn fractions(seed: u64) -> impl Iterator<Item = f64> {
    const BITS_21: u64 = (1 << 21) - 1;
    let [high, middle, low] =
        [2_097_131, 2_097_133, 2_097_143].map(|prime| (((seed & BITS_21) + 1) * prime) & BITS_21);
    let mut word = high << 43 | middle << 22 | low << 1 | 1;
    let mut state = [0; 16];
    for slot in state.iter_mut().rev() {
        word ^= word >> 12;
        word ^= word << 25;
        word ^= word >> 27;
        *slot = word.wrapping_mul(2_685_821_657_736_338_717);
    }
    (0..16).cycle().map(move |at| {
        let this = state[at];
        let next = &mut state[(at + 1) % 16];
        *next ^= *next << 31;
        *next ^= (*next >> 11) ^ this ^ (this >> 30);
        (next.wrapping_mul(1_181_783_497_276_652_981) >> 11) as f64 / (1_u64 << 53) as f64
    })
}
