//! The hash and the random numbers of Erlang's runtime, with which RabbitMQ's hash exchanges choose
//! a queue.
//!
//! `erlang:phash2/1` is documented to be the same on every machine and in every release. It is Bob
//! Jenkins' `lookup2`. The generator `exs1024s` is Vigna's xorshift1024*.

/// The constant of `lookup2`: 2^32 divided by the golden ratio.
const GOLDEN_RATIO: u32 = 0x9e37_79b9;
/// `phash2/1` keeps these bits.
const PHASH2_RESULT_MASK: u32 = (1 << 27) - 1;

// The numbers that Erlang's runtime mixes into a hash for the type of a term.
const NIL_TAG: u32 = 2;
const FLOAT_TAG: u32 = 12;
const BINARY_TAG: u32 = 13;

/// The hash of the atom `undefined`.
pub(super) const HASH_OF_UNDEFINED: u32 = 45_914_356;
/// The hash of the atom `false`.
pub(super) const HASH_OF_FALSE: u32 = 7_111_573;
/// The hash of the atom `true`.
pub(super) const HASH_OF_TRUE: u32 = 506_293;

/// Computes `erlang:phash2/1` of a binary.
pub(super) fn hash_binary(bytes: &[u8]) -> u32 {
    mix_in_binary(0, bytes) & PHASH2_RESULT_MASK
}

/// Computes `erlang:phash2/1` of a list of binaries, which must not be empty.
pub(super) fn hash_list(texts: &[&str]) -> u32 {
    let hash = texts
        .iter()
        .fold(0, |hash, text| mix_in_binary(hash, text.as_bytes()));
    // An Erlang list ends with nil, the empty list.
    mix_in_words(hash, NIL_TAG, [2, 0]) & PHASH2_RESULT_MASK
}

/// Computes `erlang:phash2/1` of a float.
pub(super) fn hash_float(number: f64) -> u32 {
    // Negative zero has the hash of zero.
    let bits = if number == 0.0 { 0 } else { number.to_bits() };
    mix_in_words(0, FLOAT_TAG, [(bits >> 32) as u32, bits as u32]) & PHASH2_RESULT_MASK
}

/// Mixes two words of a term with this `type_tag` into `hash`.
fn mix_in_words(hash: u32, type_tag: u32, words: [u32; 2]) -> u32 {
    let [a, b] = words.map(|word| word.wrapping_add(GOLDEN_RATIO.wrapping_mul(type_tag)));
    let [_, _, c] = mix([a, b, hash]);
    c
}

/// Mixes the bytes of a binary into `hash`, twelve at a time.
fn mix_in_binary(hash: u32, bytes: &[u8]) -> u32 {
    let seed = hash.wrapping_add(GOLDEN_RATIO.wrapping_mul(BINARY_TAG));
    if bytes.is_empty() {
        return seed;
    }

    let (blocks, remainder) = bytes.as_chunks();
    let [a, b, c] = blocks
        .iter()
        .fold([GOLDEN_RATIO, GOLDEN_RATIO, seed], mix_in_block);

    // In the last block, byte 8 (the lowest of the third word) is left for the length.
    let mut last_block = [0; 12];
    for (index, byte) in remainder.iter().enumerate() {
        let position = if index < 8 { index } else { index + 1 };
        last_block[position] = *byte;
    }
    let [_, _, c] = mix_in_block([a, b, c.wrapping_add(bytes.len() as u32)], &last_block);
    c
}

/// Adds a block of three little-endian words to the state, and mixes it.
fn mix_in_block(mut state: [u32; 3], block: &[u8; 12]) -> [u32; 3] {
    let (block_words, _) = block.as_chunks();
    for (word, bytes) in state.iter_mut().zip(block_words) {
        *word = word.wrapping_add(u32::from_le_bytes(*bytes));
    }
    mix(state)
}

/// The mixing step of `lookup2`: three rounds of subtractions and shifts.
fn mix([mut a, mut b, mut c]: [u32; 3]) -> [u32; 3] {
    for [shift_c, shift_a, shift_b] in [[13, 8, 13], [12, 16, 5], [3, 10, 15]] {
        a = a.wrapping_sub(b).wrapping_sub(c) ^ (c >> shift_c);
        b = b.wrapping_sub(c).wrapping_sub(a) ^ (a << shift_a);
        c = c.wrapping_sub(a).wrapping_sub(b) ^ (b >> shift_b);
    }
    [a, b, c]
}

/// Erlang's random number generator `exs1024s`. All constants are those of its `rand` module.
pub(super) struct Exs1024s {
    state: [u64; 16],
    /// The word of `state` that was updated last.
    index: usize,
}

impl Exs1024s {
    /// Seeds the generator as `rand:seed_s(exs1024s, {Seed, Seed, Seed})` does.
    pub(super) fn new(seed: u64) -> Self {
        const LOW_21_BITS: u64 = (1 << 21) - 1;
        let [high, middle, low] = [2_097_131, 2_097_133, 2_097_143]
            .map(|prime| (((seed & LOW_21_BITS) + 1) * prime) & LOW_21_BITS);

        // A smaller generator, xorshift64*, fills the state from its end.
        let mut word = high << 43 | middle << 22 | low << 1 | 1;
        let mut state = [0; 16];
        for slot in state.iter_mut().rev() {
            word ^= word >> 12;
            word ^= word << 25;
            word ^= word >> 27;
            *slot = word.wrapping_mul(2_685_821_657_736_338_717);
        }
        Self { state, index: 0 }
    }

    /// Draws a number of at least 0 and below 1, as `rand:uniform_s/1` does.
    pub(super) fn next_fraction(&mut self) -> f64 {
        let previous = self.state[self.index];
        self.index = (self.index + 1) % self.state.len();

        let word = &mut self.state[self.index];
        *word ^= *word << 31;
        *word ^= (*word >> 11) ^ previous ^ (previous >> 30);

        // The upper 53 bits fill the mantissa of a float.
        let random_bits = word.wrapping_mul(1_181_783_497_276_652_981) >> 11;
        random_bits as f64 / (1_u64 << 53) as f64
    }
}
