//! Reproducible random choices. Every run prints its seed, and `UNDERSTUDY_SEED` repeats it.

use std::time::{SystemTime, UNIX_EPOCH};

/// A small generator (splitmix64). It is not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed produces the same sequence.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`, which must not be 0.
    pub fn random_below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// Returns true with probability 1/`n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    /// Returns one of `choices`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random_below(choices.len() as u64) as usize]
    }
}

/// The default seed. It is fixed, so that a failing run fails again.
const DEFAULT_SEED: u64 = 20_261_123;

/// Returns and prints the seed of this run. `UNDERSTUDY_SEED=N` selects a seed, and
/// `UNDERSTUDY_SEED=random` derives one from the clock for soak runs.
pub fn choose_and_print_seed(label: &str) -> u64 {
    let seed = match std::env::var("UNDERSTUDY_SEED") {
        Err(_) => DEFAULT_SEED,
        Ok(text) if text != "random" => text
            .parse()
            .expect("UNDERSTUDY_SEED must be a number or `random`"),
        Ok(_) => {
            let now = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .expect("the clock is after 1970");
            now.as_nanos() as u64 ^ u64::from(std::process::id())
        }
    };
    eprintln!("{label}: repeat with UNDERSTUDY_SEED={seed}");
    seed
}
